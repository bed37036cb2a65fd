//! State shared by all HTTP handlers.

use std::sync::Arc;
use std::time::Duration;

use axum::http::Uri;
use tokio_util::sync::CancellationToken;

use herald_api::Api;
use herald_api::turns::Turns;
use herald_base::conn_limit::Clients;
use herald_base::metrics::Metrics;
use herald_dns::Explainer;
use herald_gossip::membership::Membership;
use herald_local::Local;
use herald_local::events::Events;

use crate::control::Control;
use crate::endpoints::agent::refusals;
use crate::server::body;
use crate::server::counts::Counts;
use crate::server::path::KEYS;

/// The components and limits available to every handler.
pub(crate) struct App {
    /// Reads and writes of the replicated state.
    pub(crate) api: Api,
    /// Services and checks of this node.
    pub(crate) local: Local,
    /// Control of the running agent.
    pub(crate) control: Arc<dyn Control>,
    /// Explains DNS answers.
    pub(crate) explainer: Option<Explainer>,
    /// This agent's gossip pools.
    pub(crate) membership: Option<Membership>,
    /// User events received by this agent.
    pub(crate) events: Events,
    /// Metrics of the HTTP server.
    pub(crate) counts: Counts,
    /// The agent's metrics registry.
    pub(crate) metrics: Metrics,
    /// Prometheus output is enabled if this is positive.
    pub(crate) prometheus_retention: Duration,
    /// Default size and time limits for a request body.
    pub(crate) bounds: body::Bounds,
    /// Memory budget shared by all request bodies.
    pub(crate) bodies: body::Budget,
    /// The clients of `/v1/agent/monitor`.
    pub(crate) listeners: Arc<Clients>,
    /// Limits how many large responses are encoded at once, since each takes a thread and much
    /// memory.
    pub(crate) turns: Turns,
    /// Rate-limited log of rejected registrations and check updates.
    pub(crate) refusals: refusals::Refusals,
    pub(crate) stopping: CancellationToken,
}

/// The state that axum passes to handlers.
pub(crate) type Shared = Arc<App>;

impl App {
    /// Returns the body limits for `uri`. KV values and transactions have their own size limits.
    pub(crate) fn bounds_of(&self, uri: &Uri) -> body::Bounds {
        let limits = self.api.limits();
        let octets_max = match uri.path() {
            "/v1/txn" => limits.txn_octets_max,
            path if path.starts_with(KEYS) => limits.value_octets_max,
            _ => return self.bounds,
        };
        body::Bounds {
            octets_max,
            ..self.bounds
        }
    }
}
