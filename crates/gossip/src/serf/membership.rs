//! Handles joins, leaves and failures of members, and their intents.

use std::time::Duration;

use herald_types::MemberStatus;

use super::intents::Intent;
use super::layer::{Layer, Leave};
use super::members::{LeaveEffect, Record};
use super::message::{self, Message};
use super::state::State;
use super::{Change, LamportTime, Memory, Notice, SerfError, meta};
use crate::actions::{Actions, Request, Time};
use crate::swim::{Name, Node};
use crate::wire::is_name;

/// Minimum interval between log lines about peers' claims regarding this node.
const QUIET: Duration = Duration::from_secs(60);

/// Maximum number of former member names retained.
const FORMER_MAX: usize = 65_536;

impl Layer {
    /// Handles a node that SWIM reports as alive.
    pub(super) fn joined(&mut self, now: Time, node: &Node, actions: &mut Actions) {
        if node.name == self.name {
            return;
        }
        if self.members.get(&node.name).is_some() {
            self.members.describe(node);
            self.members.revive(&node.name);
        } else {
            if let Some(displaced) = self.members.create(node) {
                self.erased(&displaced, actions);
            }
            // An intent may have arrived before the node's alive message.
            match self.intents.take(&node.name, now) {
                Some((time, Intent::Join)) => {
                    self.members.join(&node.name, time);
                }
                Some((time, Intent::Leave)) => {
                    self.members.leave(&node.name, time, now);
                }
                None => {}
            }
        }
        self.challenged.extend(self.members.take_id(&node.name));
        self.tell(Change::Joined, &node.name, actions);
        self.remember(Memory::Alive(node.name.clone(), node.address), actions);
    }

    /// Handles a node that SWIM reports as dead or left. Only a preceding leave intent
    /// distinguishes the two.
    pub(super) fn died(&mut self, now: Time, node: &Node, actions: &mut Actions) {
        if node.name == self.name {
            return;
        }
        let change = match self.members.die(&node.name, now) {
            Some(MemberStatus::Left) => Change::Left,
            Some(_) => Change::Failed,
            None => return,
        };
        self.tell(change, &node.name, actions);
        self.remember(Memory::NotAlive(node.name.clone()), actions);
    }

    /// Handles a change of a node's tags or address.
    pub(super) fn updated(&mut self, node: &Node, actions: &mut Actions) {
        let before = self.members.get(&node.name).map(|record| record.address);
        if !self.members.describe(node) {
            return;
        }
        self.tell(Change::Updated, &node.name, actions);
        if before != Some(node.address) && node.name != self.name {
            self.remember(Memory::Alive(node.name.clone(), node.address), actions);
        }
    }

    /// Handles a leave intent. Returns whether to rebroadcast it.
    pub(super) fn leave_intent(
        &mut self,
        now: Time,
        leave: message::Leave<'_>,
        actions: &mut Actions,
    ) -> bool {
        if !self.clock.witness(leave.time) {
            return false;
        }
        let Some(record) = self.members.get(leave.node) else {
            let members = self.members.len();
            let kept = &mut self.intents;
            return kept.keep(leave.node, Intent::Leave, leave.time, now, members);
        };
        let own = record.name == self.name;
        // Refute a leave about this node with a newer join intent.
        if own && leave.time > record.status_time && self.leave == Leave::No {
            if self.quiet_until <= now {
                self.quiet_until = now + QUIET;
                tracing::info!("refuting a leave intent about this node");
            }
            self.declare_join();
            return false;
        }
        let effect = self.members.leave(leave.node, leave.time, now);
        self.left(leave.node, effect, actions);
        if leave.prune && !own && effect != LeaveEffect::Stale {
            self.prune(now, leave.node, actions);
        }
        effect != LeaveEffect::Stale
    }

    /// Handles a join intent. Returns whether to rebroadcast it.
    pub(super) fn join_intent(&mut self, now: Time, join: message::Join<'_>) -> bool {
        if !self.clock.witness(join.time) {
            return false;
        }
        if self.members.get(join.node).is_some() {
            return self.members.join(join.node, join.time);
        }
        let members = self.members.len();
        let kept = &mut self.intents;
        kept.keep(join.node, Intent::Join, join.time, now, members)
    }

    /// Merges the serf state of a push/pull. Nothing from it is rebroadcast.
    pub(super) fn merge(
        &mut self,
        now: Time,
        join: bool,
        state: &State<'_>,
        actions: &mut Actions,
    ) {
        // A peer's clock holds the time of its next message, which is one past the last time used.
        let joins = join && self.is_unsaid();
        for (clock, next) in [
            (&mut self.clock, state.time),
            (&mut self.event_clock, state.event_time),
            (&mut self.query_clock, state.query_time),
        ] {
            let time = next.saturating_sub(1);
            if joins {
                clock.join(time);
            } else {
                clock.witness(time);
            }
        }
        let times: std::collections::BTreeMap<_, _> = state.statuses.iter().copied().collect();
        let left: std::collections::BTreeSet<_> = state.left.iter().copied().collect();
        if let Some(time) = times.get(&*self.name).filter(|_| joins) {
            self.heard_of_own_leave(*time);
        }
        for name in &left {
            let time = times.get(name).copied().unwrap_or(0);
            self.merge_left(now, name, time, actions);
        }
        self.renew_join(state.time, times.get(&*self.name).copied());
        for (name, time) in times {
            if is_name(name) && self.members.get(name).is_none() {
                self.former.note(name, FORMER_MAX);
            }
            if !left.contains(name) && is_name(name) {
                let join = message::Join { time, node: name };
                self.join_intent(now, join);
            }
        }
        if join && self.ignore_old {
            self.events.ignore_before(state.event_time);
        }
        for (time, name, payload) in &state.events {
            let event = message::Event {
                time: *time,
                name,
                payload,
                coalesce: false,
            };
            self.user_event(event, actions);
        }
    }

    fn merge_left(&mut self, now: Time, name: &str, time: LamportTime, actions: &mut Actions) {
        if !is_name(name) || !self.clock.witness(time) {
            return;
        }
        let Some(record) = self.members.get(name) else {
            let members = self.members.len();
            self.intents.keep(name, Intent::Leave, time, now, members);
            return;
        };
        if record.name == self.name {
            if time.saturating_add(1) >= record.status_time && self.leave == Leave::No {
                self.heard_of_own_leave(time);
                self.declare_join();
            }
            return;
        }
        let effect = self.members.merge_leave(name, time, now);
        self.left(name, effect, actions);
    }

    /// Announces this node's join again if a peer may hold a later leave for its name. `clock` is
    /// the peer's clock, and `listed` is the status time that the peer has for this node.
    ///
    /// The first join may have been with another new node, or with this node itself, so it may
    /// predate a leave that the rest of the pool remembers.
    fn renew_join(&mut self, clock: LamportTime, listed: Option<LamportTime>) {
        // A peer does not list a member that it holds as leaving, so only its clock bounds that leave.
        let latest = listed.unwrap_or(clock.saturating_sub(1));
        let own = self.members.get(&self.name);
        let outdated = own.is_some_and(|own| own.status_time < latest);
        if outdated && self.declared && self.leave == Leave::No {
            self.heard_of_own_leave(latest);
            self.declare_join();
        }
    }

    /// Advances the clock past a leave of this node that peers know about. A peer that learned of
    /// it by push/pull adds one to its time. A join at that time would lose, and this node would
    /// stay `leaving` there forever.
    fn heard_of_own_leave(&mut self, time: LamportTime) {
        self.clock.witness(time.saturating_add(1));
    }

    /// Broadcasts a join intent for this node, to announce it or to refute a leave.
    pub(super) fn declare_join(&mut self) {
        self.declared = true;
        let time = self.clock.take();
        let name = self.name.clone();
        self.members.join(&name, time);
        let join = message::Join { time, node: &name };
        self.spread(Some(name.clone()), &Message::Join(join));
    }

    /// Broadcasts a leave intent for this node.
    pub(super) fn declare_leave(&mut self, now: Time) {
        let time = self.clock.take();
        let name = self.name.clone();
        self.members.leave(&name, time, now);
        let leave = message::Leave {
            time,
            node: &name,
            prune: false,
        };
        self.spread(Some(name.clone()), &Message::Leave(leave));
    }

    /// Whether this node has yet to broadcast its first join intent, and is not leaving.
    pub(super) fn is_unsaid(&self) -> bool {
        !self.declared && !self.is_leaving()
    }

    /// Applies and broadcasts a leave intent on behalf of another member.
    pub(super) fn force_leave(
        &mut self,
        now: Time,
        node: &str,
        prune: bool,
        actions: &mut Actions,
    ) -> Result<(), SerfError> {
        self.ensure_staying()?;
        if self.members.get(node).is_none() {
            return Err(SerfError::Unknown(node.to_owned()));
        }
        let time = self.clock.take();
        let leave = message::Leave { time, node, prune };
        if self.leave_intent(now, leave, actions) {
            self.spread(None, &Message::Leave(leave));
        }
        Ok(())
    }

    /// Removes members that have been failed or left for longer than their timeout.
    pub(super) fn reap(&mut self, now: Time, actions: &mut Actions) {
        self.intents.expire(now);
        let limit = self.config.reconnect_timeout;
        let tombstone = self.config.tombstone_timeout;
        let due: Vec<Name> = (self.members.iter())
            .filter(|record| {
                let gone = now.saturating_sub(record.gone);
                match record.status {
                    MemberStatus::Failed => {
                        gone.saturating_add(record.failed_before)
                            > meta::reconnect_timeout(&record.tags)
                                .map_or(limit, |own| own.min(limit))
                    }
                    MemberStatus::Left => gone > tombstone && record.name != self.name,
                    _ => false,
                }
            })
            .map(|record| record.name.clone())
            .collect();
        for name in due {
            self.erase(&name, actions);
        }
    }

    /// Tries to reconnect to a random failed member, with a probability of failed over alive
    /// members. The pool's total rate of attempts thus does not grow with its size.
    pub(super) fn reconnect(&mut self, actions: &mut Actions) {
        use rand::RngExt;

        let failed = self.members.count(MemberStatus::Failed);
        let gone = failed + self.members.count(MemberStatus::Left);
        if failed == 0 || self.is_leaving() {
            return;
        }
        let alive = self.members.len().saturating_sub(gone).max(1);
        if self.random.random_range(0..alive) >= failed {
            return;
        }
        for (_, to) in self.draw(1, |record| record.status == MemberStatus::Failed) {
            actions.requests.push(Request::Exchange { to, join: true });
        }
    }

    /// Removes a member from serf and from SWIM.
    pub(super) fn erase(&mut self, name: &str, actions: &mut Actions) {
        if let Some(record) = self.members.remove(name) {
            self.erased(&record, actions);
        }
    }

    fn erased(&mut self, record: &Record, actions: &mut Actions) {
        let name = &record.name;
        self.former.note(name, FORMER_MAX);
        self.locator.forget(name);
        self.forgotten.push(name.clone());
        self.remember(Memory::NotAlive(name.clone()), actions);
        let notice = Notice::Member(Change::Reaped, record.member());
        actions.notices.push(notice);
    }

    fn prune(&mut self, now: Time, name: &str, actions: &mut Actions) {
        let Some(record) = self.members.get(name) else {
            return;
        };
        if record.status == MemberStatus::Leaving {
            let wait = self.config.broadcast_timeout + self.config.leave_propagate_delay;
            let name = record.name.clone();
            self.members.prune_at(now + wait, &name);
        } else {
            self.erase(name, actions);
        }
    }

    fn left(&mut self, name: &str, effect: LeaveEffect, actions: &mut Actions) {
        if effect == LeaveEffect::Left {
            self.tell(Change::Left, name, actions);
        }
    }

    pub(super) fn tell(&mut self, change: Change, name: &str, actions: &mut Actions) {
        if let Some(record) = self.members.get(name) {
            let notice = Notice::Member(change, record.member());
            actions.notices.push(notice);
        }
    }

    /// Broadcasts an intent, if there is another live member.
    fn spread(&mut self, key: Option<Name>, intent: &Message<'_>) {
        let gone = |status| matches!(status, MemberStatus::Failed | MemberStatus::Left);
        let mut others =
            (self.members.iter()).filter(|record| record.name != self.name && !gone(record.status));
        if others.next().is_some() {
            let packet = intent.to_packet();
            self.intent_queue.push(key, packet.into());
        }
    }
}
