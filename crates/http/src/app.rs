//! The parts of the agent that handlers can reach.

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

/// What every handler can reach.
pub(crate) struct App {
    /// Shared state.
    pub(crate) api: Api,
    /// Services and checks of this node.
    pub(crate) local: Local,
    /// The agent.
    pub(crate) control: Arc<dyn Control>,
    /// Explains the answers of DNS.
    pub(crate) explainer: Option<Explainer>,
    /// The pools of this agent.
    pub(crate) membership: Option<Membership>,
    /// Events for this agent.
    pub(crate) events: Events,
    /// Figures.
    pub(crate) counts: Counts,
    /// All figures of the agent.
    pub(crate) metrics: Metrics,
    /// Positive if Prometheus may read them.
    pub(crate) prometheus_retention: Duration,
    /// Bounds of bodies.
    pub(crate) bounds: body::Bounds,
    /// Memory of bodies.
    pub(crate) bodies: body::Budget,
    /// The clients of `/v1/agent/monitor`.
    pub(crate) listeners: Arc<Clients>,
    /// Turns for writing large answers, each of which takes a thread and much memory.
    pub(crate) turns: Turns,
    /// Registrations and reports that were refused lately.
    pub(crate) refusals: refusals::Refusals,
    pub(crate) stopping: CancellationToken,
}

/// The state that axum hands to handlers.
pub(crate) type Shared = Arc<App>;

impl App {
    /// Gives the bounds of a request's body. Values and transactions have limits of their own.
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
