//! Executes the commands that other tasks send to the driver.

use tokio::sync::oneshot::Sender;

use herald_types::MemberStatus;

use super::{Driver, MAX_QUERIES, OpenQuery, packet_input};
use crate::pool::error::JoinFailure;
use crate::pool::shared::{Command, QueryResponses, RemoteState};
use crate::serf::{Input, Outcome, Query, Serf, SerfError};
use crate::swim::SwimError;
use crate::wire::{Message, StreamMessage};

impl Driver {
    /// Executes a command, even if its sender no longer waits for the reply. `Apply` and `Merge`
    /// publish the member list to other tasks before replying, so that the sender sees the change.
    pub(super) fn handle_command(&mut self, protocol: &mut Serf, command: Command) {
        match command {
            Command::Feed(input) => drop(self.feed(protocol, input)),
            Command::Apply(input, reply) => {
                // A user event changes no member, so skip publishing, whose cost is linear in the
                // size of the pool.
                let changes_members = !matches!(input, Input::FireEvent { .. });
                let outcome = self.feed(protocol, input);
                if changes_members {
                    self.publish(protocol);
                }
                let _ = reply.send(outcome);
            }
            Command::LocalState { join, offer, reply } => {
                let content = encode_local_state(protocol, join, offer);
                let _ = reply.send(content);
            }
            Command::Merge(remote_state, reply) => {
                let merged = self.merge(protocol, &remote_state);
                let _ = reply.send(merged);
            }
            Command::Respond(remote_state, reply) => self.respond(protocol, &remote_state, reply),
            Command::SerfMessage(from, content) => {
                if let Ok(StreamMessage::User(bytes)) = StreamMessage::decode(&content) {
                    // A rejected message has no effect.
                    let _ = self.feed(protocol, packet_input(from, Message::User(bytes)));
                }
            }
            Command::Leave(reply) => self.leave(protocol, reply),
            Command::Query(query, reply) => self.query(protocol, query, reply),
        }
    }

    /// Merges the response to a push/pull that this node started.
    fn merge(
        &mut self,
        protocol: &mut Serf,
        remote_state: &RemoteState,
    ) -> Result<(), JoinFailure> {
        let remote = remote_state.decode()?;
        let merged = self.feed(protocol, remote_state.merge_input(remote));
        self.publish(protocol);
        merged.map(drop).map_err(JoinFailure::Merge)
    }

    /// Responds to a peer's push/pull and merges the peer's state. A peer that may not join
    /// receives only the reason. If it received the member list, it would add those members to its
    /// own pool.
    fn respond(&mut self, protocol: &mut Serf, remote_state: &RemoteState, reply: Sender<Vec<u8>>) {
        let Ok(remote) = remote_state.decode() else {
            // Dropping `reply` makes the stream's task close the connection.
            return;
        };

        let validation = protocol.validate_push_pull(&remote);
        let response = if let Err(SerfError::Exchange(SwimError::Rejected(rejection))) = validation
        {
            self.shared.metrics.record_rejected();
            StreamMessage::Error(&rejection.to_string()).to_bytes()
        } else {
            // Send the state even if validation has found incompatible protocol versions. The peer
            // detects that mismatch itself, from the versions in this node's state.
            let offer = true;
            encode_local_state(protocol, remote.join, offer)
        };

        // Respond before merging, so that the response does not echo the peer's own state back to
        // it.
        let _ = reply.send(response);
        // The merge validates the state again, so a rejected state is not merged but logged here.
        if let Err(error) = self.feed(protocol, remote_state.merge_input(remote)) {
            let pool = self.shared.scope.as_str();
            let from = remote_state.from;
            let ip = from.ip().to_string();
            if self.log_throttle.should_log(self.shared.now(), &ip) {
                tracing::warn!(pool, "rejected the state of {from}: {error}");
            }
        }
    }

    fn leave(&mut self, protocol: &mut Serf, reply: Sender<()>) {
        // Several callers may request a leave. They all wait for the same leave. Check for earlier
        // callers before removing those that have given up, because their leave goes on.
        let is_first_request = self.leave_waiters.is_empty();
        self.leave_waiters.retain(|waiter| !waiter.is_closed());
        self.leave_waiters.push(reply);
        if is_first_request {
            let _ = self.feed(protocol, Input::Leave);
            self.publish(protocol);
        }
    }

    /// Sends `query` to the pool. `reply` receives the responses when the query finishes.
    fn query(
        &mut self,
        protocol: &mut Serf,
        query: Query,
        reply: Sender<Result<QueryResponses, SerfError>>,
    ) {
        // Queries whose callers have given up do not count towards the limit.
        self.queries.retain(|_, open| !open.reply.is_closed());
        if self.queries.len() >= MAX_QUERIES {
            let _ = reply.send(Err(SerfError::TooManyQueries { limit: MAX_QUERIES }));
            return;
        }

        // With this count the query can finish as soon as every live member has responded.
        let members = protocol.members();
        let alive = members.iter().filter(|member| member.status == MemberStatus::Alive);
        let collected = QueryResponses { members: alive.count(), responses: Vec::new() };

        // This input may already produce the local node's response, so register the query before
        // dispatching the notices.
        let now = self.shared.now();
        match protocol.handle(now, Input::Query(query), &mut self.actions) {
            Ok(Outcome::QuerySent(id)) => {
                self.queries.insert(id, OpenQuery { collected, reply });
            }
            // `Input::Query` never has another outcome.
            Ok(_) => drop(reply.send(Ok(collected))),
            Err(error) => drop(reply.send(Err(error))),
        }
        self.execute_actions(protocol);
    }
}

/// Encodes this node's side of a push/pull. If `offer` is false, it contains no state.
fn encode_local_state(protocol: &mut Serf, join: bool, offer: bool) -> Vec<u8> {
    let mut content = Vec::new();
    protocol.write_push_pull(join, offer, &mut content);
    content
}
