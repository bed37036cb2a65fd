//! Metrics of the HTTP server.

use axum::http::{Method, Uri};
use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use tokio::time::Instant;

use herald_runtime::clock;
use herald_runtime::metrics::metrics;

/// Upper bounds of the request duration buckets, in seconds.
const DURATION_BUCKETS: [f64; 12] =
    [0.000_1, 0.000_25, 0.001, 0.002_5, 0.01, 0.025, 0.1, 0.25, 1.0, 2.5, 10.0, 60.0];

/// A limit that a client ran into.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
pub(crate) enum Limit {
    /// Body size: 413.
    Body,
    /// Body timeout: 408.
    BodyTime,
    /// Total memory of request bodies: 503.
    BodyMemory,
    /// Total memory of responses that clients have not read yet: 503.
    ResponseMemory,
    /// Header size or number of header fields: 431.
    Header,
    /// Header timeout: 408.
    HeaderTime,
    /// Idle timeout: the connection is closed.
    IdleTime,
    /// Write timeout: the connection is closed.
    WriteTime,
    /// Total connections: 503.
    Connections,
    /// Connections per client address: 429.
    ClientConnections,
    /// HTTP/2 requests in flight, in total or per client address: 429.
    Requests,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    group: &'static str,
    method: &'static str,
    status: u16,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct DurationLabels {
    group: &'static str,
    waits: Waits,
}

/// Whether a request may be a blocking query, whose duration says nothing about performance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
enum Waits {
    Yes,
    No,
}

/// The metric labels and start time of a request, captured before it is served.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestTimer {
    group: &'static str,
    method: &'static str,
    waits: Waits,
    started_at: Instant,
}

impl RequestTimer {
    /// Starts timing a request. `console_path` begins and ends with a slash.
    pub(crate) fn start(method: &Method, uri: &Uri, console_path: &str) -> Self {
        Self {
            group: group_label(uri.path(), console_path),
            method: method_label(method),
            waits: if may_block(uri.query().unwrap_or_default()) { Waits::Yes } else { Waits::No },
            started_at: clock::now(),
        }
    }
}

metrics! {
    /// Request and connection metrics of the HTTP server.
    pub(crate) struct HttpMetrics {
        requests: Family<RequestLabels, Counter> = "http_requests",
            "Requests served, by API group, method and status";
        durations: Family<DurationLabels, Histogram> = "http_request_seconds",
            "Time from request header to response; the label waits is Yes for possible \
             blocking queries (requests with ?index or ?hash)",
            Family::new_with_constructor(histogram as fn() -> Histogram);
        limits: Counter[limit] = "http_limits",
            "Requests and connections rejected or closed, by the limit they hit";
        accepted: Counter = "http_connections_accepted", "Connections accepted";
        pub(crate) failed_handshakes: Counter = "http_tls_handshakes_failed",
            "HTTPS connections whose TLS handshake failed or timed out";
        pub(crate) open_connections: Gauge = "http_connections", "Connections open";
        pub(crate) blocking_queries: Gauge = "http_blocking_queries", "Blocking queries waiting for a change";
    }
}

impl HttpMetrics {
    /// Records a response and its latency.
    pub(crate) fn record_response(&self, request: RequestTimer, status: u16) {
        let RequestTimer { group, method, waits, started_at } = request;
        self.requests.get_or_create(&RequestLabels { group, method, status }).inc();

        let elapsed = clock::now() - started_at;
        let labels = DurationLabels { group, waits };
        self.durations.get_or_create(&labels).observe(elapsed.as_secs_f64());
    }

    /// Records that a limit was hit.
    pub(crate) fn record_limit_hit(&self, limit: Limit) {
        self.limits.with([limit.into()]).inc();
    }

    /// Records an accepted connection.
    pub(crate) fn record_accepted(&self) {
        self.accepted.inc();
    }
}

fn histogram() -> Histogram {
    Histogram::new(DURATION_BUCKETS)
}

/// Returns the label for `method`. Unknown methods share one label to bound cardinality.
fn method_label(method: &Method) -> &'static str {
    match *method {
        Method::GET => "GET",
        Method::HEAD => "HEAD",
        Method::PUT => "PUT",
        Method::POST => "POST",
        Method::DELETE => "DELETE",
        Method::OPTIONS => "OPTIONS",
        _ => "other",
    }
}

/// Returns whether the query string has a parameter that makes a request a blocking query.
fn may_block(query: &str) -> bool {
    query.split('&').any(|pair| pair.starts_with("index=") || pair.starts_with("hash="))
}

/// Returns the endpoint group that `path` belongs to.
fn group_label(path: &str, console_path: &str) -> &'static str {
    // For `/v1/kv/a`, the version is `v1` and the name is `kv`.
    let (version, rest) =
        path.strip_prefix('/').and_then(|path| path.split_once('/')).unwrap_or_default();
    let name = rest.split('/').next().unwrap_or_default();
    match (version, name) {
        ("v1", "agent") => "agent",
        ("v1", "catalog") => "catalog",
        ("v1", "event") => "event",
        ("v1", "health") => "health",
        ("v1", "kv") => "kv",
        ("v1", "session") => "session",
        ("v1", "txn") => "txn",
        ("v1", "operator") => "operator",
        ("v1", "status") => "status",
        ("v1", "internal") => "ui",
        _ if path.starts_with(console_path) => "ui",
        _ => "other",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn console_is_in_the_group_ui_at_its_configured_path() {
        assert_eq!(group_label("/ui/main.js", "/ui/"), "ui");
        assert_eq!(group_label("/a/b/main.js", "/a/b/"), "ui");
        assert_eq!(group_label("/v1/internal/ui/nodes", "/a/b/"), "ui");
        assert_eq!(group_label("/ui/main.js", "/a/b/"), "other");
    }
}
