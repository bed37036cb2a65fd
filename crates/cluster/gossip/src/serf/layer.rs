//! The state and timers of the serf layer.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use herald_runtime::log::OncePerMinute;
use herald_types::MemberStatus;

use super::clock::{ClockTimes, LamportClock};
use super::event::RecentEvents;
use super::former_members::FormerMembers;
use super::intents::IntentBuffer;
use super::members::{MemberRecord, Members};
use super::query::{InboundQueries, OutboundQueries, RecentQueries};
use super::{
    LamportTime, MemberChange, Notice, SavedState, SerfConfig, SerfError, SnapshotRecord, meta,
    state,
};
use crate::actions::{Actions, Time};
use crate::admission::{Admission, AdmissionError, Candidate, Violation};
use crate::coordinate::{self, Vivaldi};
use crate::swim::{self, BroadcastQueue, Delegate, Event, Name, Node, PacketBudget, SwimState};

/// Size of the header of a compound packet: type and count.
const COMPOUND_HEADER_BYTES: usize = 2;

/// The progress of this node's leave. A leave takes two broadcasts: first serf's leave intent, then
/// the SWIM *departure*, in which the node declares itself gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LeaveState {
    /// The node is not leaving.
    NotLeaving,
    /// The leave intent is being broadcast, until this deadline at the latest.
    BroadcastingIntent(Time),
    /// The SWIM departure is being broadcast, until this deadline at the latest.
    Departing(Time),
    /// Waiting until this time for both messages to propagate.
    Propagating(Time),
    /// The node has left.
    Done,
}

/// All serf state, which sits on top of [`swim::Swim`].
pub(super) struct SerfLayer {
    pub(super) config: SerfConfig,
    /// The name of this node.
    pub(super) name: Name,
    pub(super) gossip_interval: Duration,
    /// Size in bytes of the largest broadcast that fits in a packet.
    pub(super) max_broadcast_bytes: usize,
    admission: Arc<dyn Admission>,
    pub(super) random: StdRng,
    pub(super) members: Members,
    /// Received intents about nodes that are not members yet.
    pub(super) intents: IntentBuffer,
    /// The names of nodes that used to be members.
    pub(super) former: FormerMembers,
    /// The member clock, which orders join and leave intents.
    pub(super) clock: LamportClock,
    pub(super) event_clock: LamportClock,
    pub(super) query_clock: LamportClock,
    pub(super) events: RecentEvents,
    pub(super) recent_queries: RecentQueries,
    pub(super) inbound_queries: InboundQueries,
    pub(super) outbound_queries: OutboundQueries,
    /// Join and leave intents to broadcast. This node's own intent is keyed by its name, so that a
    /// newer intent replaces an older one.
    pub(super) intent_queue: BroadcastQueue,
    pub(super) event_queue: BroadcastQueue,
    pub(super) query_queue: BroadcastQueue,
    /// The network coordinates of this node and its peers.
    pub(super) vivaldi: Vivaldi,
    /// Rate-limits conflict notices per name.
    conflicts: OncePerMinute,
    /// Whether the join that is being merged skips the user events from before the join.
    pub(super) ignore_old: bool,
    pub(super) leave: LeaveState,
    /// Whether this node has broadcast a join intent since it started.
    pub(super) join_announced: bool,
    /// Members that serf has removed, and that have yet to be removed from SWIM's node table.
    pub(super) to_forget: Vec<Name>,
    /// Members whose node ID another member now uses. SWIM has yet to ping each of them (a
    /// *challenge*), to check whether it is alive.
    pub(super) to_challenge: Vec<Name>,
    /// The Lamport time of the newest event seen.
    pub(super) newest_event: LamportTime,
    /// The Lamport time of the newest query seen.
    pub(super) newest_query: LamportTime,
    /// The clock times that were last sent to the snapshot file.
    persisted_clocks: ClockTimes,
    /// Until this time, this node logs nothing when it refutes a leave intent about itself.
    pub(super) quiet_until: Time,
    /// When to next remove the members that failed or left too long ago.
    pub(super) reap_due: Time,
    /// When to next try to reconnect to a failed member.
    pub(super) reconnect_due: Time,
}

impl SerfLayer {
    pub(super) fn new(
        config: SerfConfig,
        swim: &swim::SwimConfig,
        own: &Node,
        admission: Arc<dyn Admission>,
        saved_state: &SavedState,
        seed: u64,
        now: Time,
    ) -> Self {
        let resume = |time| {
            let mut clock = LamportClock::new();
            clock.resume(time);
            clock
        };
        // Do not redeliver events or queries that were seen before the restart. A saved time of 0
        // means that there were none.
        let first_unseen = |time: LamportTime| if time == 0 { 0 } else { time.saturating_add(1) };

        let framing_bytes = COMPOUND_HEADER_BYTES + swim::PART_HEADER_BYTES;
        let mut random = StdRng::seed_from_u64(seed);
        let mut former = FormerMembers::default();
        for name in saved_state.alive.keys() {
            former.insert(name, swim.max_nodes);
        }

        // The join intent may be lost. With this status time, the push/pull of the join shows by
        // itself that an earlier leave of this node is over.
        let mut members = Members::new(own, swim.max_nodes);
        members.join(&own.name, saved_state.clock);

        Self {
            name: own.name.clone(),
            gossip_interval: swim.gossip_interval,
            max_broadcast_bytes: swim.max_packet_bytes.saturating_sub(framing_bytes),
            admission,
            members,
            intents: IntentBuffer::default(),
            former,
            clock: resume(saved_state.clock),
            event_clock: resume(saved_state.event_clock),
            query_clock: resume(saved_state.query_clock),
            events: RecentEvents::new(first_unseen(saved_state.event_clock)),
            recent_queries: RecentQueries::new(first_unseen(saved_state.query_clock)),
            inbound_queries: InboundQueries::default(),
            outbound_queries: OutboundQueries::default(),
            intent_queue: BroadcastQueue::new(),
            event_queue: BroadcastQueue::new(),
            query_queue: BroadcastQueue::new(),
            vivaldi: Vivaldi::new(random.random()),
            conflicts: OncePerMinute::default(),
            ignore_old: false,
            leave: LeaveState::NotLeaving,
            join_announced: false,
            to_forget: Vec::new(),
            to_challenge: Vec::new(),
            newest_event: saved_state.event_clock,
            newest_query: saved_state.query_clock,
            persisted_clocks: ClockTimes {
                member: saved_state.clock,
                event: saved_state.event_clock,
                query: saved_state.query_clock,
            },
            quiet_until: now,
            reap_due: now + config.reap_interval,
            reconnect_due: now + config.reconnect_interval,
            random,
            config,
        }
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.leave != LeaveState::NotLeaving
    }

    /// Whether any other member is alive or leaving.
    pub(super) fn has_live_peers(&self) -> bool {
        self.members.iter().any(|record| {
            record.name != self.name
                && matches!(record.status, MemberStatus::Alive | MemberStatus::Leaving)
        })
    }

    /// Fails once this node has started to leave.
    pub(super) fn ensure_not_leaving(&self) -> Result<(), SerfError> {
        if self.is_leaving() {
            return Err(SerfError::Leaving);
        }
        Ok(())
    }

    /// Returns when [`SerfLayer::tick`] next has work to do.
    pub(super) fn deadline(&self) -> Time {
        let leave = match self.leave {
            LeaveState::BroadcastingIntent(until)
            | LeaveState::Departing(until)
            | LeaveState::Propagating(until) => Some(until),
            LeaveState::NotLeaving | LeaveState::Done => None,
        };
        let periodic = self.reap_due.min(self.reconnect_due);
        let optional = [leave, self.outbound_queries.deadline(), self.members.next_prune()];
        optional.into_iter().flatten().fold(periodic, Time::min)
    }

    /// Runs the timers that are due.
    pub(super) fn tick(&mut self, now: Time, actions: &mut Actions) {
        while let Some(query) = self.outbound_queries.pop_expired(now) {
            actions.notices.push(Notice::QueryFinished(query));
        }
        while let Some(name) = self.members.pop_due_prune(now) {
            self.erase(&name, actions);
        }

        if self.reap_due <= now {
            self.reap_due = now + self.config.reap_interval;
            self.reap(now, actions);
        }
        if self.reconnect_due <= now {
            self.reconnect_due = now + self.config.reconnect_interval;
            self.reconnect(actions);
        }
    }

    /// Trims the broadcast queues and emits snapshot records for the clocks that advanced.
    pub(super) fn finish_input(&mut self, actions: &mut Actions) {
        // As in serf, the queues grow with the pool: a mass join or leave needs an intent per
        // member.
        let depth = (self.members.len() * 2).max(self.config.min_queue_depth);
        self.intent_queue.prune(depth);
        self.event_queue.prune(depth);
        self.query_queue.prune(depth);

        // The member clock holds the next time to use, while the snapshot stores the last one used.
        let member_time = self.clock.time().saturating_sub(1);
        if member_time > self.persisted_clocks.member {
            self.persisted_clocks.member = member_time;
            self.persist(SnapshotRecord::Clock(member_time), actions);
        }
        if self.newest_event > self.persisted_clocks.event {
            self.persisted_clocks.event = self.newest_event;
            self.persist(SnapshotRecord::EventClock(self.newest_event), actions);
        }
        if self.newest_query > self.persisted_clocks.query {
            self.persisted_clocks.query = self.newest_query;
            self.persist(SnapshotRecord::QueryClock(self.newest_query), actions);
        }
    }

    /// Emits a snapshot record, unless this node is leaving.
    pub(super) fn persist(&self, record: SnapshotRecord, actions: &mut Actions) {
        if !self.is_leaving() {
            actions.notices.push(Notice::Persist(record));
        }
    }

    /// Returns the addresses of up to `count` random members that satisfy the predicate.
    pub(super) fn sample_addresses(
        &mut self,
        count: usize,
        predicate: impl Fn(&MemberRecord) -> bool,
    ) -> Vec<SocketAddr> {
        let mut candidates: Vec<_> = self
            .members
            .iter()
            .filter(|record| predicate(record))
            .map(|record| record.address)
            .collect();

        let mut sampled = Vec::new();
        while sampled.len() < count && !candidates.is_empty() {
            let index = self.random.random_range(0..candidates.len());
            sampled.push(candidates.swap_remove(index));
        }
        sampled
    }

    /// Starts this node's graceful leave.
    pub(super) fn start_leave(
        &mut self,
        now: Time,
        actions: &mut Actions,
    ) -> Result<(), SerfError> {
        self.ensure_not_leaving()?;
        // Persist before changing `self.leave`, because `persist` emits no records once the node is
        // leaving. The intent gets the clock's current time, to which some peers add one, and the
        // next run must be later than both.
        self.persist(SnapshotRecord::Clock(self.clock.time().saturating_add(2)), actions);
        self.persist(SnapshotRecord::Leave, actions);
        self.leave = LeaveState::BroadcastingIntent(now + self.config.broadcast_timeout);
        self.broadcast_leave(now);
        Ok(())
    }

    /// Leaves without a broadcast. This is for a node whose name another node holds: a broadcast
    /// would make peers conclude that the other node is leaving.
    pub(super) fn leave_silently(&mut self, actions: &mut Actions) -> Result<(), SerfError> {
        self.ensure_not_leaving()?;
        self.persist(SnapshotRecord::Leave, actions);
        self.leave = LeaveState::Done;
        actions.notices.push(Notice::LeftPool);
        Ok(())
    }

    /// Whether the leave intent has reached its retransmit limit or timed out, so that the SWIM
    /// departure can be broadcast next.
    pub(super) fn is_intent_broadcast_done(&self, now: Time) -> bool {
        let LeaveState::BroadcastingIntent(until) = self.leave else {
            return false;
        };
        until <= now || !self.intent_queue.contains(&self.name)
    }

    /// Enters the departure phase.
    pub(super) fn start_departure(&mut self, now: Time) {
        self.leave = LeaveState::Departing(now + self.config.broadcast_timeout);
    }

    /// Runs the remaining steps of the leave that are due.
    pub(super) fn advance_departure(&mut self, now: Time, actions: &mut Actions) {
        // The departure may never be sent as many times as its retransmit limit, so continue once
        // it has timed out.
        if matches!(self.leave, LeaveState::Departing(until) if until <= now) {
            self.on_departure_sent(now);
        }

        if matches!(self.leave, LeaveState::Propagating(until) if until <= now) {
            self.leave = LeaveState::Done;
            let own_name = self.name.clone();
            // `on_died`, which records that other members have left, ignores this node. So record
            // this node's leave here.
            if self.members.mark_dead(&own_name, now).is_some() {
                self.notify(MemberChange::Left, &own_name, actions);
            }
            actions.notices.push(Notice::LeftPool);
        }
    }

    /// Starts the wait for propagation, after the departure has been broadcast or has timed out.
    fn on_departure_sent(&mut self, now: Time) {
        if matches!(self.leave, LeaveState::Departing(_)) {
            // The delay lets peers gossip the leave further. A node without peers need not wait.
            let until =
                if self.has_live_peers() { now + self.config.leave_propagate_delay } else { now };
            self.leave = LeaveState::Propagating(until);
        }
    }
}

impl Delegate for SerfLayer {
    fn check_node(&mut self, node: &Node, state: SwimState) -> Result<(), AdmissionError> {
        // Always admit messages about this node, so that they reach SWIM, which refutes false ones.
        if node.name == self.name {
            return Ok(());
        }

        let decoded;
        // Most alive messages repeat known tags, which need not be decoded again.
        let tags = if let Some(known) = self.members.known_tags(node) {
            known
        } else {
            decoded = meta::decode(&node.meta).map_err(|error| {
                AdmissionError::member(&node.name, Violation::InvalidTags(error))
            })?;
            &decoded
        };

        self.admission.check_node(&Candidate {
            name: &node.name,
            address: node.address,
            tags,
            state,
        })
    }

    fn check_merge(&mut self, nodes: &[(Node, SwimState)]) -> Result<(), AdmissionError> {
        // A node with malformed tags does not fail the merge. `check_node` rejects that node later.
        let tags: Vec<_> =
            nodes.iter().map(|(node, _)| meta::decode(&node.meta).unwrap_or_default()).collect();
        let candidates: Vec<_> = nodes
            .iter()
            .zip(&tags)
            .map(|((node, state), tags)| Candidate {
                name: &node.name,
                address: node.address,
                tags,
                state: *state,
            })
            .collect();
        self.admission.check_merge(&candidates)
    }

    fn on_event(&mut self, now: Time, event: Event<'_>, actions: &mut Actions) {
        match event {
            Event::Joined(node) => self.on_joined(now, node, actions),
            Event::Left(node) => self.on_died(now, node, actions),
            Event::Updated(node) => self.on_updated(node, actions),
            Event::Reachability(result) => {
                actions.notices.push(Notice::Reachability(result.clone()));
            }
            Event::Conflict { known, other } => {
                if self.conflicts.should_log(now, &known.name) {
                    actions.notices.push(Notice::Conflict {
                        node: known.name.clone(),
                        known: known.address,
                        other,
                    });
                }
            }
            Event::RoundTrip { node, time, payload } => self.on_round_trip(node, time, payload),
            Event::User { from, bytes } => self.on_message(now, from, bytes, actions),
            Event::Rejected { node, address, reason } => actions.notices.push(Notice::Rejected {
                node: node.to_owned(),
                address,
                reason: reason.to_string(),
            }),
            Event::LeaveBroadcastDone => self.on_departure_sent(now),
        }
    }

    fn write_ack_payload(&mut self, out: &mut Vec<u8>) {
        coordinate::write_payload(&self.vivaldi.own(), out);
    }

    fn piggyback(&mut self, budget: &mut PacketBudget<'_>, retransmit_limit: u32) {
        // This is serf's order of priority: intents get the space first, then queries, then events.
        for queue in [&mut self.intent_queue, &mut self.query_queue, &mut self.event_queue] {
            queue.fill(budget, retransmit_limit, |_| ());
        }
    }

    fn write_state(&mut self, _join: bool, out: &mut Vec<u8>) {
        let times = ClockTimes {
            member: self.clock.time(),
            event: self.event_clock.time(),
            query: self.query_clock.time(),
        };
        state::write(times, &self.members, &self.events, out);
    }

    fn merge_state(&mut self, now: Time, join: bool, bytes: &[u8], actions: &mut Actions) {
        match state::PushPullState::decode(bytes) {
            Ok(state) => self.merge(now, join, &state, actions),
            Err(error) => tracing::trace!("ignoring malformed push/pull state: {error}"),
        }
    }
}

impl SerfLayer {
    /// Updates this node's coordinate from the round-trip `time` of a ping and the ack's `payload`.
    fn on_round_trip(&mut self, node: &Node, time: Duration, payload: &[u8]) {
        // Measure only round trips to members, which bounds the number of stored coordinates.
        let member = self.members.get(&node.name);
        let is_member = member.is_some_and(|record| record.status != MemberStatus::None);
        if !is_member || payload.is_empty() {
            return;
        }

        match coordinate::read_payload(payload) {
            Ok(peer_coordinate) => {
                if let Err(error) = self.vivaldi.measure(&node.name, peer_coordinate, time) {
                    tracing::trace!(node = %node.name, "ignoring round trip sample: {error}");
                }
            }
            Err(error) => tracing::trace!(node = %node.name, "no coordinate: {error}"),
        }
    }
}
