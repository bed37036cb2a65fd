//! State shared by all HTTP handlers.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use axum::http::Uri;
use tokio_util::sync::CancellationToken;

use herald_api::encode_limiter::EncodeLimiter;
use herald_api::{Api, ResponseCache};
use herald_dns::Explainer;
use herald_gossip::membership::Membership;
use herald_local::Local;
use herald_local::events::Events;
use herald_runtime::conn_limit::ConnectionLimiter;
use herald_runtime::metrics::Metrics;

use crate::control::Control;
use crate::encoded::EncodedResponse;
use crate::endpoints::agent::rejection_log;
use crate::server::body_budget::{BodyBudget, BodyLimits};
use crate::server::metrics::HttpMetrics;
use crate::server::path::KV_PREFIX;

/// The components and limits available to every handler.
pub(crate) struct App {
    /// Reads and writes of the replicated state.
    pub(crate) api: Api,
    /// Services and checks of this node.
    pub(crate) local: Local,
    /// Control of the running agent.
    pub(crate) control: Arc<dyn Control>,
    /// Explains DNS answers. `None` if DNS is disabled.
    pub(crate) explainer: Option<Explainer>,
    /// This agent's gossip pools. `None` if the API runs without gossip.
    pub(crate) membership: Option<Membership>,
    /// User events received by this agent.
    pub(crate) events: Events,
    /// Metrics of the HTTP server.
    pub(crate) http_metrics: HttpMetrics,
    /// The agent's metrics registry.
    pub(crate) metrics: Metrics,
    /// Prometheus output is enabled if this is positive.
    pub(crate) prometheus_retention: Duration,
    /// Default size and time limits for a request body.
    pub(crate) body_limits: BodyLimits,
    /// Memory budget shared by all request bodies.
    pub(crate) body_budget: BodyBudget,
    /// Limits the number of log streams (`/v1/agent/monitor` and `/v1/agent/dns/queries`), in total
    /// and per client address.
    pub(crate) log_subscribers: Arc<ConnectionLimiter>,
    /// Limits how many large responses are encoded at once, since each takes a thread and much
    /// memory.
    pub(crate) encode_limiter: EncodeLimiter,
    /// The encoded responses that callers share.
    pub(crate) responses: ResponseCache<EncodedResponse>,
    /// The size of the last large JSON list of KV entries. It is used to size the buffer for the
    /// next such list.
    pub(crate) key_list_bytes: AtomicUsize,
    /// Rate-limited log of rejected registrations and check updates.
    pub(crate) rejection_log: rejection_log::RejectionLog,
    /// Cancelled when the agent stops, which ends blocking queries and log streams.
    pub(crate) stopping: CancellationToken,
}

/// The state that axum passes to handlers.
pub(crate) type SharedApp = Arc<App>;

impl App {
    /// Returns the body limits for `uri`. KV values and transactions have their own size limits.
    pub(crate) fn body_limits_for(&self, uri: &Uri) -> BodyLimits {
        let limits = self.api.limits();
        let max_bytes = match uri.path() {
            // A snapshot is streamed rather than held in memory, so it needs no limit here. The
            // leader limits its uncompressed size.
            "/v1/snapshot" => usize::MAX,
            "/v1/txn" => limits.max_txn_bytes,
            path if path.starts_with(KV_PREFIX) => limits.max_value_bytes,
            _ => return self.body_limits,
        };
        BodyLimits { max_bytes, ..self.body_limits }
    }
}
