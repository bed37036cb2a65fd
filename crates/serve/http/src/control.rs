//! The [`Control`] trait, through which HTTP handlers query and control the agent. It is a trait
//! because the HTTP server starts before the agent is fully assembled, and must not depend on the
//! agent's structure.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;

use herald_runtime::log::Monitor;
use herald_types::{Datacenter, Member, NodeId, NodeName, RequestContext};

/// Identity and build information of an agent. Constant while the agent runs.
#[derive(Clone, Debug)]
pub struct AgentDescription {
    /// The node name.
    pub node: NodeName,
    /// The node ID.
    pub node_id: NodeId,
    /// The agent's datacenter.
    pub datacenter: Datacenter,
    /// Whether the agent is a server.
    pub server: bool,
    /// The herald version, such as `0.1.0`.
    pub version: String,
    /// The Consul version that the agent reports, such as `2.1.0`.
    pub consul_version: String,
    /// The commit the binary was built from, or empty if unknown.
    pub revision: String,
    /// The build time in RFC 3339 format, or empty if unknown.
    pub build_date: String,
    /// Whether the agent runs in development mode, which pretty-prints every JSON response.
    pub development: bool,
}

/// A reload failed and changed nothing. Retrying fails the same way until the configuration is
/// fixed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct ReloadError {
    /// Human-readable description, one line per error.
    pub reason: String,
}

/// A reload in progress. It continues even if the future is dropped.
pub type ReloadFuture = Pin<Box<dyn Future<Output = Result<(), ReloadError>> + Send>>;

/// The agent failed to leave. It stays in its gossip pools and keeps running; a retry may succeed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct LeaveError {
    /// Human-readable description of the failure.
    pub reason: String,
}

/// A graceful leave in progress. It continues even if the future is dropped, and resolves once the
/// other members have been notified. The agent stops shortly afterwards, when the caller has
/// received its response.
pub type LeaveFuture = Pin<Box<dyn Future<Output = Result<(), LeaveError>> + Send>>;

/// A diagnosis in progress. It resolves to the list of findings, as JSON.
pub type DiagnosisFuture = Pin<Box<dyn Future<Output = serde_json::Value> + Send>>;

/// Queries and controls the running agent.
pub trait Control: Send + Sync + 'static {
    /// Returns the agent's identity and build information.
    fn description(&self) -> &AgentDescription;

    /// Returns the effective configuration for display, without secrets.
    fn configuration(&self) -> Arc<serde_json::Value>;

    /// Returns the first address on which DNS listens, with the port that is in use.
    fn dns_address(&self) -> Option<SocketAddr> {
        None
    }

    /// Rereads the configuration and applies every setting that can change at run time.
    fn reload(&self) -> ReloadFuture;

    /// Makes the agent leave its gossip pools and stop. Leaving starts immediately, and a second
    /// call waits for the result of the first.
    fn leave(&self) -> LeaveFuture;

    /// Returns the members of the LAN pool, or of the WAN pool if `wan` is set.
    fn members(&self, wan: bool) -> Vec<Member>;

    /// Returns the handle for subscribing to the agent's log.
    fn monitor(&self) -> &Monitor;

    /// Returns information about the host, in Consul's format. Blocks on file I/O.
    fn host_info(&self) -> serde_json::Value;

    /// Returns the statistics for `herald info`, keyed by group and then by name.
    fn statistics(&self) -> BTreeMap<String, BTreeMap<String, String>>;

    /// Checks this agent, its host and its connections. The request context carries the token with
    /// which the servers are queried.
    fn diagnose(&self, _context: RequestContext) -> DiagnosisFuture {
        Box::pin(std::future::ready(serde_json::json!([])))
    }

    /// Records, for the diagnosis, that Prometheus has just scraped the metrics.
    fn record_scrape(&self) {}

    /// Returns the DNS queries and catalog changes in each minute of the last hour, as JSON.
    fn activity(&self) -> serde_json::Value {
        serde_json::json!([])
    }
}
