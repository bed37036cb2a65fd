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
//!    current is answered by `shortcut` instead.
//! 3. The middleware in `routes` checks the declared body size, parses the query, and rejects
//!    namespaces and partitions. It also writes the audit log.
//! 4. A handler in `endpoints` takes validated values from the extractors in `extract`.
//! 5. A read handler takes a `Get`, which runs the query (possibly blocking), encodes the rows as
//!    JSON, and adds the `X-Consul-*` headers. If another caller has already encoded the same rows,
//!    that JSON is reused. A write handler takes a `Call` or a `LocalCall`, and calls `Api` or
//!    `Local`. Errors become an `ApiError`.
//! 6. On the way out, the middleware indents and compresses the body. A large read response counts
//!    against a memory limit, the `ResponseBudget`, until it has been sent.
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
//! - The caller's permissions are checked either by the API method that the handler calls, or by
//!   the handler itself (see `authorize`). Handlers cannot read the store directly.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use herald_api::encode_limiter::EncodeLimiter;
use herald_api::{Api, ResponseCache};
use herald_dns::Explainer;
use herald_gossip::membership::Membership;
use herald_http_client::HttpClient;
use herald_local::Local;
use herald_local::events::Events;
use herald_runtime::conn_limit::{ClientLimit, ConnectionLimiter};
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;

use crate::control::Control;

mod app;
#[cfg(test)]
mod arbitrary;
mod authorize;
mod blocking;
mod config;
pub mod control;
mod endpoints;
mod unsupported;

mod encoded;
mod error;
mod extensions;
mod extract;
mod html;
mod json;
mod presentation;
mod query;
mod read;
mod read_headers;
mod reply;
mod request_body;
mod routes;
mod server;
mod shortcut;
mod start_error;
mod ui;

pub use self::config::Config;
use self::server::body_budget::{BodyBudget, BodyLimits};
use self::server::metrics::HttpMetrics;
pub use self::start_error::StartError;
use app::{App, SharedApp};
use endpoints::agent::{monitor, rejection_log};
use routes::Routes;
pub use server::unix::Config as UnixSocketConfig;
use server::{Listeners, in_process};
pub use ui::Config as ConsoleConfig;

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
    let listeners = Listeners::bind(&config).await?;
    let addresses = listeners.http.iter().map(|bound| bound.address).collect();
    let tls_addresses = listeners.https.iter().map(|bound| bound.address).collect();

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
        body_limits: BodyLimits { max_bytes: config.max_body_bytes, timeout: config.body_timeout },
        body_budget: BodyBudget::new(config.max_total_body_bytes),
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
    let clients = server::serve(config, listeners, router, app, http_metrics, tasks);
    Ok(Handle { addresses, tls_addresses, clients, client })
}

#[cfg(test)]
mod reference;
