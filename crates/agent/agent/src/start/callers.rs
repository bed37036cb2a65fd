//! Connects the DNS tap to the leader. The tap counts which clients look up each service, and the
//! leader collects these counts in a table.

use herald_api::Api;
use herald_api::wire::callers::Report;
use herald_dns_tap::callers::{Leader, ReportError, Submission};

use crate::peers::Peers;

/// Sends the tap's reports through the agent's API.
pub(super) struct ApiLeader {
    pub(super) api: Api,
    pub(super) peers: Peers,
}

impl Leader for ApiLeader {
    fn submit(&self, report: Report) -> Submission<'_> {
        Box::pin(async move {
            herald_reports::callers::submit(&self.api, report).await.map_err(ReportError::from)
        })
    }

    fn agent_count(&self) -> usize {
        self.peers.count()
    }
}
