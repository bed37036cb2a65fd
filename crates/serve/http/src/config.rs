//! The settings of the HTTP server.

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::http::header::{self, HeaderName, HeaderValue};

use herald_document::{Field, FromField, domain, keys};
use herald_runtime::activation::InheritedSockets;
use herald_runtime::conn_limit::ClientLimit;
use herald_runtime::rate_limit::RequestLimiter;
use herald_tls::Tls;

use crate::server::unix::Config as UnixSocketConfig;
use crate::ui::Config as ConsoleConfig;

keys! {
    /// Listen addresses and client limits of the HTTP server.
    #[derive(Clone, Debug)]
    pub struct Config {
        /// Addresses to listen on (`client_addr` or `addresses.http`, with `ports.http`). Port 0
        /// picks a free port; see `Handle::addresses`.
        listen: Vec<SocketAddr> = vec![SocketAddr::from(([127, 0, 0, 1], 8500))]
            => derived::<Vec<_>>().shown_as("HTTPAddrs", |all| all.iter().map(as_tcp_url).collect()),
        /// Addresses to listen on for HTTPS (`addresses.https` and `ports.https`).
        listen_tls: Vec<SocketAddr>
            => derived::<Vec<_>>().shown_as("HTTPSAddrs", |all| all.iter().map(as_tcp_url).collect()),
        /// Unix sockets to listen on (`addresses.http`).
        listen_unix: Vec<PathBuf>,
        /// Who may connect to them.
        unix_sockets: UnixSocketConfig => nested(),
        /// Headers that the agent adds to every response, such as `Access-Control-Allow-Origin`.
        /// Default: none.
        response_headers: Vec<(HeaderName, HeaderValue)> => key_with("http_config.response_headers", response_headers),
        /// The certificate for `listen_tls`. Without one, those addresses are not bound.
        tls: Option<Tls>,
        /// Time allowed for the TLS handshake of an HTTPS connection.
        handshake_timeout: Duration = Duration::from_secs(5)
            => duration_clamped("limits.https_handshake_timeout", Duration::from_millis(1)..=Duration::from_secs(3_600))
                .shown_as("HTTPSHandshakeTimeout", as_go_duration),
        /// Additional names accepted in the `Host` header of requests that arrive on a loopback
        /// address. This machine's own names are always accepted. The agent also rejects cross-site
        /// writes from browsers on all of its addresses, unless the web page comes from one of the
        /// listed hosts.
        allowed_hosts: Vec<String>
            => key_with("http_config.allowed_hosts", |all| all.list(domain)),
        /// Serves the web console at `/ui/`. `ui_config.enabled` is an alias.
        ui: bool => key("ui").shown("EnableUI"),
        /// The console's settings.
        console: ConsoleConfig => nested(),
        /// Maximum size of a request body, in bytes. Larger bodies get 413.
        max_body_bytes: usize = 2 * 1024 * 1024,
        /// Time allowed for a whole request body to arrive. Slower requests get 408.
        body_timeout: Duration = Duration::from_secs(30)
            => duration_clamped("http_config.read_timeout", TIMEOUT_RANGE),
        /// Maximum bytes buffered for all request bodies together, each until its handler returns.
        /// Further requests get 503, unless their body is small.
        max_total_body_bytes: usize = 256 * 1024 * 1024,
        /// Maximum total bytes of read responses that clients have not received yet. One client
        /// address may use half of this limit. Further requests get 503.
        max_response_bytes: usize = 256 * 1024 * 1024,
        /// Maximum size of a request header, in bytes. Larger headers get 431. With 0 or -1, the
        /// default applies.
        max_header_bytes: usize = 65_536
            => key_with("http_config.max_header_bytes", positive_size),
        /// Maximum number of header fields. Requests with more get 431.
        max_header_fields: usize = 100,
        /// Time allowed for a whole request header to arrive. Slower requests get 408.
        header_timeout: Duration = Duration::from_secs(10)
            => duration_clamped("http_config.read_header_timeout", TIMEOUT_RANGE),
        /// Idle time between requests after which a connection is closed.
        idle_timeout: Duration = Duration::from_secs(120)
            => duration_clamped("http_config.idle_timeout", TIMEOUT_RANGE),
        /// How long a client may stall reading its response before the connection is closed.
        /// It never cuts a blocking query short.
        write_timeout: Duration = Duration::from_secs(30)
            => duration_clamped("http_config.write_timeout", TIMEOUT_RANGE),
        /// Maximum number of connections. Further connections get 503.
        max_connections: usize = MAX_CONNECTIONS,
        /// Maximum number of HTTP connections from one client address; further connections get 429.
        /// With 0 or -1, only the overall connection limit applies. Default: 200, and 4,096 for a
        /// loopback address.
        max_connections_per_client: ClientLimit = ClientLimit { remote: 200, loopback: 4_096 }
            => key_with("limits.http_max_conns_per_client", |field| {
                read_connection_limit(field, MAX_CONNECTIONS).map(ClientLimit::uniform)
            }).reloads().shown_as("HTTPMaxConnsPerClient", |limit| limit.remote.into()),
        /// Limits the rate of requests per client address. Further requests get 429.
        request_limiter: Option<Arc<RequestLimiter>>,
        /// Any duration above zero enables metrics in Prometheus format. The length of the duration
        /// has no other effect: the agent retains metrics for as long as it runs.
        prometheus_retention: Duration = Duration::from_secs(24 * 3_600)
            => key("telemetry.prometheus_retention_time")
                .shown_as("Telemetry.PrometheusRetentionTime", as_go_duration),
        /// Grace period for requests in flight when the agent stops.
        drain_timeout: Duration = Duration::from_secs(1),
        /// Sockets inherited from systemd. If one matches a listen address, it is used instead of
        /// binding a new socket.
        sockets: InheritedSockets,
    }
}

/// The default of `max_connections`.
pub(crate) const MAX_CONNECTIONS: usize = 16_384;
/// The range to which a configured timeout is clamped: from one millisecond to one day.
const TIMEOUT_RANGE: RangeInclusive<Duration> =
    Duration::from_millis(1)..=Duration::from_secs(86_400);

/// Reads a size in bytes. Zero and negative values count as unset.
fn positive_size(field: &mut Field<'_>) -> Option<usize> {
    let bytes = usize::try_from(field.get::<i64>()?).ok()?;
    (bytes > 0).then_some(bytes)
}

/// Reads `http_config.response_headers`, and rejects it at the first invalid header.
fn response_headers(field: &mut Field<'_>) -> Option<Vec<(HeaderName, HeaderValue)>> {
    let mut headers = Vec::new();
    for (name, value) in field.map(<String as FromField>::from_field)? {
        let Some(header) = parse_response_header(&name, &value) else {
            return field.reject(format!(
                "{name:?} is not a valid header, or one that only the server may set"
            ));
        };
        headers.push(header);
    }
    Some(headers)
}

/// Returns `None` if the header is malformed, or if it affects the framing of a response.
fn parse_response_header(name: &str, value: &str) -> Option<(HeaderName, HeaderValue)> {
    let name: HeaderName = name.parse().ok()?;
    let framing_headers = [
        header::CONNECTION,
        header::CONTENT_ENCODING,
        header::CONTENT_LENGTH,
        header::TRANSFER_ENCODING,
    ];
    if framing_headers.contains(&name) {
        return None;
    }
    Some((name, value.parse().ok()?))
}
