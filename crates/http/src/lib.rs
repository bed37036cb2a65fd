//! The HTTP API on port 8500: Consul's `/v1` endpoints, herald's own additions, and the web
//! console.
//!
//! Handlers only translate. They reach the replicated state through `Api`, this node's services and
//! checks through `Local`, and the running agent through the `Control` trait. `start` binds the
//! listeners, builds the router, and returns a `Handle` that also has an in-process client.
//!
//! # Life of a request
//!
//! 1. `server` accepts the connection if the total and per-address limits allow it (otherwise 503
//!    or 429), and enforces the idle, header and write timeouts. On the HTTPS port it first
//!    completes the TLS handshake, which selects HTTP/1.1 or HTTP/2.
//! 2. `server` checks `Host` and `Origin` against DNS rebinding and cross-site writes, applies the
//!    client's rate limit, redirects a path that has empty, `.` or `..` segments, and calls the
//!    router. A path without a route goes to `unsupported`. A read whose response is cached and still
//!    current is answered by `encoded` instead.
//! 3. The middleware in `routes` checks the declared body size, parses the query, and rejects
//!    namespaces and partitions. It also writes the audit log.
//! 4. A handler in `endpoints` takes validated values from the extractors in `extract`.
//! 5. A read handler takes a `Get`, which runs the query (possibly blocking), encodes the rows
//!    unless another caller has, and adds the `X-Consul-*` headers. A write handler takes a `Call` or
//!    a `LocalCall`, and calls `Api` or `Local`.
//!    Errors become an `ApiError`.
//! 6. On the way out, the middleware indents and compresses the body. A large read response is
//!    charged to `ResponseBudget` until it has been sent.
//!
//! # Adding an endpoint
//!
//! Add the route to its group's `routes` function (a new group also goes in `endpoints::GROUPS`),
//! and remove the path from `unsupported` if it is listed there. The handler's doc comment is its
//! entry in `docs/http.md` and `docs/openapi.json`; `reference/operation.rs` describes the format,
//! and a new row or body type needs a line in `reference/schemas.rs`. Regenerate the pages with
//! `HERALD_WRITE_DOCS=1 cargo test --lib reference`.
//!
//! # Invariants
//!
//! - Bodies, headers, connections and all waits are bounded on every path.
//! - A request that gets a 4xx response has changed nothing.
//! - Every handler either calls an API method, which authorizes its caller, or does that itself (see
//!   `authorize`). Handlers cannot read the store directly.

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use axum::http::header::{self, HeaderName, HeaderValue};

use herald_api::encode_limiter::EncodeLimiter;
use herald_api::{Api, ResponseCache};
use herald_base::activation::InheritedSockets;
use herald_base::conn_limit::{ClientLimit, ConnectionLimiter};
use herald_base::document::{Field, FromField, domain, keys};
use herald_base::metrics::Metrics;
use herald_base::rate_limit::RequestLimiter;
use herald_base::task::Tasks;
use herald_base::tls::Tls;
use herald_dns::Explainer;
use herald_gossip::membership::Membership;
use herald_http_client::HttpClient;
use herald_local::Local;
use herald_local::events::Events;

use crate::control::Control;

mod app;
#[cfg(test)]
mod arbitrary;
mod authorize;
pub mod control;
mod endpoints;
mod unsupported;

mod encoded;
mod error;
mod extract;
mod json;
mod query;
mod read;
mod reply;
mod routes;
mod server;
mod ui;

use self::server::metrics::HttpMetrics;
use app::{App, SharedApp};
use endpoints::agent::{monitor, rejection_log};
use routes::Routes;
pub use server::unix::Config as UnixSocketConfig;
use server::{body, in_process};
pub use ui::Config as ConsoleConfig;

keys! {
    /// Listen addresses and client limits of the HTTP server.
    #[derive(Clone, Debug)]
    pub struct Config {
        /// Addresses to listen on (`client_addr` or `addresses.http`, with `ports.http`). Port 0
        /// picks a free port; see [`Handle::addresses`].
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
            => key_with("http_config.max_header_bytes", |field| {
                let bytes = usize::try_from(field.get::<i64>()?).ok()?;
                (bytes > 0).then_some(bytes)
            }),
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

const MAX_CONNECTIONS: usize = 16_384;
const TIMEOUT_RANGE: RangeInclusive<Duration> =
    Duration::from_millis(1)..=Duration::from_secs(86_400);

fn response_headers(field: &mut Field<'_>) -> Option<Vec<(HeaderName, HeaderValue)>> {
    let parse = |(name, value): (String, String)| {
        let header = name.parse::<HeaderName>().ok().zip(value.parse().ok());
        let framing = [
            header::CONNECTION,
            header::CONTENT_ENCODING,
            header::CONTENT_LENGTH,
            header::TRANSFER_ENCODING,
        ];
        let header = header.filter(|(name, _)| !framing.contains(name));
        header.ok_or_else(|| {
            format!("{name:?} is not a valid header, or one that only the server may set")
        })
    };
    let pairs = field.map(<String as FromField>::from_field)?;
    field.ok_or_reject(pairs.into_iter().map(parse).collect::<Result<_, _>>())
}

/// The components that the HTTP handlers call.
#[derive(Clone)]
pub struct Dependencies {
    /// Reads and writes of the replicated state.
    pub api: Api,
    /// Services and checks of this node.
    pub local: Local,
    /// Control of the running agent.
    pub control: Arc<dyn Control>,
    /// Explains this agent's DNS answers. `None` if DNS is disabled.
    pub explainer: Option<Explainer>,
    /// This agent's gossip pools. `None` if the API runs without gossip.
    pub membership: Option<Membership>,
    /// User events received by this agent.
    pub events: Events,
}

/// The HTTP server failed to start. No listener is left open.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// An address could not be bound, possibly because another program is using it.
    #[error("http cannot listen on {address} (tcp): {source}")]
    Listen {
        /// The requested address and port.
        address: SocketAddr,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// A Unix socket could not be created.
    #[error("http cannot listen on {} (unix): {source}", path.display())]
    ListenUnix {
        /// The socket.
        path: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
}

/// Handle to the running HTTP server, which runs until its [`Tasks`] stop.
#[derive(Clone, Debug)]
pub struct Handle {
    addresses: Vec<SocketAddr>,
    tls_addresses: Vec<SocketAddr>,
    /// The limiter that enforces the connection limits, overall and per client address.
    clients: Arc<ConnectionLimiter>,
    client: HttpClient,
}

impl Handle {
    /// Returns the bound addresses with their actual ports, in the order of [`Config::listen`].
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Returns the bound HTTPS addresses, in the order of [`Config::listen_tls`].
    pub fn tls_addresses(&self) -> &[SocketAddr] {
        &self.tls_addresses
    }

    /// Returns the in-process client for other components of this agent. It needs no port and is
    /// exempt from connection limits.
    pub fn client(&self) -> &HttpClient {
        &self.client
    }

    /// Sets the connection limit per client address. Open connections are not affected.
    pub fn set_max_connections_per_client(&self, limit: ClientLimit) {
        self.clients.set_limit(limit);
    }
}

/// Binds every listen address and serves the API in the background.
///
/// # Errors
/// [`StartError`] if an address cannot be bound.
pub async fn start(
    config: Config,
    dependencies: Dependencies,
    metrics: &Metrics,
    tasks: &Tasks,
) -> Result<Handle, StartError> {
    let http_metrics = HttpMetrics::new(metrics);
    // Bind before spawning anything, so that a failure leaves no task running.
    let listeners = server::listen(&config.listen, &config.sockets)?;
    let listen_tls = config.tls.as_ref().map_or(&[][..], |_| &config.listen_tls);
    let tls_listeners = server::listen(listen_tls, &config.sockets)?;
    let mut unix_listeners = Vec::new();
    for path in &config.listen_unix {
        let listener = server::unix::listen(path, &config.unix_sockets).await;
        unix_listeners.push(
            listener.map_err(|source| StartError::ListenUnix { path: path.clone(), source })?,
        );
    }
    let [addresses, tls_addresses] =
        [&listeners, &tls_listeners].map(|all| all.iter().map(|(address, _)| *address).collect());
    let subscribers_per_address = Arc::new(monitor::MAX_SUBSCRIBERS_PER_ADDRESS.into());
    let app = Arc::new(App {
        api: dependencies.api,
        local: dependencies.local,
        control: dependencies.control,
        explainer: dependencies.explainer,
        membership: dependencies.membership,
        events: dependencies.events,
        http_metrics: http_metrics.clone(),
        metrics: metrics.clone(),
        prometheus_retention: config.prometheus_retention,
        body_limits: body::BodyLimits {
            max_bytes: config.max_body_bytes,
            timeout: config.body_timeout,
        },
        body_budget: body::BodyBudget::new(config.max_total_body_bytes),
        log_subscribers: ConnectionLimiter::new(monitor::MAX_SUBSCRIBERS, subscribers_per_address),
        encode_limiter: EncodeLimiter::default(),
        responses: ResponseCache::new("http", metrics),
        key_list_bytes: AtomicUsize::new(0),
        rejection_log: rejection_log::RejectionLog::new(),
        stopping: tasks.stopping(),
    });
    let router = ui::routes(Routes::default(), config.ui, &config.console)
        .into_router(endpoints::GROUPS, Arc::clone(&app));
    // The agent's own watches use the same router, so they see exactly what an HTTP client sees.
    let client = in_process::serve(router.clone(), tasks);
    let clients = server::serve(
        config,
        listeners,
        (tls_listeners, unix_listeners),
        (router, app),
        http_metrics,
        tasks,
    );
    Ok(Handle { addresses, tls_addresses, clients, client })
}

#[cfg(test)]
mod reference;
