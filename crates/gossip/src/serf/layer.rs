//! The state and timers of the serf layer.

use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use herald_base::log::OncePerMinute;
use herald_types::MemberStatus;

use super::clock::Clock;
use super::event::Events;
use super::former::Former;
use super::intents::Intents;
use super::members::{Members, Record};
use super::query::{InboundQueries, OwnQueries, RecentQueries};
use super::{Change, Config, LamportTime, Memory, Notice, SavedState, SerfError, meta, state};
use crate::actions::{Actions, Time};
use crate::admission::{Admission, Candidate, Refusal};
use crate::coordinate::{self, Locator};
use crate::swim::{self, Broadcasts, Delegate, Event, Name, Node, Room, State};

/// The progress of this node's leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Leave {
    /// The node is not leaving.
    No,
    /// The leave intent is being broadcast, until this deadline at the latest.
    Telling(Time),
    /// The SWIM departure is being broadcast, until this deadline at the latest.
    Departing(Time),
    /// Waiting until this time for both messages to propagate.
    Settling(Time),
    /// The node has left.
    Done,
}

/// All serf state, which sits on top of [`swim::Swim`].
pub(super) struct Layer {
    pub(super) config: Config,
    pub(super) name: Name,
    pub(super) gossip_interval: Duration,
    /// Size in bytes of the largest broadcast that fits in a packet.
    pub(super) broadcast_octets_max: usize,
    admission: Arc<dyn Admission>,
    pub(super) random: StdRng,
    pub(super) members: Members,
    pub(super) intents: Intents,
    pub(super) former: Former,
    pub(super) clock: Clock,
    pub(super) event_clock: Clock,
    pub(super) query_clock: Clock,
    pub(super) events: Events,
    pub(super) heard: RecentQueries,
    pub(super) pending: InboundQueries,
    pub(super) asked: OwnQueries,
    /// The local intent is keyed by this node's name, so that a newer one replaces it.
    pub(super) intent_queue: Broadcasts,
    pub(super) event_queue: Broadcasts,
    pub(super) query_queue: Broadcasts,
    pub(super) locator: Locator,
    /// Rate-limits conflict notices per name.
    conflicts: OncePerMinute,
    /// Whether to skip the user events of the push/pull being merged.
    pub(super) ignore_old: bool,
    pub(super) leave: Leave,
    /// Whether this node has broadcast a join intent since it started.
    pub(super) declared: bool,
    /// Members removed here that SWIM still has to forget.
    pub(super) forgotten: Vec<Name>,
    /// Members whose node ID another member now has. SWIM still has to challenge them.
    pub(super) challenged: Vec<Name>,
    /// The Lamport time of the newest event seen, and below of the newest query.
    pub(super) newest_event: LamportTime,
    pub(super) newest_query: LamportTime,
    /// The times of the three clocks last sent to the snapshot.
    kept: [LamportTime; 3],
    /// Suppresses log lines about peers' claims regarding this node until this time.
    pub(super) quiet_until: Time,
    pub(super) reap_due: Time,
    pub(super) reconnect_due: Time,
}

impl Layer {
    pub(super) fn new(
        config: Config,
        swim: &swim::Config,
        own: &Node,
        admission: Arc<dyn Admission>,
        remembered: &SavedState,
        seed: u64,
        now: Time,
    ) -> Self {
        let resume = |time| {
            let mut clock = Clock::new();
            clock.resume(time);
            clock
        };
        // Do not redeliver anything seen before the restart. 0 means a fresh start.
        let minimum = |time: LamportTime| if time == 0 { 0 } else { time.saturating_add(1) };
        let mut random = StdRng::seed_from_u64(seed);
        let mut former = Former::default();
        for name in remembered.alive.keys() {
            former.note(name, swim.nodes_max);
        }
        Self {
            name: own.name.clone(),
            gossip_interval: swim.gossip_interval,
            broadcast_octets_max: swim.packet_octets_max.saturating_sub(2 + swim::PART_OCTETS),
            admission,
            members: Members::new(own, swim.nodes_max),
            intents: Intents::default(),
            former,
            clock: resume(remembered.clock),
            event_clock: resume(remembered.event_clock),
            query_clock: resume(remembered.query_clock),
            events: Events::new(minimum(remembered.event_clock)),
            heard: RecentQueries::new(minimum(remembered.query_clock)),
            pending: InboundQueries::default(),
            asked: OwnQueries::default(),
            intent_queue: Broadcasts::new(),
            event_queue: Broadcasts::new(),
            query_queue: Broadcasts::new(),
            locator: Locator::new(random.random()),
            conflicts: OncePerMinute::default(),
            ignore_old: false,
            leave: Leave::No,
            declared: false,
            forgotten: Vec::new(),
            challenged: Vec::new(),
            newest_event: remembered.event_clock,
            newest_query: remembered.query_clock,
            kept: [
                remembered.clock,
                remembered.event_clock,
                remembered.query_clock,
            ],
            quiet_until: now,
            reap_due: now + config.reap_interval,
            reconnect_due: now + config.reconnect_interval,
            random,
            config,
        }
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.leave != Leave::No
    }

    /// Fails once this node has started to leave.
    pub(super) fn ensure_staying(&self) -> Result<(), SerfError> {
        (!self.is_leaving()).then_some(()).ok_or(SerfError::Leaving)
    }

    /// Returns when [`Layer::tick`] next has work to do.
    pub(super) fn deadline(&self) -> Time {
        let leave = match self.leave {
            Leave::Telling(until) | Leave::Departing(until) | Leave::Settling(until) => Some(until),
            Leave::No | Leave::Done => None,
        };
        [leave, self.asked.deadline(), self.members.next_prune()]
            .into_iter()
            .flatten()
            .fold(self.reap_due.min(self.reconnect_due), Time::min)
    }

    /// Runs the timers that are due.
    pub(super) fn tick(&mut self, now: Time, actions: &mut Actions) {
        while let Some(query) = self.asked.take_over(now) {
            actions.notices.push(Notice::QueryOver(query));
        }
        while let Some(name) = self.members.take_prune(now) {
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
    pub(super) fn settle(&mut self, actions: &mut Actions) {
        let depth = (self.members.len() * 2).max(self.config.queue_depth_min);
        self.intent_queue.prune(depth);
        self.event_queue.prune(depth);
        self.query_queue.prune(depth);
        let times = [
            self.clock.time().saturating_sub(1),
            self.newest_event,
            self.newest_query,
        ];
        let memories = [Memory::Clock, Memory::EventClock, Memory::QueryClock];
        for (place, time) in times.into_iter().enumerate() {
            if time > self.kept[place] {
                self.kept[place] = time;
                self.remember(memories[place](time), actions);
            }
        }
    }

    /// Emits a snapshot record, unless this node is leaving.
    pub(super) fn remember(&self, memory: Memory, actions: &mut Actions) {
        if !self.is_leaving() {
            actions.notices.push(Notice::Remember(memory));
        }
    }

    /// Picks up to `count` random members that satisfy the predicate.
    pub(super) fn draw(
        &mut self,
        count: usize,
        suits: impl Fn(&Record) -> bool,
    ) -> Vec<(Name, std::net::SocketAddr)> {
        let mut candidates: Vec<_> = (self.members.iter())
            .filter(|record| suits(record))
            .map(|record| (record.name.clone(), record.address))
            .collect();
        let mut drawn = Vec::new();
        while drawn.len() < count && !candidates.is_empty() {
            let place = self.random.random_range(0..candidates.len());
            drawn.push(candidates.swap_remove(place));
        }
        drawn
    }

    /// Starts this node's graceful leave.
    pub(super) fn begin_leave(
        &mut self,
        now: Time,
        actions: &mut Actions,
    ) -> Result<(), SerfError> {
        self.ensure_staying()?;
        // Persist before changing the state: no records are emitted once the node is leaving.
        self.remember(Memory::Leave, actions);
        self.leave = Leave::Telling(now + self.config.broadcast_timeout);
        self.declare_leave(now);
        Ok(())
    }

    /// Leaves without a broadcast. Another node holds this name, and peers would think that it was
    /// the one leaving.
    pub(super) fn leave_silently(&mut self, actions: &mut Actions) -> Result<(), SerfError> {
        self.ensure_staying()?;
        self.remember(Memory::Leave, actions);
        self.leave = Leave::Done;
        actions.notices.push(Notice::LeftPool);
        Ok(())
    }

    /// Whether the departure can start: the intent has used up its retransmits, or has timed out.
    pub(super) fn is_intent_told(&self, now: Time) -> bool {
        match self.leave {
            Leave::Telling(until) => until <= now || !self.intent_queue.contains(&self.name),
            _ => false,
        }
    }

    /// Enters the departure phase.
    pub(super) fn begin_departure(&mut self, now: Time) {
        self.leave = Leave::Departing(now + self.config.broadcast_timeout);
    }

    /// Runs the remaining steps of the leave that are due.
    pub(super) fn advance_departure(&mut self, now: Time, actions: &mut Actions) {
        if matches!(self.leave, Leave::Departing(until) if until <= now) {
            self.departed(now);
        }
        if matches!(self.leave, Leave::Settling(until) if until <= now) {
            self.leave = Leave::Done;
            let own = self.name.clone();
            if self.members.die(&own, now).is_some() {
                self.tell(Change::Left, &own, actions);
            }
            actions.notices.push(Notice::LeftPool);
        }
    }

    fn departed(&mut self, now: Time) {
        if matches!(self.leave, Leave::Departing(_)) {
            // The delay lets peers pass the news on. A node without peers need not wait.
            let has_listeners = self.members.iter().any(|record| {
                record.name != self.name
                    && matches!(record.status, MemberStatus::Alive | MemberStatus::Leaving)
            });
            let delay = self.config.leave_propagate_delay;
            self.leave = Leave::Settling(if has_listeners { now + delay } else { now });
        }
    }
}

impl Delegate for Layer {
    fn may_enter(&mut self, node: &Node, state: State) -> Result<(), Refusal> {
        // Claims about this node must reach SWIM, which refutes them.
        if node.name == self.name {
            return Ok(());
        }
        let read;
        let tags = if let Some(known) = self.members.known_tags(node) {
            known
        } else {
            read = meta::decode(&node.meta).map_err(|cause| {
                Refusal(format!("Member '{}' has invalid tags: {cause}", node.name))
            })?;
            &read
        };
        self.admission.may_enter(&Candidate {
            name: &node.name,
            address: node.address,
            tags,
            state,
        })
    }

    fn may_merge(&mut self, nodes: &[(Node, State)]) -> Result<(), Refusal> {
        // A node with malformed tags does not fail the merge. It is rejected individually later.
        let tags: Vec<_> = (nodes.iter())
            .map(|(node, _)| meta::decode(&node.meta).unwrap_or_default())
            .collect();
        let candidates: Vec<_> = (nodes.iter().zip(&tags))
            .map(|((node, state), tags)| Candidate {
                name: &node.name,
                address: node.address,
                tags,
                state: *state,
            })
            .collect();
        self.admission.may_merge(&candidates)
    }

    fn event(&mut self, now: Time, event: Event<'_>, actions: &mut Actions) {
        match event {
            Event::Joined(node) => self.joined(now, node, actions),
            Event::Left(node) => self.died(now, node, actions),
            Event::Updated(node) => self.updated(node, actions),
            Event::Verdict(verdict) => actions.notices.push(Notice::Verdict(verdict.clone())),
            Event::Conflict { known, other } => {
                if self.conflicts.tells(now, &known.name) {
                    let (node, known) = (known.name.clone(), known.address);
                    let notice = Notice::Conflict { node, known, other };
                    actions.notices.push(notice);
                }
            }
            Event::RoundTrip {
                node,
                time,
                payload,
            } => self.round_trip(node, time, payload),
            Event::User { from, octets } => self.told(now, from, octets, actions),
            Event::Refused {
                node,
                address,
                refusal,
            } => actions.notices.push(Notice::Refused {
                node: node.to_owned(),
                address,
                reason: refusal.to_string(),
            }),
            Event::LeaveSpread => self.departed(now),
        }
    }

    fn write_ack_payload(&mut self, out: &mut Vec<u8>) {
        coordinate::write_payload(&self.locator.own(), out);
    }

    fn ride_along(&mut self, room: &mut Room<'_>, transmits_max: u32) {
        for queue in [
            &mut self.intent_queue,
            &mut self.query_queue,
            &mut self.event_queue,
        ] {
            queue.fill(room, transmits_max, |_| ());
        }
    }

    fn write_state(&mut self, _join: bool, out: &mut Vec<u8>) {
        let times = [
            self.clock.time(),
            self.event_clock.time(),
            self.query_clock.time(),
        ];
        state::write(times, &self.members, &self.events, out);
    }

    fn merge_state(&mut self, now: Time, join: bool, octets: &[u8], actions: &mut Actions) {
        match state::State::decode(octets) {
            Ok(state) => self.merge(now, join, &state, actions),
            Err(cause) => tracing::trace!("ignoring malformed push/pull state: {cause}"),
        }
    }
}

impl Layer {
    fn round_trip(&mut self, node: &Node, time: Duration, payload: &[u8]) {
        // Only measure members, which bounds the number of stored coordinates.
        let member = self.members.get(&node.name);
        if member.is_none_or(|record| record.status == MemberStatus::None) || payload.is_empty() {
            return;
        }
        match coordinate::read_payload(payload) {
            Ok(other) => {
                if let Err(cause) = self.locator.measure(&node.name, other, time) {
                    tracing::trace!(node = %node.name, "ignoring round trip sample: {cause}");
                }
            }
            Err(cause) => tracing::trace!(node = %node.name, "no coordinate: {cause}"),
        }
    }
}
