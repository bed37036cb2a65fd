//! Handles joins, leaves and failures of members, and intents: serf's messages that a node is
//! joining or leaving. Each member's *status time* is the Lamport time of the latest intent about
//! it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use herald_types::MemberStatus;

use super::intents::Intent;
use super::layer::SerfLayer;
use super::members::{LeaveEffect, MemberRecord};
use super::message::{self, Message};
use super::state::{PushPullState, TimedEvent};
use super::{LamportTime, MemberChange, Notice, SerfError, SnapshotRecord, meta};
use crate::actions::{Actions, StreamRequest, Time};
use crate::swim::{Name, Node};
use crate::wire::is_valid_name;

/// Minimum interval between log lines about refuting a leave intent about this node.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of former member names retained.
const MAX_FORMER_MEMBERS: usize = 65_536;

impl SerfLayer {
    /// Handles a node that SWIM reports as alive.
    pub(super) fn on_joined(&mut self, now: Time, node: &Node, actions: &mut Actions) {
        if node.name == self.name {
            return;
        }

        if self.members.get(&node.name).is_some() {
            self.members.update(node);
            self.members.revive(&node.name);
        } else {
            if let Some(evicted) = self.members.insert(node) {
                self.on_erased(&evicted, actions);
            }
            self.apply_buffered_intent(now, &node.name);
        }

        // A live member with the same ID may be the joined node under its former name, so have SWIM
        // check whether that member still responds.
        if let Some(previous_holder) = self.members.register_id(&node.name) {
            self.to_challenge.push(previous_holder);
        }

        self.notify(MemberChange::Joined, &node.name, actions);
        let record = SnapshotRecord::Alive(node.name.clone(), node.address);
        self.persist(record, actions);
    }

    /// Applies any intent about a new member that arrived before its alive message.
    fn apply_buffered_intent(&mut self, now: Time, name: &str) {
        let Some(buffered) = self.intents.take(name, now) else {
            return;
        };
        match buffered.intent {
            Intent::Join => {
                self.members.join(name, buffered.time);
            }
            Intent::Leave => {
                self.members.leave(name, buffered.time, now);
            }
        }
    }

    /// Handles a node that SWIM reports as dead or left. The member counts as left if a leave
    /// intent came first, and as failed otherwise.
    pub(super) fn on_died(&mut self, now: Time, node: &Node, actions: &mut Actions) {
        if node.name == self.name {
            return;
        }
        let change = match self.members.mark_dead(&node.name, now) {
            Some(MemberStatus::Left) => MemberChange::Left,
            Some(_) => MemberChange::Failed,
            None => return,
        };
        self.notify(change, &node.name, actions);
        self.persist(SnapshotRecord::NotAlive(node.name.clone()), actions);
    }

    /// Handles a change of a node's tags or address.
    pub(super) fn on_updated(&mut self, node: &Node, actions: &mut Actions) {
        let old_address = self.members.get(&node.name).map(|record| record.address);
        let has_changed = self.members.update(node);
        if !has_changed {
            return;
        }

        self.notify(MemberChange::Updated, &node.name, actions);
        // The snapshot file records only addresses, and only those of peers.
        if old_address != Some(node.address) && node.name != self.name {
            let record = SnapshotRecord::Alive(node.name.clone(), node.address);
            self.persist(record, actions);
        }
    }

    /// Handles a leave intent. Returns whether to rebroadcast it.
    pub(super) fn on_leave_intent(
        &mut self,
        now: Time,
        leave: message::Leave<'_>,
        actions: &mut Actions,
    ) -> bool {
        if !self.clock.witness(leave.time) {
            return false;
        }

        let Some(record) = self.members.get(leave.node) else {
            // The node may have failed before this node joined. Record the node as a former member,
            // so that the leader removes it from the catalog.
            if is_valid_name(leave.node) {
                self.former.insert(leave.node, MAX_FORMER_MEMBERS);
            }
            // Alternatively, the node's alive message may still be on its way, so buffer the
            // intent.
            let pool_size = self.members.len();
            return self.intents.insert(leave.node, Intent::Leave, leave.time, now, pool_size);
        };

        let is_self = record.name == self.name;
        // If the intent is about this node, which is not leaving, refute it with a newer join
        // intent.
        if is_self && leave.time > record.status_time && !self.is_leaving() {
            if self.quiet_until <= now {
                self.quiet_until = now + LOG_INTERVAL;
                tracing::info!("refuting a leave intent about this node");
            }
            self.broadcast_join();
            return false;
        }

        let effect = self.members.leave(leave.node, leave.time, now);
        if effect == LeaveEffect::Stale {
            return false;
        }
        self.notify_if_left(leave.node, effect, actions);
        // This node never removes itself from its own member list.
        if leave.prune && !is_self {
            self.prune(now, leave.node, actions);
        }
        true
    }

    /// Handles a join intent. Returns whether to rebroadcast it.
    pub(super) fn on_join_intent(&mut self, now: Time, join: message::Join<'_>) -> bool {
        if !self.clock.witness(join.time) {
            return false;
        }
        if self.members.get(join.node).is_some() {
            return self.members.join(join.node, join.time);
        }

        // The node's alive message may still be on its way, so buffer the intent.
        let pool_size = self.members.len();
        self.intents.insert(join.node, Intent::Join, join.time, now, pool_size)
    }

    /// Merges the serf state of a push/pull. The intents and events in that state are not
    /// rebroadcast.
    pub(super) fn merge(
        &mut self,
        now: Time,
        join: bool,
        state: &PushPullState<'_>,
        actions: &mut Actions,
    ) {
        let is_first_join = join && self.needs_join_intent();
        // The peer's clocks hold the time of its next message, so subtract one to get the last time
        // used.
        for (clock, next_time) in [
            (&mut self.clock, state.time),
            (&mut self.event_clock, state.event_time),
            (&mut self.query_clock, state.query_time),
        ] {
            let time = next_time.saturating_sub(1);
            if is_first_join {
                clock.join(time);
            } else {
                clock.witness(time);
            }
        }

        let status_times: BTreeMap<_, _> = state.statuses.iter().copied().collect();
        let own_status_time = status_times.get(&*self.name).copied();
        // The peer's entry for this node may record the leave of an earlier run. The first join
        // intent, which follows this merge, must be newer than that leave.
        if is_first_join && let Some(time) = own_status_time {
            self.witness_own_leave(time);
        }

        let left_names: BTreeSet<_> = state.left.iter().copied().collect();
        for name in &left_names {
            let time = status_times.get(name).copied().unwrap_or(0);
            self.merge_left(now, name, time, actions);
        }
        self.renew_join(state.time, own_status_time);

        for (name, time) in status_times {
            if !is_valid_name(name) {
                continue;
            }
            // The peer may list members that this node never saw or has already reaped.
            if self.members.get(name).is_none() {
                self.former.insert(name, MAX_FORMER_MEMBERS);
            }
            if !left_names.contains(name) {
                self.on_join_intent(now, message::Join { time, node: name });
            }
        }

        // With `ignore_old`, events from before the join are not delivered. Set that cutoff first,
        // so that it applies to the events below.
        if join && self.ignore_old {
            self.events.ignore_before(state.event_time);
        }
        for &TimedEvent { time, name, payload } in &state.events {
            let event = message::Event { time, name, payload, coalesce: false };
            self.on_user_event(event, actions);
        }
    }

    /// Applies a push/pull's report that the member `name` left at `time`. A report about this node
    /// is refuted.
    fn merge_left(&mut self, now: Time, name: &str, time: LamportTime, actions: &mut Actions) {
        if !is_valid_name(name) || !self.clock.witness(time) {
            return;
        }
        let Some(record) = self.members.get(name) else {
            let pool_size = self.members.len();
            self.intents.insert(name, Intent::Leave, time, now, pool_size);
            return;
        };

        if record.name == self.name {
            // Refute the leave unless this node's last join intent is newer than `time + 1`. Peers
            // that learn of a leave by push/pull may add one to its time.
            if time.saturating_add(1) >= record.status_time && !self.is_leaving() {
                self.witness_own_leave(time);
                self.broadcast_join();
            }
            return;
        }

        let effect = self.members.merge_leave(name, time, now);
        self.notify_if_left(name, effect, actions);
    }

    /// Broadcasts a new join intent if a peer may remember a leave of this node that is newer than
    /// this node's last join intent. `listed_time` is the status time that the peer has for this
    /// node, or `None` if the peer does not list this node.
    ///
    /// A peer can remember such a leave if this node first joined another new node or itself, and
    /// so did not learn the pool's time. This node's first join intent can then be older than a
    /// leave that the rest of the pool remembers.
    fn renew_join(&mut self, peer_clock: LamportTime, listed_time: Option<LamportTime>) {
        // A peer does not list a member that it considers to be leaving. The peer's clock is then
        // the only upper bound on the time of that leave, and a join at the same time loses.
        let latest_leave = listed_time.unwrap_or(peer_clock.saturating_sub(1));
        let own = self.members.get(&self.name);
        let is_join_outdated =
            own.is_some_and(|own| own.status_time < listed_time.unwrap_or(peer_clock));
        if is_join_outdated && self.join_announced && !self.is_leaving() {
            self.witness_own_leave(latest_leave);
            self.broadcast_join();
        }
    }

    /// Advances the clock past `time + 1`, where `time` is when peers know this node to have left.
    /// A peer that learned of the leave by push/pull may have recorded it at `time + 1`. That peer
    /// would ignore a join intent at `time + 1`, and would list this node as `leaving` forever.
    fn witness_own_leave(&mut self, time: LamportTime) {
        self.clock.witness(time.saturating_add(1));
    }

    /// Broadcasts a join intent for this node, to announce it or to refute a leave.
    pub(super) fn broadcast_join(&mut self) {
        self.join_announced = true;
        let time = self.clock.increment();
        let name = self.name.clone();
        self.members.join(&name, time);
        let join = message::Join { time, node: &name };
        self.broadcast_intent(Some(name.clone()), &Message::Join(join));
    }

    /// Broadcasts a leave intent for this node.
    pub(super) fn broadcast_leave(&mut self, now: Time) {
        let time = self.clock.increment();
        let name = self.name.clone();
        self.members.leave(&name, time, now);
        let leave = message::Leave { time, node: &name, prune: false };
        self.broadcast_intent(Some(name.clone()), &Message::Leave(leave));
    }

    /// Whether this node has yet to broadcast its first join intent, and is not leaving.
    pub(super) fn needs_join_intent(&self) -> bool {
        !self.join_announced && !self.is_leaving()
    }

    /// Applies and broadcasts a leave intent on behalf of the member `node`. That member may be
    /// missing from the local list, because a node does not learn of members that failed before it
    /// joined.
    pub(super) fn force_leave(
        &mut self,
        now: Time,
        node: &str,
        prune: bool,
        actions: &mut Actions,
    ) -> Result<(), SerfError> {
        self.ensure_not_leaving()?;
        let time = self.clock.increment();
        let leave = message::Leave { time, node, prune };
        // Apply the intent locally as if it had been received. If the intent is about this node,
        // that refutes it.
        let should_broadcast = self.on_leave_intent(now, leave, actions);
        if should_broadcast {
            self.broadcast_intent(None, &Message::Leave(leave));
        }
        Ok(())
    }

    /// Removes (*reaps*) the members that failed or left longer ago than the timeout for their
    /// status, and the buffered intents that have expired.
    pub(super) fn reap(&mut self, now: Time, actions: &mut Actions) {
        self.intents.expire(now);

        let expired: Vec<Name> = self
            .members
            .iter()
            .filter(|record| self.is_expired(record, now))
            .map(|record| record.name.clone())
            .collect();
        for name in expired {
            self.erase(&name, actions);
        }
    }

    /// Whether a member failed or left longer ago than the timeout for its status.
    fn is_expired(&self, record: &MemberRecord, now: Time) -> bool {
        let gone_for = now.saturating_sub(record.gone_at);
        match record.status {
            MemberStatus::Failed => {
                // A node can request a reconnect timeout for itself with the `rc_tm` tag. The tag
                // can shorten the configured timeout, but not extend it.
                let timeout = match meta::reconnect_timeout(&record.tags) {
                    Some(requested) => requested.min(self.config.reconnect_timeout),
                    None => self.config.reconnect_timeout,
                };
                gone_for.saturating_add(record.failed_before) > timeout
            }
            MemberStatus::Left => {
                gone_for > self.config.tombstone_timeout && record.name != self.name
            }
            MemberStatus::None | MemberStatus::Alive | MemberStatus::Leaving => false,
        }
    }

    /// Tries to reconnect to a random failed member. The probability of an attempt is the number of
    /// failed members divided by the number of alive ones, so that the pool's total rate of
    /// attempts does not grow with its size.
    pub(super) fn reconnect(&mut self, actions: &mut Actions) {
        use rand::RngExt;

        let failed = self.members.count(MemberStatus::Failed);
        if failed == 0 || self.is_leaving() {
            return;
        }

        let gone = failed + self.members.count(MemberStatus::Left);
        let alive = self.members.len().saturating_sub(gone).max(1);
        // Continue with a probability of `failed / alive`.
        if self.random.random_range(0..alive) >= failed {
            return;
        }

        // A push/pull shows the member that it is considered dead, so that it can refute that.
        for to in self.sample_addresses(1, |record| record.status == MemberStatus::Failed) {
            let request = StreamRequest::PushPull { to, join: true };
            actions.requests.push(request);
        }
    }

    /// Removes a member from serf and from SWIM.
    pub(super) fn erase(&mut self, name: &str, actions: &mut Actions) {
        if let Some(record) = self.members.remove(name) {
            self.on_erased(&record, actions);
        }
    }

    /// Cleans up after a member was removed from the member table, and reports it as reaped.
    fn on_erased(&mut self, record: &MemberRecord, actions: &mut Actions) {
        let name = &record.name;
        self.former.insert(name, MAX_FORMER_MEMBERS);
        self.vivaldi.forget(name);
        // SWIM must forget the member too, or SWIM would not report a join if the member returned.
        self.to_forget.push(name.clone());
        self.persist(SnapshotRecord::NotAlive(name.clone()), actions);
        let notice = Notice::Member(MemberChange::Reaped, record.to_member());
        actions.notices.push(notice);
    }

    /// Removes a member after a forced leave with `prune`, immediately or once it has had time to
    /// leave.
    fn prune(&mut self, now: Time, name: &str, actions: &mut Actions) {
        let Some(record) = self.members.get(name) else {
            return;
        };
        // The member may still be running. Give it time to finish leaving, or to refute the leave.
        if record.status == MemberStatus::Leaving {
            let wait = self.config.broadcast_timeout + self.config.leave_propagate_delay;
            let name = record.name.clone();
            self.members.prune_at(now + wait, &name);
        } else {
            self.erase(name, actions);
        }
    }

    fn notify_if_left(&mut self, name: &str, effect: LeaveEffect, actions: &mut Actions) {
        if effect == LeaveEffect::Left {
            self.notify(MemberChange::Left, name, actions);
        }
    }

    /// Emits a notice of `change` with the current state of the member `name`.
    pub(super) fn notify(&mut self, change: MemberChange, name: &str, actions: &mut Actions) {
        if let Some(record) = self.members.get(name) {
            let notice = Notice::Member(change, record.to_member());
            actions.notices.push(notice);
        }
    }

    /// Broadcasts an intent, if there is another live member. It replaces a queued intent with the
    /// same `key`.
    fn broadcast_intent(&mut self, key: Option<Name>, intent: &Message<'_>) {
        // Without a live peer, the intent would stay queued and delay a leave until the broadcast
        // timeout.
        if self.has_live_peers() {
            let packet = intent.to_packet();
            self.intent_queue.push(key, packet.into());
        }
    }
}
