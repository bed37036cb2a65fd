//! Simulates a pool in one thread, with a virtual clock and network. Every packet and push/pull
//! passes through the real message encoding and is subject to loss, delay and partitions; packets
//! can also be duplicated and reordered. Everything derives from one seed.
//!
//! Long, because the event loop, the fault controls and the delivery of packets and streams all
//! work on the same members, event queue and random generator.

mod above;
mod calendar;
mod doubts;
mod payload;
mod views;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use above::Above;
use calendar::Calendar;
use doubts::Doubts;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

pub(crate) use doubts::SERVERS;
use herald_gossip::actions::{Actions, Request, Time};
use herald_gossip::swim::{Config, Input, Name, Node, State, Swim};
use herald_gossip::wire::{Message, StreamMessage, Versions};
use payload::parts;

/// Size of a member's meta in bytes, about that of an agent's tags.
pub(crate) const META_OCTETS: usize = 180;

/// Interval between attempts to reconnect to a failed member, as in serf.
const RECONNECT_EVERY: Duration = Duration::from_secs(30);

/// Number of packets that the socket of a paused member buffers.
const SOCKET_PACKETS_MAX: usize = 200;

/// The faults that the network applies to traffic.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Conditions {
    /// Fraction of packets and streams that are lost.
    pub(crate) loss: f64,
    /// Fraction of packets that are duplicated.
    pub(crate) repeated: f64,
    /// Minimum and maximum one-way delay. Packets may overtake each other.
    pub(crate) delay: (Duration, Duration),
}

/// A fast network without loss.
pub(crate) const CALM: Conditions = Conditions {
    loss: 0.0,
    repeated: 0.0,
    delay: (Duration::from_micros(100), Duration::from_millis(1)),
};

/// Traffic counters since the last reset.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) packets: u64,
    pub(crate) messages: u64,
    pub(crate) packet_octets: u64,
    pub(crate) streams: u64,
    pub(crate) stream_octets: u64,
}

struct Member {
    swim: Swim,
    above: Above,
    running: bool,
    /// The member to join through, until the join has succeeded.
    joining: Option<usize>,
    /// When the member's pause ends. Meanwhile `socket` buffers its packets.
    paused: Option<Time>,
    socket: Vec<(usize, Vec<u8>)>,
    /// When the member's next tick is scheduled.
    wake: Option<Time>,
}

#[derive(Debug)]
enum Happening {
    Tick(usize),
    Resume(usize),
    Reconnect(usize),
    /// A join attempt, repeated until it succeeds.
    Join(usize, usize),
    Packet(usize, usize, Vec<u8>),
    /// The request of a push/pull, and below its response.
    Offer(usize, usize, bool, Vec<u8>),
    Answer(usize, usize, Vec<u8>),
    StreamPing(usize, usize, u32),
    StreamAck(usize, u32),
    /// The leader updates its set of watched members.
    Review,
}

/// The pool and its network.
pub(crate) struct Network {
    pub(crate) now: Time,
    pub(crate) conditions: Conditions,
    pub(crate) random: SmallRng,
    pub(crate) traffic: Traffic,
    /// Number of times a running, unpartitioned member was declared dead.
    pub(crate) false_deaths: u64,
    /// The false deaths declared by the first member, which as leader removes them from DNS
    /// answers.
    pub(crate) false_deaths_at_leader: usize,
    /// When each member was last declared dead by a peer.
    pub(crate) last_declared_dead: BTreeMap<usize, Time>,
    pub(crate) doubts: Doubts,
    config: Config,
    meta_octets: usize,
    members: Vec<Member>,
    cuts: BTreeSet<(usize, usize)>,
    calendar: Calendar<Happening>,
    actions: Actions,
}

/// Returns the address of member `index`.
fn address_of(index: usize) -> SocketAddr {
    let [.., high, low] = index.to_be_bytes();
    SocketAddr::from(([10, 1, high, low], 8301))
}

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
    pub(crate) fn new(seed: u64, config: Config, count: usize, meta_octets: usize) -> Self {
        let mut network = Self {
            now: Time::ZERO,
            conditions: CALM,
            random: SmallRng::seed_from_u64(seed),
            traffic: Traffic::default(),
            false_deaths: 0,
            false_deaths_at_leader: 0,
            last_declared_dead: BTreeMap::new(),
            doubts: Doubts::default(),
            config,
            meta_octets,
            members: Vec::new(),
            cuts: BTreeSet::new(),
            calendar: Calendar::default(),
            actions: Actions::new(),
        };
        for index in 0..count {
            let member = network.create(index);
            network.members.push(member);
            network.schedule_tick(index);
            let first = network.random_time(RECONNECT_EVERY);
            network.calendar.add(first, Happening::Reconnect(index));
        }
        network
    }

    /// Creates a pool whose members all know each other. They share names and meta, so that 10,000
    /// fit in memory.
    pub(crate) fn settled(seed: u64, config: Config, count: usize, meta_octets: usize) -> Self {
        let mut network = Self::new(seed, config, count, meta_octets);
        let nodes: Vec<_> = network
            .members
            .iter()
            .map(|it| it.swim.own().clone())
            .collect();
        for member in &mut network.members {
            member.swim.assume_alive(&nodes, Time::ZERO);
        }
        network
    }

    /// Returns the number of members, running or not.
    pub(crate) fn len(&self) -> usize {
        self.members.len()
    }

    /// Makes a member join through another, starting after the delay `after` and retrying until it
    /// succeeds.
    pub(crate) fn join(&mut self, who: usize, through: usize, after: Duration) {
        self.members[who].joining = Some(through);
        self.calendar
            .add(self.now + after, Happening::Join(who, through));
    }

    /// Stops a member without a leave.
    pub(crate) fn kill(&mut self, index: usize) {
        self.members[index].running = false;
        self.members[index].socket.clear();
    }

    /// Restarts a killed member with empty state and joins it through another.
    pub(crate) fn restart(&mut self, index: usize, through: usize) {
        self.members[index] = self.create(index);
        self.schedule_tick(index);
        self.join(index, through, Duration::ZERO);
    }

    /// Freezes a member for `time` without its knowledge.
    pub(crate) fn pause(&mut self, index: usize, time: Duration) {
        let until = self.now + time;
        self.members[index].paused = Some(until);
        self.calendar.add(until, Happening::Resume(index));
    }

    /// Drops all traffic from one member to another.
    pub(crate) fn cut(&mut self, from: usize, to: usize) {
        self.cuts.insert((from, to));
    }

    /// Removes all partitions.
    pub(crate) fn heal(&mut self) {
        self.cuts.clear();
    }

    /// Whether a member is running.
    pub(crate) fn is_running(&self, index: usize) -> bool {
        self.members[index].running
    }

    /// Returns a random running member.
    pub(crate) fn any_running(&mut self) -> usize {
        let running: Vec<_> = (0..self.len())
            .filter(|&index| self.is_running(index))
            .collect();
        running[self.random.random_range(0..running.len())]
    }

    /// Advances the simulation by `time`.
    pub(crate) fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some((at, what)) = self.calendar.take_due(end) {
            self.now = at;
            self.happen(what);
        }
        self.now = end;
    }

    /// Advances in steps until the condition holds. Returns the time taken, or the last error once
    /// `limit` has passed.
    pub(crate) fn run_until(
        &mut self,
        limit: Duration,
        step: Duration,
        holds: impl Fn(&Self) -> Result<(), String>,
    ) -> Result<Duration, String> {
        let start = self.now;
        loop {
            match holds(self) {
                Ok(()) => return Ok(self.now.saturating_sub(start)),
                Err(wrong) if self.now.saturating_sub(start) >= limit => {
                    return Err(format!("after {limit:?} still: {wrong}"));
                }
                Err(_) => self.run_for(step),
            }
        }
    }

    fn create(&mut self, index: usize) -> Member {
        let own = Node {
            name: name_of(index),
            address: address_of(index),
            meta: vec![0xff; self.meta_octets].into(),
            versions: Versions::OWN,
        };
        Member {
            swim: Swim::new(self.config.clone(), own, self.random.random(), self.now),
            above: Above::default(),
            running: true,
            joining: None,
            paused: None,
            socket: Vec::new(),
            wake: None,
        }
    }

    fn schedule_tick(&mut self, index: usize) {
        let member = &mut self.members[index];
        let due = member.swim.deadline().max(self.now);
        if member.wake.is_none_or(|wake| due < wake) {
            member.wake = Some(due);
            self.calendar.add(due, Happening::Tick(index));
        }
    }

    fn happen(&mut self, what: Happening) {
        match what {
            Happening::Tick(index) => self.tick(index),
            Happening::Review => self.review(),
            Happening::Resume(index) => self.resume(index),
            Happening::Reconnect(index) => self.reconnect(index),
            Happening::Join(who, through) => self.try_join(who, through),
            Happening::Packet(from, to, payload) => self.receive(from, to, payload),
            Happening::Offer(from, to, join, octets) => self.offered(from, to, join, &octets),
            Happening::Answer(from, to, octets) => {
                let joining = &mut self.members[to].joining;
                joining.take_if(|through| *through == from);
                self.merge(from, to, &octets);
            }
            Happening::StreamPing(from, to, sequence) => {
                if self.is_awake(to) {
                    self.stream(to, from, 20, Happening::StreamAck(from, sequence));
                }
            }
            Happening::StreamAck(index, sequence) => {
                self.handle(index, Input::StreamAck { sequence });
            }
        }
    }

    fn tick(&mut self, index: usize) {
        let member = &mut self.members[index];
        // Skip a tick that an earlier one has superseded.
        if member.wake != Some(self.now) || member.paused.is_some() {
            return;
        }
        member.wake = None;
        if member.swim.deadline() <= self.now {
            self.handle(index, Input::Tick);
        } else {
            self.schedule_tick(index);
        }
    }

    fn resume(&mut self, index: usize) {
        let member = &mut self.members[index];
        if member.paused.is_none_or(|until| until > self.now) {
            return;
        }
        member.paused = None;
        member.wake = None;
        let waiting = std::mem::take(&mut member.socket);
        // Use the worst order: run the overdue timers before reading the buffered packets.
        if member.swim.deadline() <= self.now {
            self.handle(index, Input::Tick);
        }
        for (from, payload) in waiting {
            self.receive(from, index, payload);
        }
        self.schedule_tick(index);
    }

    /// Tries to reconnect to a random failed member, with a probability of failed over alive
    /// members.
    fn reconnect(&mut self, index: usize) {
        self.calendar
            .add(self.now + RECONNECT_EVERY, Happening::Reconnect(index));
        let above = &self.members[index].above;
        let failed = above.failed.len();
        if failed == 0 || !self.is_awake(index) {
            return;
        }
        let known = self.members[index].swim.nodes();
        let alive = known.filter(|(_, state)| *state == State::Alive).count();
        if self.random.random_range(0..alive.max(1)) < failed {
            let place = self.random.random_range(0..failed);
            let target = self.members[index].above.failed.values().nth(place);
            if let Some(to) = target.map(|&address| index_of(address)) {
                self.exchange(index, to, true);
            }
        }
    }

    fn try_join(&mut self, who: usize, through: usize) {
        if self.is_running(who) && self.members[who].joining == Some(through) {
            self.calendar.add(
                self.now + Duration::from_secs(2),
                Happening::Join(who, through),
            );
            self.exchange(who, through, true);
        }
    }

    fn is_awake(&self, index: usize) -> bool {
        self.members[index].running && self.members[index].paused.is_none()
    }

    fn receive(&mut self, from: usize, to: usize, payload: Vec<u8>) {
        let member = &mut self.members[to];
        if !member.running {
            return;
        }
        if member.paused.is_some() {
            if member.socket.len() < SOCKET_PACKETS_MAX {
                member.socket.push((from, payload));
            }
            return;
        }
        let parts = parts(&payload);
        for part in parts {
            let message = Message::decode(part).expect("a sent message decodes");
            let from = address_of(from);
            self.handle(to, Input::Packet { from, message });
        }
    }

    fn handle(&mut self, index: usize, input: Input<'_>) {
        let member = &mut self.members[index];
        if !member.running {
            return;
        }
        let mut actions = std::mem::take(&mut self.actions);
        (member.swim)
            .handle(self.now, input, &mut member.above, &mut actions)
            .expect("everybody may join");
        let lost = std::mem::take(&mut member.above.lost);
        for verdict in std::mem::take(&mut member.above.verdicts) {
            self.take_verdict(verdict);
        }
        self.count_deaths(index, &lost);
        for (to, _, payload) in actions.packets() {
            self.send(index, index_of(to), payload);
        }
        for request in actions.requests.drain(..) {
            match request {
                Request::Ping { to, sequence, .. } => {
                    let to = index_of(to);
                    self.stream(index, to, 40, Happening::StreamPing(index, to, sequence));
                }
                Request::Exchange { to, join } => self.exchange(index, index_of(to), join),
            }
        }
        actions.clear();
        self.actions = actions;
        self.schedule_tick(index);
    }

    fn count_deaths(&mut self, of: usize, lost: &[SocketAddr]) {
        for &address in lost {
            let index = index_of(address);
            self.last_declared_dead.insert(index, self.now);
            let cut =
                (self.cuts.iter()).any(|&(a, b)| [a, b].contains(&index) || [a, b].contains(&of));
            if self.is_awake(index) && !cut {
                self.false_deaths += 1;
                self.false_deaths_at_leader += usize::from(of == 0);
            }
        }
    }

    fn send(&mut self, from: usize, to: usize, payload: &[u8]) {
        self.traffic.packets += 1;
        self.traffic.messages += parts(payload).len() as u64;
        // Include the IP and UDP headers.
        self.traffic.packet_octets += payload.len() as u64 + 28;
        let copies = 1 + u32::from(self.random.random_bool(self.conditions.repeated));
        for _ in 0..copies {
            if !self.is_lost(from, to) {
                let at = self.now + self.delay();
                self.calendar
                    .add(at, Happening::Packet(from, to, payload.to_vec()));
            }
        }
    }

    fn exchange(&mut self, from: usize, to: usize, join: bool) {
        let member = &mut self.members[from];
        let mut octets = Vec::new();
        (member.swim).write_exchange(join, true, &mut member.above, &mut octets);
        let length = octets.len();
        self.stream(from, to, length, Happening::Offer(from, to, join, octets));
    }

    fn offered(&mut self, from: usize, to: usize, join: bool, octets: &[u8]) {
        if !self.is_awake(to) {
            return;
        }
        let member = &mut self.members[to];
        let mut answer = Vec::new();
        (member.swim).write_exchange(join, true, &mut member.above, &mut answer);
        let length = answer.len();
        self.stream(to, from, length, Happening::Answer(to, from, answer));
        self.merge(from, to, octets);
    }

    fn merge(&mut self, from: usize, to: usize, octets: &[u8]) {
        if !self.is_awake(to) {
            return;
        }
        let message = StreamMessage::decode(octets).expect("a sent message decodes");
        let StreamMessage::PushPull(remote) = message else {
            panic!("an exchange is expected");
        };
        let from = address_of(from);
        self.handle(to, Input::Exchange { from, remote });
    }

    /// Sends an event over a stream, which needs both directions to work.
    fn stream(&mut self, from: usize, to: usize, octets: usize, what: Happening) {
        self.traffic.streams += 1;
        self.traffic.stream_octets += octets as u64;
        if self.is_lost(from, to) || self.cuts.contains(&(to, from)) {
            return;
        }
        let at = self.now + self.delay() + self.delay();
        self.calendar.add(at, what);
    }

    fn is_lost(&mut self, from: usize, to: usize) -> bool {
        self.cuts.contains(&(from, to)) || self.random.random_bool(self.conditions.loss)
    }

    fn delay(&mut self) -> Duration {
        let (least, most) = self.conditions.delay;
        least + self.random_time(most.saturating_sub(least))
    }

    /// Returns a random duration below the given maximum.
    pub(crate) fn random_time(&mut self, most: Duration) -> Duration {
        most.mul_f64(self.random.random())
    }
}
