//! The serf layer on top of failure detection: tags, intents, user events, queries and coordinates.
//! An *intent* is a broadcast that a node is joining or leaving. Intents are ordered by Lamport
//! time.
//!
//! Like [`super::swim`], this layer performs no I/O. [`Serf`] owns a `Swim` and forwards the SWIM
//! inputs to it. `Swim` reports its events to its delegate, the `SerfLayer`. The modules `message`,
//! `state`, `meta` and `internal` are codecs. `members`, `intents`, `event` and `query` hold state.
//! `membership` and `messaging` contain the logic.
//!
//! **Invariant**: all state is bounded, whatever other members send.

mod clock;
mod config;
mod event;
mod former_members;
mod intents;
mod internal;
mod layer;
mod members;
mod membership;
mod message;
mod messaging;
pub mod meta;
mod model;
mod query;
mod state;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

pub use super::node::Tags;
pub use super::notice::{
    KeyOperation, LamportTime, MemberChange, Notice, QueryId, SnapshotRecord, UserEvent,
};
pub use config::SerfConfig;
pub use internal::KeyResponseError;
pub use model::{
    Input, KeyResponse, LocalNode, Outcome, Query, SavedMember, SavedState, SerfError,
};

use self::layer::SerfLayer;
use self::members::MemberRecord;
use super::actions::{Actions, Time};
use super::admission::Admission;
use super::coordinate::Coordinate;
use super::swim::{self, Node, Swim};
use super::wire::{PushPull, Versions};
use herald_types::{Member, MemberStatus};

/// The complete protocol state of one pool.
#[derive(derive_more::Debug)]
#[debug("Serf")]
pub struct Serf {
    swim: Swim,
    layer: SerfLayer,
}

impl Serf {
    /// Creates a pool that contains only this node. All random choices derive from `seed`.
    ///
    /// # Errors
    /// The tags are too long.
    pub fn new(
        config: SerfConfig,
        swim: swim::SwimConfig,
        own: LocalNode,
        admission: Arc<dyn Admission>,
        saved_state: &SavedState,
        seed: u64,
        now: Time,
    ) -> Result<Self, SerfError> {
        let meta = encode_tags(&own.tags)?;
        let node = Node { name: own.name, address: own.address, meta, versions: Versions::OWN };
        let layer = SerfLayer::new(config, &swim, &node, admission, saved_state, seed, now);
        // Give SWIM a seed that differs from the layer's. Each has its own random generator, so
        // neither affects the other's sequence.
        let swim = Swim::new(swim, node, seed.rotate_left(32), now);
        Ok(Self { swim, layer })
    }

    /// Adds a member from before a restart, as a member that failed `failed_for` ago. As with any
    /// failed member, this node tries to reconnect to the member until `reconnect_timeout`, and the
    /// member can be forced to leave. A member whose tags are too long is skipped.
    pub fn restore(&mut self, now: Time, name: &str, saved: &SavedMember, failed_for: Duration) {
        let Ok(meta) = encode_tags(&saved.tags) else {
            return;
        };
        let node = Node {
            name: name.into(),
            address: saved.address,
            meta,
            versions: Versions(saved.versions),
        };
        self.layer.members.restore(&node, now, failed_for);
        // The member's reconnect timeout may have expired while this agent was down, so check for
        // members to reap at the next tick.
        self.layer.reap_due = now;
    }

    /// Handles one input and appends the resulting actions to `actions`.
    ///
    /// # Errors
    /// The input was rejected and had no effect.
    pub fn handle(
        &mut self,
        now: Time,
        input: Input<'_>,
        actions: &mut Actions,
    ) -> Result<Outcome, SerfError> {
        let outcome = self.dispatch(now, input, actions);
        // Any input can complete a step of this node's leave, for example by sending the last copy
        // of the leave intent.
        self.advance_leave(now, actions);

        // The layer runs as SWIM's delegate and cannot call back into SWIM, so it queues its calls,
        // which are made here. `forget` removes a node from SWIM, and a challenge checks whether a
        // node still responds.
        while let Some(name) = self.layer.to_forget.pop() {
            self.swim.forget(&name);
        }
        while let Some(name) = self.layer.to_challenge.pop() {
            let result = self.handle_swim(now, swim::Input::Challenge { node: &name }, actions);
            debug_assert!(result.is_ok(), "only a push/pull can be rejected");
        }

        self.layer.finish_input(actions);
        outcome
    }

    fn dispatch(
        &mut self,
        now: Time,
        input: Input<'_>,
        actions: &mut Actions,
    ) -> Result<Outcome, SerfError> {
        match input {
            Input::Swim(input) => self.handle_swim(now, input, actions)?,
            Input::PushPull { from, remote, ignore_old } => {
                self.handle_push_pull(now, from, remote, ignore_old, actions)?;
            }
            Input::Tick => {
                self.handle_swim(now, swim::Input::Tick, actions)?;
                self.layer.tick(now, actions);
            }
            Input::SetTag { name, value } => self.set_tag(now, name, value, actions)?,
            Input::FireEvent { name, payload, coalesce } => {
                let time = self.layer.fire_event(&name, &payload, coalesce, actions)?;
                return Ok(Outcome::EventFired(time));
            }
            Input::Query(query) => {
                let query = self.layer.send_query(now, &query, actions)?;
                return Ok(Outcome::QuerySent(query));
            }
            Input::RespondToKeyQuery { query, response } => {
                self.layer.respond_to_key_query(now, query, response, actions);
            }
            // "Displaced" means that another node now holds this node's name. An announced leave
            // would mark that other node as left.
            Input::Leave if self.swim.is_displaced() => self.layer.leave_silently(actions)?,
            Input::Leave => self.layer.start_leave(now, actions)?,
            Input::ForceLeave { node, prune } => {
                self.layer.force_leave(now, &node, prune, actions)?;
            }
        }
        Ok(Outcome::Done)
    }

    fn handle_swim(
        &mut self,
        now: Time,
        input: swim::Input<'_>,
        actions: &mut Actions,
    ) -> Result<(), SerfError> {
        Ok(self.swim.handle(now, input, &mut self.layer, actions)?)
    }

    fn handle_push_pull(
        &mut self,
        now: Time,
        from: std::net::SocketAddr,
        remote: PushPull<'_>,
        ignore_old: bool,
        actions: &mut Actions,
    ) -> Result<(), SerfError> {
        let join = remote.join;
        // `ignore_old` skips the user events from before a join. SWIM does not pass this option to
        // its delegate, so set it on the layer for the duration of this merge.
        self.layer.ignore_old = ignore_old;
        let merged = self.handle_swim(now, swim::Input::PushPull { from, remote }, actions);
        self.layer.ignore_old = false;
        merged?;

        // Peers may remember that a node with this name left, so the first join broadcasts a join
        // intent. Later joins need no intent, because every push/pull carries the Lamport time of
        // the first intent.
        if join && self.layer.needs_join_intent() {
            self.layer.broadcast_join();
        }
        Ok(())
    }

    fn set_tag(
        &mut self,
        now: Time,
        name: String,
        value: Option<String>,
        actions: &mut Actions,
    ) -> Result<(), SerfError> {
        self.layer.ensure_not_leaving()?;

        let mut tags = meta::decode(&self.swim.own().meta).expect("this node has encoded them");
        match value {
            Some(value) => tags.insert(name, value),
            None => tags.remove(&name),
        };
        let meta = encode_tags(&tags)?;

        self.handle_swim(now, swim::Input::Update { meta }, actions)?;
        // SWIM reports no event for this node's own update, so notify the layer directly.
        self.layer.on_updated(self.swim.own(), actions);
        Ok(())
    }

    /// Advances a graceful leave: broadcast serf's leave intent, then the SWIM departure (in which
    /// this node declares itself gone), then wait for both to propagate.
    fn advance_leave(&mut self, now: Time, actions: &mut Actions) {
        if self.layer.is_intent_broadcast_done(now) {
            self.layer.start_departure(now);
            let result = self.handle_swim(now, swim::Input::Leave, actions);
            result.expect("only a push/pull can be rejected");
        }
        self.layer.advance_departure(now, actions);
    }

    /// Whether a leave intent for `name`, which this node does not list as a member, has arrived in
    /// about the last five minutes. A forced leave sends such an intent.
    pub fn was_forced_out(&self, name: &str) -> bool {
        self.layer.intents.has_leave(name)
    }

    /// Whether `name` is known to be a former member.
    pub fn was_member(&self, name: &str) -> bool {
        self.layer.former.contains(name)
    }

    /// Returns the underlying SWIM protocol.
    pub fn swim(&self) -> &Swim {
        &self.swim
    }

    /// Returns when the next [`Input::Tick`] is due.
    pub fn deadline(&self) -> Time {
        self.swim.deadline().min(self.layer.deadline())
    }

    /// Appends the local side of a push/pull to `out`. If `offer` is false, the message reveals
    /// nothing about this node. This node can thus fetch a peer's members before it decides whether
    /// to join them.
    pub fn write_push_pull(&mut self, join: bool, offer: bool, out: &mut Vec<u8>) {
        self.swim.write_push_pull(join, offer, &mut self.layer, out);
    }

    /// Checks whether the remote side of a push/pull may be merged.
    ///
    /// # Errors
    /// A remote node has incompatible protocol versions, or the peer is joining and is not
    /// admitted.
    pub fn validate_push_pull(&mut self, remote: &PushPull<'_>) -> Result<(), SerfError> {
        Ok(self.swim.validate_push_pull(remote, &mut self.layer)?)
    }

    /// Returns all members, including this node, sorted by name.
    pub fn members(&self) -> Vec<Member> {
        self.layer.members.iter().map(MemberRecord::to_member).collect()
    }

    /// Returns a counter that increases whenever [`Serf::members`] changes. That includes a member
    /// starting to leave, which has no [`MemberChange`].
    pub fn members_version(&self) -> u64 {
        self.layer.members.version()
    }

    /// Returns this node's coordinate.
    pub fn coordinate(&self) -> Coordinate {
        self.layer.vivaldi.own()
    }

    /// Returns the coordinate from a member's last ack, or the local coordinate for this node's
    /// name.
    pub fn coordinate_of(&self, name: &str) -> Option<Coordinate> {
        if name == self.layer.name.as_ref() {
            return Some(self.coordinate());
        }
        self.layer.vivaldi.peer_coordinate(name)
    }

    /// Returns statistics for operators: `members`, `failed`, `left`, `health_score`,
    /// `member_time`, `event_time`, `query_time`, `intent_queue`, `event_queue`, `query_queue` and
    /// `coordinate_resets`. The pool adds `encrypted`.
    pub fn stats(&self) -> Vec<(&'static str, u64)> {
        let layer = &self.layer;
        let count = |number: usize| u64::try_from(number).unwrap_or(u64::MAX);
        vec![
            ("members", count(layer.members.len())),
            ("failed", count(layer.members.count(MemberStatus::Failed))),
            ("left", count(layer.members.count(MemberStatus::Left))),
            ("health_score", self.swim.health_score().into()),
            ("member_time", layer.clock.time()),
            ("event_time", layer.event_clock.time()),
            ("query_time", layer.query_clock.time()),
            ("intent_queue", count(layer.intent_queue.len())),
            ("event_queue", count(layer.event_queue.len())),
            ("query_queue", count(layer.query_queue.len())),
            ("coordinate_resets", self.coordinate_resets()),
        ]
    }

    /// Returns the name and time of each Lamport clock.
    pub fn clocks(&self) -> [(&'static str, LamportTime); 3] {
        let layer = &self.layer;
        [
            ("member", layer.clock.time()),
            ("event", layer.event_clock.time()),
            ("query", layer.query_clock.time()),
        ]
    }

    /// Returns the name and length of each broadcast queue.
    pub fn queue_lengths(&self) -> [(&'static str, usize); 3] {
        let layer = &self.layer;
        [
            ("intent", layer.intent_queue.len()),
            ("event", layer.event_queue.len()),
            ("query", layer.query_queue.len()),
        ]
    }

    /// Returns how often this node's coordinate was reset.
    pub fn coordinate_resets(&self) -> u64 {
        self.layer.vivaldi.resets()
    }
}

fn encode_tags(tags: &Tags) -> Result<Arc<[u8]>, SerfError> {
    let meta = meta::encode(tags).map_err(|bytes| SerfError::TagsTooLarge { bytes })?;
    Ok(meta.into())
}
