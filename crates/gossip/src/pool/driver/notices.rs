//! Dispatches and logs the protocol's notices.

use herald_types::Member;

use super::Driver;
use crate::pool::keys;
use crate::serf::{Change, Input, KeyOperation, Notice, QueryId, Serf};
use crate::swim::Name;

impl Driver {
    /// Dispatches one notice.
    pub(super) fn notice(&mut self, protocol: &mut Serf, notice: Notice) {
        let pool = self.shared.scope.as_str();
        match notice {
            Notice::Member(change, member) => {
                tell_of_member(pool, change, &member);
                self.save(change, &member);
            }
            // There may be no subscriber.
            Notice::Event(event) => drop(self.shared.events.send(event)),
            Notice::Verdict(verdict) => drop(self.shared.verdicts.send(verdict)),
            Notice::Keys {
                by,
                query,
                operation,
            } => {
                tell_of_key_operation(pool, &by, &operation);
                if self.keys.try_send((query, operation)).is_err() {
                    let answer = keys::failed(keys::BUSY);
                    let input = Input::AnswerKeys { query, answer };
                    let now = self.shared.now();
                    let _ = protocol.handle(now, input, &mut self.actions);
                }
            }
            Notice::Answer {
                query,
                from,
                payload,
            } => self.answered(query, from, payload),
            Notice::QueryOver(query) => self.query_over(query),
            Notice::LeftPool => self.left = true,
            Notice::Refused {
                node,
                address,
                reason,
            } => {
                self.shared.counts.refused();
                if self.told.tells(self.shared.now(), &node) {
                    tracing::warn!(pool, "rejected {node} at {address}: {reason}");
                }
            }
            Notice::Conflict { node, known, other } => {
                tracing::error!(
                    pool,
                    "{other} uses the name {node}, which is that of {known}: one of them needs \
                     another name"
                );
            }
            Notice::Remember(memory) => {
                if let Some(snapshot) = &self.snapshot {
                    snapshot.remember(memory);
                }
            }
        }
    }

    fn answered(&mut self, query: QueryId, from: Name, payload: Option<Vec<u8>>) {
        let Some(waiting) = self.queries.get_mut(&query) else {
            return;
        };
        // A bare acknowledgement does not count as a response.
        let Some(payload) = payload else { return };
        waiting.asked.answers.push((from, payload));
        if waiting.asked.answers.len() >= waiting.asked.members {
            self.query_over(query);
        }
    }

    /// Completes a query that has timed out or has all its responses.
    fn query_over(&mut self, query: QueryId) {
        if let Some(waiting) = self.queries.remove(&query) {
            let _ = waiting.reply.send(Ok(waiting.asked));
        }
    }
}

fn tell_of_member(pool: &str, change: Change, member: &Member) {
    let (name, address, port) = (&member.name, member.address, member.port);
    tracing::info!(pool, "member {change}: {name} {address}:{port}");
}

/// Logs a keyring request. Lists are logged at debug level, because they change nothing and
/// monitoring repeats them.
fn tell_of_key_operation(pool: &str, by: &str, operation: &KeyOperation) {
    let what = match operation {
        KeyOperation::Install(_) => "install a key",
        KeyOperation::Use(_) => "use another key",
        KeyOperation::Remove(_) => "remove a key",
        KeyOperation::List => {
            tracing::debug!(pool, by, "asked to list keys");
            return;
        }
    };
    tracing::info!(pool, by, "asked to {what}");
}
