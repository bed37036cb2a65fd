//! Simulates a gossip pool in one thread, with a virtual clock and network. Every packet and
//! push/pull (an exchange of the full state over TCP) passes through the real message encoding and
//! is subject to loss, delay and partitions; packets can also be duplicated and reordered. One seed
//! determines all random choices.
//!
//! This file is long because the event loop, the fault controls and the delivery of packets and
//! streams all work on the same members, event queue and random generator.

mod convergence;
mod delegate;
mod event_queue;
mod payload;
mod reachability;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, bail};
use delegate::SimDelegate;
use event_queue::EventQueue;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use reachability::{LEADER, UnreachableMarks};

use herald_gossip::actions::{Actions, OutgoingPacket, StreamRequest, Time};
use herald_gossip::swim::{Input, Name, Node, Swim, SwimConfig, SwimState};
use herald_gossip::wire::{Message, StreamMessage, Versions};
use payload::parts;
pub(crate) use reachability::SERVERS;

/// Size of a member's metadata in bytes, about the size of an agent's encoded tags.
pub(crate) const META_BYTES: usize = 180;

/// Interval between attempts to reconnect to a failed member, as in serf.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(30);

/// Number of packets that the socket of a paused member buffers.
const MAX_SOCKET_PACKETS: usize = 200;

/// Interval between attempts to join.
const JOIN_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Size of the IP and UDP headers of a packet.
const PACKET_HEADER_BYTES: u64 = 28;

/// Number of bytes that a TCP ping adds to the traffic counters.
const STREAM_PING_BYTES: usize = 40;

/// Number of bytes that the ack of a TCP ping adds to the traffic counters.
const STREAM_ACK_BYTES: usize = 20;

/// The faults that the network applies to traffic.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Conditions {
    /// Fraction of packets and streams that are lost.
    pub(crate) loss: f64,
    /// Fraction of packets that are duplicated.
    pub(crate) duplication: f64,
    /// Minimum one-way delay.
    pub(crate) min_delay: Duration,
    /// Maximum one-way delay. Packets may overtake each other.
    pub(crate) max_delay: Duration,
}

/// A fast network without loss.
pub(crate) const CALM: Conditions = Conditions {
    loss: 0.0,
    duplication: 0.0,
    min_delay: Duration::from_micros(100),
    max_delay: Duration::from_millis(1),
};

/// Traffic counters since the last reset.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) packets: u64,
    pub(crate) messages: u64,
    pub(crate) packet_bytes: u64,
    pub(crate) streams: u64,
    pub(crate) stream_bytes: u64,
}

struct Member {
    swim: Swim,
    delegate: SimDelegate,
    running: bool,
    /// The member to join through, until the join has succeeded.
    joining: Option<usize>,
    /// When the member's pause ends, if it is paused.
    paused_until: Option<Time>,
    /// The packets that arrived during the pause, each with the index of its sender.
    socket: Vec<(usize, Vec<u8>)>,
    /// When the member's next tick is scheduled.
    next_tick: Option<Time>,
}

/// A scheduled event. Each `usize` is a member index.
#[derive(Debug)]
enum SimEvent {
    /// A member's timers are due.
    Tick(usize),
    /// A member's pause ends.
    Resume(usize),
    /// A member decides whether to try to reconnect to a failed member.
    Reconnect(usize),
    /// A join attempt, repeated until it succeeds.
    Join { joiner: usize, contact: usize },
    /// A packet arrives.
    Packet { from: usize, to: usize, payload: Vec<u8> },
    /// The request of a push/pull arrives. `join` is true if the push/pull is part of a join.
    PushPullRequest { from: usize, to: usize, join: bool, bytes: Vec<u8> },
    /// The response of a push/pull arrives.
    PushPullResponse { from: usize, to: usize, bytes: Vec<u8> },
    /// A TCP ping arrives.
    StreamPing { from: usize, to: usize, sequence: u32 },
    /// The ack of a TCP ping arrives.
    StreamAck { to: usize, sequence: u32 },
    /// The leader (member 0) updates the set of members that it watches. It keeps pinging every
    /// member that the servers have marked unreachable, to detect that member's return.
    UpdateWatched,
}

/// The pool and its network.
pub(crate) struct Network {
    pub(crate) now: Time,
    pub(crate) conditions: Conditions,
    pub(crate) random: SmallRng,
    pub(crate) traffic: Traffic,
    /// Number of times a running, unpartitioned member was declared dead.
    pub(crate) false_deaths: u64,
    /// Number of false deaths declared by member 0. That member stands for the leader, which would
    /// remove the members that it declares dead from DNS answers.
    pub(crate) false_deaths_at_leader: usize,
    /// When each member was last declared dead by a peer.
    pub(crate) last_declared_dead: BTreeMap<usize, Time>,
    pub(crate) unreachable_marks: UnreachableMarks,
    config: SwimConfig,
    meta_bytes: usize,
    members: Vec<Member>,
    /// The pairs `(from, to)` of members for which all traffic is dropped.
    partitions: BTreeSet<(usize, usize)>,
    events: EventQueue<SimEvent>,
    actions: Actions,
}

/// Returns the address of member `index`. The last two bytes of the IP address hold the index.
fn address_of(index: usize) -> SocketAddr {
    let [.., high, low] = index.to_be_bytes();
    SocketAddr::from(([10, 1, high, low], 8301))
}

/// Returns the index of the member at `address`.
fn index_of(address: SocketAddr) -> usize {
    let SocketAddr::V4(v4) = address else {
        panic!("{address} belongs to no member");
    };
    let [.., high, low] = v4.ip().octets();
    usize::from(u16::from_be_bytes([high, low]))
}

pub(crate) fn name_of(index: usize) -> Name {
    format!("node-{index}").into()
}

impl Network {
    /// Creates `count` members that do not know each other yet, each with meta of the given size.
    pub(crate) fn new(seed: u64, config: SwimConfig, count: usize, meta_bytes: usize) -> Self {
        let mut network = Self {
            now: Time::ZERO,
            conditions: CALM,
            random: SmallRng::seed_from_u64(seed),
            traffic: Traffic::default(),
            false_deaths: 0,
            false_deaths_at_leader: 0,
            last_declared_dead: BTreeMap::new(),
            unreachable_marks: UnreachableMarks::default(),
            config,
            meta_bytes,
            members: Vec::new(),
            partitions: BTreeSet::new(),
            events: EventQueue::default(),
            actions: Actions::new(),
        };
        for index in 0..count {
            let member = network.create_member(index);
            network.members.push(member);
            network.schedule_tick(index);
            let first_reconnect = network.random_time(RECONNECT_INTERVAL);
            network.events.schedule(first_reconnect, SimEvent::Reconnect(index));
        }
        network
    }

    /// Creates a pool whose members all know each other. Their member tables share one copy of each
    /// name and metadata, so that 10,000 members fit in memory.
    pub(crate) fn converged(
        seed: u64,
        config: SwimConfig,
        count: usize,
        meta_bytes: usize,
    ) -> Self {
        let mut network = Self::new(seed, config, count, meta_bytes);
        let nodes: Vec<_> =
            network.members.iter().map(|member| member.swim.own().clone()).collect();
        for member in &mut network.members {
            member.swim.assume_alive(&nodes, Time::ZERO);
        }
        network
    }

    /// Returns the number of members, running or not.
    pub(crate) fn len(&self) -> usize {
        self.members.len()
    }

    /// Makes `joiner` join through `contact`. The first attempt is made once `after` has passed,
    /// and attempts are repeated until one succeeds.
    pub(crate) fn join(&mut self, joiner: usize, contact: usize, after: Duration) {
        self.members[joiner].joining = Some(contact);
        self.events.schedule(self.now + after, SimEvent::Join { joiner, contact });
    }

    /// Stops a member abruptly, without a graceful leave.
    pub(crate) fn kill(&mut self, index: usize) {
        self.members[index].running = false;
        self.members[index].socket.clear();
    }

    /// Restarts a killed member with empty state and makes it join through `contact`.
    pub(crate) fn restart(&mut self, index: usize, contact: usize) {
        self.members[index] = self.create_member(index);
        self.schedule_tick(index);
        self.join(index, contact, Duration::ZERO);
    }

    /// Freezes a member for `time`, as if its process were suspended.
    pub(crate) fn pause(&mut self, index: usize, time: Duration) {
        let until = self.now + time;
        self.members[index].paused_until = Some(until);
        self.events.schedule(until, SimEvent::Resume(index));
    }

    /// Drops all traffic from one member to another.
    pub(crate) fn partition(&mut self, from: usize, to: usize) {
        self.partitions.insert((from, to));
    }

    /// Removes all partitions.
    pub(crate) fn heal(&mut self) {
        self.partitions.clear();
    }

    /// Whether a member is running.
    pub(crate) fn is_running(&self, index: usize) -> bool {
        self.members[index].running
    }

    /// Returns a random running member.
    pub(crate) fn any_running(&mut self) -> usize {
        let running: Vec<_> = (0..self.len()).filter(|&index| self.is_running(index)).collect();
        running[self.random.random_range(0..running.len())]
    }

    /// Advances the simulation by `time`.
    pub(crate) fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some((at, event)) = self.events.pop_due(end) {
            self.now = at;
            self.dispatch(event);
        }
        self.now = end;
    }

    /// Advances in steps until the condition holds. Returns the time taken, or the last error once
    /// `limit` has passed.
    pub(crate) fn run_until(
        &mut self,
        limit: Duration,
        step: Duration,
        condition: impl Fn(&Self) -> Result<()>,
    ) -> Result<Duration> {
        let start = self.now;
        loop {
            match condition(self) {
                Ok(()) => return Ok(self.now.saturating_sub(start)),
                Err(error) if self.now.saturating_sub(start) >= limit => {
                    bail!("timed out after {limit:?}: {error}");
                }
                Err(_) => self.run_for(step),
            }
        }
    }

    fn create_member(&mut self, index: usize) -> Member {
        let own_node = Node {
            name: name_of(index),
            address: address_of(index),
            meta: vec![0xff; self.meta_bytes].into(),
            versions: Versions::OWN,
        };
        Member {
            swim: Swim::new(self.config.clone(), own_node, self.random.random(), self.now),
            delegate: SimDelegate::default(),
            running: true,
            joining: None,
            paused_until: None,
            socket: Vec::new(),
            next_tick: None,
        }
    }

    fn schedule_tick(&mut self, index: usize) {
        let member = &mut self.members[index];
        let due = member.swim.deadline().max(self.now);
        // Scheduled events cannot be cancelled, so add a tick only if it is earlier than the
        // pending one. `tick` later ignores the superseded event.
        if member.next_tick.is_none_or(|scheduled| due < scheduled) {
            member.next_tick = Some(due);
            self.events.schedule(due, SimEvent::Tick(index));
        }
    }

    fn dispatch(&mut self, event: SimEvent) {
        match event {
            SimEvent::Tick(index) => self.tick(index),
            SimEvent::UpdateWatched => self.update_watched(),
            SimEvent::Resume(index) => self.resume(index),
            SimEvent::Reconnect(index) => self.reconnect(index),
            SimEvent::Join { joiner, contact } => self.try_join(joiner, contact),
            SimEvent::Packet { from, to, payload } => self.receive(from, to, payload),
            SimEvent::PushPullRequest { from, to, join, bytes } => {
                self.on_push_pull_request(from, to, join, &bytes);
            }
            SimEvent::PushPullResponse { from, to, bytes } => {
                // A response from the contact completes the join.
                if self.members[to].joining == Some(from) {
                    self.members[to].joining = None;
                }
                self.merge(from, to, &bytes);
            }
            SimEvent::StreamPing { from, to, sequence } => {
                if self.is_awake(to) {
                    let ack = SimEvent::StreamAck { to: from, sequence };
                    self.stream(to, from, STREAM_ACK_BYTES, ack);
                }
            }
            SimEvent::StreamAck { to, sequence } => {
                self.handle(to, Input::StreamAck { sequence });
            }
        }
    }

    fn tick(&mut self, index: usize) {
        let member = &mut self.members[index];
        // Skip a tick that an earlier one has superseded, and any tick during a pause.
        if member.next_tick != Some(self.now) || member.paused_until.is_some() {
            return;
        }
        member.next_tick = None;
        if member.swim.deadline() <= self.now {
            self.handle(index, Input::Tick);
        } else {
            self.schedule_tick(index);
        }
    }

    fn resume(&mut self, index: usize) {
        let member = &mut self.members[index];
        // A restart has ended the pause, or a later pause has extended it.
        if member.paused_until.is_none_or(|until| until > self.now) {
            return;
        }
        member.paused_until = None;
        // The pending tick may have been skipped during the pause. Forget it, so that
        // `schedule_tick` schedules a new one.
        member.next_tick = None;
        let buffered = std::mem::take(&mut member.socket);

        // Use the worst order: run the overdue timers before reading the buffered packets.
        if member.swim.deadline() <= self.now {
            self.handle(index, Input::Tick);
        }
        for (from, payload) in buffered {
            self.receive(from, index, payload);
        }
        self.schedule_tick(index);
    }

    /// Decides at random whether to reconnect to one of the failed members. The probability of an
    /// attempt is the number of failed members divided by the number of alive members.
    fn reconnect(&mut self, index: usize) {
        self.events.schedule(self.now + RECONNECT_INTERVAL, SimEvent::Reconnect(index));
        let delegate = &self.members[index].delegate;
        let failed_count = delegate.failed.len();
        if failed_count == 0 || !self.is_awake(index) {
            return;
        }

        let known = self.members[index].swim.nodes();
        let alive = known.filter(|(_, state)| *state == SwimState::Alive).count();
        if self.random.random_range(0..alive.max(1)) < failed_count {
            let position = self.random.random_range(0..failed_count);
            let target = self.members[index].delegate.failed.values().nth(position);
            if let Some(&address) = target {
                let join = true;
                self.exchange(index, index_of(address), join);
            }
        }
    }

    fn try_join(&mut self, joiner: usize, contact: usize) {
        if self.is_running(joiner) && self.members[joiner].joining == Some(contact) {
            // Schedule the retry first. It does nothing once the join has succeeded.
            let retry_at = self.now + JOIN_RETRY_INTERVAL;
            self.events.schedule(retry_at, SimEvent::Join { joiner, contact });
            let join = true;
            self.exchange(joiner, contact, join);
        }
    }

    /// Whether a member is running and not paused.
    fn is_awake(&self, index: usize) -> bool {
        self.members[index].running && self.members[index].paused_until.is_none()
    }

    fn receive(&mut self, from: usize, to: usize, payload: Vec<u8>) {
        let member = &mut self.members[to];
        if !member.running {
            return;
        }
        if member.paused_until.is_some() {
            if member.socket.len() < MAX_SOCKET_PACKETS {
                member.socket.push((from, payload));
            }
            return;
        }

        for part in parts(&payload) {
            let message = Message::decode(part).expect("a sent message decodes");
            let from = address_of(from);
            self.handle(to, Input::Packet { from, message });
        }
    }

    /// Feeds one input to a running member, and sends the resulting packets and streams.
    fn handle(&mut self, index: usize, input: Input<'_>) {
        let member = &mut self.members[index];
        if !member.running {
            return;
        }

        // Move the reusable buffers out of `self`, which the calls below borrow mutably. They are
        // put back at the end.
        let mut actions = std::mem::take(&mut self.actions);
        member
            .swim
            .handle(self.now, input, &mut member.delegate, &mut actions)
            .expect("the simulated delegate admits every node");

        let new_deaths = std::mem::take(&mut member.delegate.new_deaths);
        for result in std::mem::take(&mut member.delegate.reachability) {
            self.apply_reachability(result);
        }
        self.count_deaths(index, &new_deaths);

        for OutgoingPacket { to, payload, .. } in actions.packets() {
            self.send(index, index_of(to), payload);
        }
        for request in actions.requests.drain(..) {
            match request {
                StreamRequest::Ping { to, sequence, .. } => {
                    let to = index_of(to);
                    let ping = SimEvent::StreamPing { from: index, to, sequence };
                    self.stream(index, to, STREAM_PING_BYTES, ping);
                }
                StreamRequest::PushPull { to, join } => self.exchange(index, index_of(to), join),
            }
        }

        actions.clear();
        self.actions = actions;
        self.schedule_tick(index);
    }

    /// Records the deaths that the member `observer` has declared, and counts the false ones.
    fn count_deaths(&mut self, observer: usize, new_deaths: &[SocketAddr]) {
        for &address in new_deaths {
            let index = index_of(address);
            self.last_declared_dead.insert(index, self.now);
            // A death does not count as false if the dead member or the observer is affected by a
            // partition.
            let is_partitioned = self.is_partitioned(index) || self.is_partitioned(observer);
            if self.is_awake(index) && !is_partitioned {
                self.false_deaths += 1;
                if observer == LEADER {
                    self.false_deaths_at_leader += 1;
                }
            }
        }
    }

    /// Whether a partition drops traffic from or to a member.
    fn is_partitioned(&self, index: usize) -> bool {
        self.partitions.iter().any(|&(from, to)| from == index || to == index)
    }

    /// Sends a packet, subject to duplication, loss and delay.
    fn send(&mut self, from: usize, to: usize, payload: &[u8]) {
        self.traffic.packets += 1;
        self.traffic.messages += parts(payload).len() as u64;
        self.traffic.packet_bytes += payload.len() as u64 + PACKET_HEADER_BYTES;

        let is_duplicated = self.random.random_bool(self.conditions.duplication);
        let copies = if is_duplicated { 2 } else { 1 };
        for _ in 0..copies {
            if !self.is_lost(from, to) {
                let at = self.now + self.delay();
                self.events.schedule(at, SimEvent::Packet { from, to, payload: payload.to_vec() });
            }
        }
    }

    /// Starts a push/pull from one member to another.
    fn exchange(&mut self, from: usize, to: usize, join: bool) {
        let bytes = self.local_state(from, join);
        let length = bytes.len();
        self.stream(from, to, length, SimEvent::PushPullRequest { from, to, join, bytes });
    }

    /// Encodes a member's side of a push/pull.
    fn local_state(&mut self, index: usize, join: bool) -> Vec<u8> {
        let member = &mut self.members[index];
        // Include the member's state. An agent omits it only to inspect a pool before joining.
        let offer = true;
        let mut bytes = Vec::new();
        member.swim.write_push_pull(join, offer, &mut member.delegate, &mut bytes);
        bytes
    }

    fn on_push_pull_request(&mut self, from: usize, to: usize, join: bool, bytes: &[u8]) {
        if !self.is_awake(to) {
            return;
        }
        let state = self.local_state(to, join);
        let length = state.len();
        let response = SimEvent::PushPullResponse { from: to, to: from, bytes: state };
        self.stream(to, from, length, response);
        // Merge after writing the response, as a real agent does.
        self.merge(from, to, bytes);
    }

    /// Makes the member `to` merge the encoded state that the member `from` has sent.
    fn merge(&mut self, from: usize, to: usize, bytes: &[u8]) {
        if !self.is_awake(to) {
            return;
        }
        let message = StreamMessage::decode(bytes).expect("a sent message decodes");
        let StreamMessage::PushPull(remote) = message else {
            panic!("expected a push/pull");
        };
        let from = address_of(from);
        self.handle(to, Input::PushPull { from, remote });
    }

    /// Schedules `event` as the arrival of a TCP message of `bytes` bytes. The message is lost if
    /// either direction is partitioned, and is subject to random loss.
    fn stream(&mut self, from: usize, to: usize, bytes: usize, event: SimEvent) {
        self.traffic.streams += 1;
        self.traffic.stream_bytes += bytes as u64;
        if self.is_lost(from, to) || self.partitions.contains(&(to, from)) {
            return;
        }
        // The delay is added twice, to account for the TCP handshake.
        let at = self.now + self.delay() + self.delay();
        self.events.schedule(at, event);
    }

    fn is_lost(&mut self, from: usize, to: usize) -> bool {
        self.partitions.contains(&(from, to)) || self.random.random_bool(self.conditions.loss)
    }

    fn delay(&mut self) -> Duration {
        let Conditions { min_delay, max_delay, .. } = self.conditions;
        min_delay + self.random_time(max_delay.saturating_sub(min_delay))
    }

    /// Returns a random duration below the given maximum.
    pub(crate) fn random_time(&mut self, max: Duration) -> Duration {
        max.mul_f64(self.random.random())
    }
}
