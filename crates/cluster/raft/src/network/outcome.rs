//! Interprets a follower's response to an append request for openraft.

use openraft::raft::AppendError;

use super::failure::{RpcFailure, network_error, unreachable_error};
use crate::signals::Signals;
use crate::types::{AppendRequest, AppendResponse, AppendResult, LogId, ServerId};

/// The outer error is a network failure; the inner error is a rejection by the other server.
pub(crate) type AppendOutcome = Result<AppendResult, RpcFailure>;

/// What the leader remembers of an append request until its response arrives.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AppendRange {
    /// The entry that precedes the request's entries.
    previous: Option<LogId>,
    /// The last entry that a successful response confirms.
    pub(super) last: Option<LogId>,
}

impl AppendRange {
    pub(crate) fn of(request: &AppendRequest) -> Self {
        Self { previous: request.prev_log_id, last: request.last_log_id() }
    }

    /// Returns what the `response` of server `from` means for this request.
    pub(crate) fn outcome(
        self,
        from: ServerId,
        response: AppendResponse,
        signals: &Signals,
    ) -> AppendOutcome {
        match response {
            AppendResponse::Success => Ok(Ok(self.last)),
            AppendResponse::Conflict => match self.previous {
                Some(log_id) => Ok(Err(AppendError::Conflict { log_id, hint: None })),
                None => Err(network_error("a conflict for a request without a previous entry")),
            },
            AppendResponse::HigherVote(vote) => Ok(Err(AppendError::HigherVote(vote))),
            AppendResponse::NotAdmitted(incarnation) => {
                // Ask `node::admission` to admit the server.
                signals.applicants.send_modify(|applicants| {
                    applicants.insert(from, incarnation);
                });
                // Report the server as unreachable. openraft would count any response, even a
                // conflict, as contact with the server, and that would renew the leader's lease.
                Err(unreachable_error("the server has not been admitted yet"))
            }
        }
    }
}
