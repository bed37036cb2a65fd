//! Dispatches and logs the protocol's notices.

use herald_types::Member;

use super::{Driver, wan_snapshot};
use crate::pool::config::Scope;
use crate::pool::keys;
use crate::serf::{Input, KeyOperation, MemberChange, Notice, QueryId, Serf};
use crate::swim::Name;

impl Driver {
    /// Dispatches one notice.
    pub(super) fn handle_notice(&mut self, protocol: &mut Serf, notice: Notice) {
        let pool = self.shared.scope.as_str();
        match notice {
            Notice::Member(change, member) => {
                log_member_change(pool, change, &member);
                self.save_wan_member(change, &member);
            }
            // Sending fails only if there is no subscriber, which is harmless.
            Notice::Event(event) => drop(self.shared.events.send(event)),
            Notice::Reachability(result) => drop(self.shared.reachability.send(result)),
            Notice::KeyRequest { sender, query, operation } => {
                log_key_operation(pool, &sender, &operation);
                // `keys` is the queue of the task that changes the keyring. The driver must not
                // wait for that task, so the request fails if the queue is full.
                let queued = self.keys.try_send(keys::QueuedOperation { query, operation });
                if queued.is_err() {
                    let response = keys::failure_response(keys::BUSY);
                    let input = Input::RespondToKeyQuery { query, response };
                    let now = self.shared.now();
                    let _ = protocol.handle(now, input, &mut self.actions);
                }
            }
            Notice::QueryResponse { query, from, payload } => {
                self.on_query_response(query, from, payload);
            }
            Notice::QueryFinished(query) => self.finish_query(query),
            Notice::LeftPool => self.left = true,
            Notice::Rejected { node, address, reason } => {
                self.shared.metrics.record_rejected();
                if self.log_throttle.should_log(self.shared.now(), &node) {
                    tracing::warn!(pool, "rejected {node} at {address}: {reason}");
                }
            }
            Notice::Conflict { node, known, other } => {
                tracing::error!(
                    pool,
                    "{other} uses the name {node}, which belongs to {known}: one of them needs \
                     another name"
                );
            }
            Notice::Persist(record) => {
                if let Some(snapshot) = &self.snapshot {
                    snapshot.record(record);
                }
            }
        }
    }

    /// Saves the change of another member, if this is the WAN pool and it has a snapshot.
    fn save_wan_member(&self, change: MemberChange, member: &Member) {
        let Some(snapshot) = &self.snapshot else {
            return;
        };
        if self.shared.scope != Scope::Wan || *member.name == *self.shared.name {
            return;
        }
        // Save nothing while this node is leaving: the snapshot's `leave` record clears the saved
        // state, and a later record would add a member again.
        let is_leaving = !self.leave_waiters.is_empty();
        if is_leaving {
            return;
        }
        wan_snapshot::save(snapshot, change, member);
    }

    fn on_query_response(&mut self, query: QueryId, from: Name, payload: Option<Vec<u8>>) {
        // The query is missing if it has already finished, or if its caller has given up.
        let Some(open) = self.queries.get_mut(&query) else {
            return;
        };
        // A bare acknowledgement does not count as a response.
        let Some(payload) = payload else { return };
        open.collected.responses.push((from, payload));
        if open.collected.responses.len() >= open.collected.members {
            self.finish_query(query);
        }
    }

    /// Completes a query that has timed out or has all its responses.
    fn finish_query(&mut self, query: QueryId) {
        if let Some(open) = self.queries.remove(&query) {
            let _ = open.reply.send(Ok(open.collected));
        }
    }
}

fn log_member_change(pool: &str, change: MemberChange, member: &Member) {
    let Member { name, address, port, .. } = member;
    tracing::info!(pool, "member {change}: {name} {address}:{port}");
}

/// Logs a keyring request from the member `by`. Requests to list the keys are logged at debug
/// level, because they change nothing and monitoring tools send them repeatedly.
fn log_key_operation(pool: &str, by: &str, operation: &KeyOperation) {
    let action = match operation {
        KeyOperation::Install(_) => "install a key",
        KeyOperation::Use(_) => "use another key",
        KeyOperation::Remove(_) => "remove a key",
        KeyOperation::List => {
            tracing::debug!(pool, by, "received a request to list keys");
            return;
        }
    };
    tracing::info!(pool, by, "received a request to {action}");
}
