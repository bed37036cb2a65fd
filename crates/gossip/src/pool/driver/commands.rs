//! Executes the commands that other tasks send to the driver.

use tokio::sync::oneshot::Sender;

use herald_types::MemberStatus;

use super::{Driver, OpenQuery, QUERIES_MAX, packet};
use crate::pool::shared::{Command, QueryAnswers, RemoteState};
use crate::serf::{Input, Outcome, Query, Serf, SerfError};
use crate::swim::InputError;
use crate::wire::{Message, StreamMessage};

impl Driver {
    /// Executes a command, even if its caller has given up. `Apply` and `Merge` publish the members
    /// before replying, so that the caller sees the change.
    pub(super) fn command(&mut self, protocol: &mut Serf, command: Command) {
        match command {
            Command::Feed(input) => drop(self.feed(protocol, input)),
            Command::Apply(input, reply) => {
                let changes_members = !matches!(input, Input::Fire { .. });
                let outcome = self.feed(protocol, input);
                if changes_members {
                    self.publish(protocol);
                }
                let _ = reply.send(outcome);
            }
            Command::State { join, offer, reply } => drop(reply.send(state(protocol, join, offer))),
            Command::Merge(theirs, reply) => drop(reply.send(self.merge(protocol, &theirs))),
            Command::Answer(theirs, reply) => self.answer(protocol, &theirs, reply),
            Command::User(from, content) => {
                if let Ok(StreamMessage::User(octets)) = StreamMessage::decode(&content) {
                    // A rejected message has no effect.
                    let _ = self.feed(protocol, packet(from, Message::User(octets)));
                }
            }
            Command::Leave(reply) => self.leave(protocol, reply),
            Command::Query(query, reply) => self.query(protocol, query, reply),
        }
    }

    /// Merges the response to a push/pull that this node started.
    fn merge(&mut self, protocol: &mut Serf, theirs: &RemoteState) -> Result<(), String> {
        let merged = self.feed(protocol, theirs.input(theirs.decode()?));
        self.publish(protocol);
        merged.map(drop).map_err(|error| error.to_string())
    }

    /// Responds to a peer's push/pull and merges its state. A peer that may not join gets the
    /// reason instead of the members, which it would otherwise add to its own pool.
    fn answer(&mut self, protocol: &mut Serf, theirs: &RemoteState, reply: Sender<Vec<u8>>) {
        let Ok(remote) = theirs.decode() else {
            return;
        };
        let answer = match protocol.validate_exchange(&remote) {
            Err(SerfError::Exchange(InputError::Refused(refusal))) => {
                self.shared.counts.refused();
                StreamMessage::Error(&refusal.to_string()).to_octets()
            }
            // A version mismatch needs no error: the peer sees it in the state.
            Ok(()) | Err(_) => state(protocol, remote.join, true),
        };
        let _ = reply.send(answer);
        if let Err(error) = self.feed(protocol, theirs.input(remote)) {
            let pool = self.shared.scope.as_str();
            let from = theirs.from;
            if self.told.tells(self.shared.now(), &from.ip().to_string()) {
                tracing::warn!(pool, "rejected the state of {from}: {error}");
            }
        }
    }

    fn leave(&mut self, protocol: &mut Serf, reply: Sender<()>) {
        // Several callers may ask to leave. They all wait for the same leave.
        let first = self.leaves.is_empty();
        self.leaves.retain(|leave| !leave.is_closed());
        self.leaves.push(reply);
        if first {
            let _ = self.feed(protocol, Input::Leave);
            self.publish(protocol);
        }
    }

    fn query(
        &mut self,
        protocol: &mut Serf,
        query: Query,
        reply: Sender<Result<QueryAnswers, SerfError>>,
    ) {
        self.queries.retain(|_, waiting| !waiting.reply.is_closed());
        if self.queries.len() >= QUERIES_MAX {
            let limit = QUERIES_MAX;
            let _ = reply.send(Err(SerfError::Queries { limit }));
            return;
        }
        let members = protocol.members();
        let alive = members
            .iter()
            .filter(|member| member.status == MemberStatus::Alive);
        let asked = QueryAnswers {
            members: alive.count(),
            answers: Vec::new(),
        };
        // This input may already produce the local node's response, so register the query before
        // dispatching the notices.
        let now = self.shared.now();
        match protocol.handle(now, Input::Query(query), &mut self.actions) {
            Ok(Outcome::Asked(id)) => {
                self.queries.insert(id, OpenQuery { asked, reply });
            }
            Ok(_) => drop(reply.send(Ok(asked))),
            Err(error) => drop(reply.send(Err(error))),
        }
        self.carry_out(protocol);
    }
}

fn state(protocol: &mut Serf, join: bool, offer: bool) -> Vec<u8> {
    let mut content = Vec::new();
    protocol.write_exchange(join, offer, &mut content);
    content
}
