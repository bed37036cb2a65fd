//! The membership protocol: probes, suspicion, dissemination and full-state exchange (SWIM with the
//! Lifeguard extensions, as memberlist speaks them).
//!
//! Pure: time comes in with each input, randomness from a seed, and what is to be done goes out in
//! [`Actions`]. What the layer above adds goes through [`Delegate`].
//!
//! `rumours` is the state machine of alive, suspect and dead messages, `merge` that of push/pulls;
//! `probe` detects failures; `claims` decides between two nodes with one name; `witness` reports
//! unreachable nodes early; `gossip` fills packets. They share `members`, the table of nodes, and
//! `broadcast`, the queue of what is to be told.
//!
//! **Invariant**: same seed and same inputs give the same actions; no order of a hash table and no
//! other clock or random source comes into it.

mod broadcast;
mod claims;
mod config;
mod delegate;
mod gossip;
mod members;
mod merge;
mod probe;
mod room;
mod rumours;
mod suspicion;
#[cfg(test)]
mod tests;
mod witness;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

pub use super::node::{Name, State};
pub use super::notice::Verdict;
pub use broadcast::Broadcasts;
pub use config::Config;
pub use delegate::{Delegate, Event};
pub(crate) use room::PART_OCTETS;
pub use room::Room;
pub use suspicion::Bounds;
pub use witness::WitnessInput;

use super::actions::{Actions, Time};
use super::admission::Refusal;
use super::wire::{Alive, META_OCTETS_MAX, Message, Ping, PushPull, Source, Versions};
use claims::Claims;
use delegate::Turn;
use members::{Members, Slot};
use probe::Probes;
use witness::WitnessState;

/// A node's description of itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// Its name.
    pub name: Name,
    /// Where it listens, over UDP and TCP.
    pub address: SocketAddr,
    /// What the layer above says of it.
    pub meta: Arc<[u8]>,
    /// What it speaks.
    pub versions: Versions,
}

impl Node {
    /// Makes the message that says that this node lives.
    fn alive(&self, incarnation: u32) -> Alive<'_> {
        Alive {
            incarnation,
            node: &self.name,
            address: self.address,
            meta: &self.meta,
            versions: self.versions,
        }
    }

    /// Names this node as the receiver of an answer.
    fn source(&self) -> Source<'_> {
        let (address, node) = (self.address, &*self.name);
        Source { address, node }
    }

    /// Makes this node's ping for `node`.
    fn ping<'a>(&'a self, node: &'a str, sequence: u32) -> Message<'a> {
        Message::Ping(Ping {
            sequence,
            node,
            source: Some(self.source()),
        })
    }
}

/// Probe intervals within which any other live node is heard: it answers probes, and sends its own.
const SILENT_PROBES: u32 = 3;

/// An input of the protocol.
#[derive(Debug)]
pub enum Input<'a> {
    /// A message of a packet.
    Packet {
        /// Where the packet came from.
        from: SocketAddr,
        /// The message.
        message: Message<'a>,
    },
    /// A ping over a stream was answered.
    StreamAck {
        /// Of the ping.
        sequence: u32,
    },
    /// A ping over a stream was refused by the host: no process listens where the node was.
    StreamRefused {
        /// Of the ping.
        sequence: u32,
    },
    /// The other side of a push/pull, whichever side began it.
    Exchange {
        /// The peer's address.
        from: SocketAddr,
        /// What it knows; `join` as the initiator had it.
        remote: PushPull<'a>,
    },
    /// Time has passed: [`Swim::deadline`] has come.
    Tick,
    /// This node says something else of itself from now on. Once it leaves, that has no effect.
    Update {
        /// The new meta, at most [`META_OCTETS_MAX`] octets.
        meta: Arc<[u8]>,
    },
    /// Another node has the id of this one, which may be gone.
    Challenge {
        /// Its name.
        node: &'a str,
    },
    /// Work for a witness, or the list of witnesses.
    Witness(WitnessInput),
    /// This node goes: it says so, and refutes nothing any more.
    Leave,
}

/// Why an exchange or an update had no effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InputError {
    /// The admission refused the other side of a join.
    #[error("{0}")]
    Refused(#[from] Refusal),
    /// A node speaks no version that all in the pool speak.
    #[error("{0}")]
    Versions(String),
    /// The meta is longer than peers accept.
    #[error("meta has {octets} octets, at most {META_OCTETS_MAX} are allowed")]
    Meta {
        /// Octets that it has.
        octets: usize,
    },
}

/// Whether this node is on its way out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeavePhase {
    No,
    /// It is still being told.
    Telling,
    /// It has been told.
    Told,
}

/// When something happens regularly; `None` for never.
#[derive(Clone, Copy, Debug)]
struct Schedule {
    gossip: Time,
    push_pull: Option<Time>,
    /// Nodes that were known at the last push/pull of this node.
    nodes: usize,
    /// Push/pulls that still come early because the pool has grown fast.
    early: u32,
}

/// Buffers that are kept, so that answering a ping allocates nothing.
#[derive(Debug, Default)]
struct Buffers {
    /// A message being written.
    message: Vec<u8>,
    /// What the layer above adds to an answer.
    payload: Vec<u8>,
    /// What rides along, one after the other, and how long each is.
    riding: Vec<u8>,
    lengths: Vec<u16>,
    /// Nodes drawn.
    chosen: Vec<Slot>,
}

impl Buffers {
    /// Begins a packet with `message`.
    fn begin(&mut self, message: &Message<'_>) {
        self.message.clear();
        message.encode(&mut self.message);
        self.lengths.clear();
        self.riding.clear();
    }
}

/// How often something went wrong since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Troubles {
    /// Probes of this node that got no ack.
    pub probes_failed: u64,
    /// Nodes that became suspect, on any node's word.
    pub suspicions: u64,
}

/// The protocol of one pool.
#[derive(Debug)]
pub struct Swim {
    config: Config,
    members: Members,
    queue: Broadcasts,
    probes: Probes,
    claims: Claims,
    witnessing: WitnessState,
    /// Whether the others say that another node has this one's name.
    displaced: bool,
    schedule: Schedule,
    random: SmallRng,
    /// How unwell this node thinks it is.
    score: u32,
    leaving: LeavePhase,
    troubles: Troubles,
    /// When something strange may be logged again.
    quiet_until: Time,
    /// When another node was last heard.
    heard: Time,
    buffers: Buffers,
}

impl Swim {
    /// A pool of one: this node, alive with incarnation 1. All random choices follow from `seed`.
    pub fn new(config: Config, own: Node, seed: u64, now: Time) -> Self {
        let mut random = SmallRng::seed_from_u64(seed);
        // Agents that are started together must not work in step.
        let mut stagger = |interval: Duration| now + interval.mul_f64(random.random());
        let first_probe = stagger(config.probe_interval);
        let schedule = Schedule {
            gossip: stagger(config.gossip_interval),
            push_pull: (!config.push_pull_interval.is_zero())
                .then(|| stagger(config.push_pull_interval)),
            nodes: 1,
            early: 0,
        };
        let mut swim = Self {
            members: Members::new(own, now),
            queue: Broadcasts::new(),
            probes: Probes::new(first_probe, random.random()),
            claims: Claims::default(),
            witnessing: WitnessState::default(),
            displaced: false,
            schedule,
            random,
            score: 0,
            leaving: LeavePhase::No,
            troubles: Troubles::default(),
            quiet_until: now,
            heard: now,
            buffers: Buffers::default(),
            config,
        };
        // The node that it joins passes it on, but only a few times, and the dead may get those.
        swim.say_alive(0);
        swim
    }

    /// Takes `nodes` for alive with incarnation 1, without a broadcast: a simulation starts a large
    /// pool so. Skips names that are known.
    pub fn assume_alive(&mut self, nodes: &[Node], now: Time) {
        self.members.reserve(nodes.len());
        for node in nodes {
            if self.members.find(&node.name).is_some() {
                continue;
            }
            let slot = self.members.insert(node.clone(), now, &mut self.random);
            self.members.set_state(slot, State::Alive, now);
            if let Some(record) = self.members.get_mut(slot) {
                record.incarnation = 1;
            }
        }
        self.queue.prune(0);
        self.schedule.nodes = self.len();
        let every = self.config.push_pull_every(self.len());
        self.schedule.push_pull = every.map(|every| now + every.mul_f64(self.random.random()));
    }

    /// Takes one input; what is to be done is appended to `actions`.
    ///
    /// # Errors
    /// An exchange or update was refused as a whole. Other inputs do not fail.
    pub fn handle(
        &mut self,
        now: Time,
        input: Input<'_>,
        delegate: &mut dyn Delegate,
        actions: &mut Actions,
    ) -> Result<(), InputError> {
        let mut turn = Turn {
            now,
            delegate,
            actions,
        };
        // Exchanges do not count: a node may be told to join itself.
        if matches!(input, Input::Packet { .. } | Input::StreamAck { .. }) {
            self.heard = now;
        }
        match input {
            Input::Packet { from, message } => self.message(&mut turn, from, &message),
            Input::StreamAck { sequence } => self.stream_acked(&mut turn, sequence),
            Input::StreamRefused { sequence } => self.stream_refused(&mut turn, sequence),
            Input::Exchange { from, remote } => return self.merge(&mut turn, from, &remote),
            Input::Tick => self.tick(&mut turn),
            Input::Update { meta } => return self.update(meta),
            Input::Challenge { node } => self.challenge(&mut turn, node),
            Input::Witness(input) => self.witness_input(now, input),
            Input::Leave => self.leave(&mut turn),
        }
        Ok(())
    }

    /// When [`Input::Tick`] is due next.
    pub fn deadline(&self) -> Time {
        let regular = self.schedule.gossip.min(self.probes.deadline());
        let others = [
            self.schedule.push_pull,
            self.members.next_suspicion().map(|(end, _)| end),
            self.claims.deadline(),
            self.witnessing.next_beat,
        ];
        others.into_iter().flatten().fold(regular, Time::min)
    }

    /// This node.
    pub fn own(&self) -> &Node {
        &self.members.own().node
    }

    /// Nodes that are known, dead ones too: what time-outs and retransmits depend on.
    #[expect(clippy::len_without_is_empty, reason = "this node is always known")]
    pub fn len(&self) -> usize {
        self.members.len()
    }

    /// All nodes that are known and how they stand, this one first, the others in no particular order.
    pub fn nodes(&self) -> impl Iterator<Item = (&Node, State)> {
        self.members
            .iter()
            .map(|record| (&record.node, record.state()))
    }

    /// A node that is known, how it stands, and its incarnation.
    pub fn find(&self, name: &str) -> Option<(&Node, State, u32)> {
        let (_, record) = self.members.by_name(name)?;
        Some((&record.node, record.state(), record.incarnation))
    }

    /// Forgets a node that is dead or gone: the layer above has reaped it.
    pub fn forget(&mut self, name: &str) {
        if let Some((slot, record)) = self.members.by_name(name)
            && !record.is_live()
        {
            self.members.remove(slot);
        }
    }

    /// Whether no node has been heard for several probes. Each node that is alive and not cut off
    /// from this one would have been by then; none has failed so soon.
    pub fn is_silent(&self, now: Time) -> bool {
        now.saturating_sub(self.heard) > self.config.probe_interval * SILENT_PROBES
    }

    /// Whether a node at `ip` was refused the name of another one that answers.
    pub fn refuses(&self, name: &str, ip: std::net::IpAddr) -> bool {
        let known = self.members.by_name(name);
        let there = known.is_some_and(|(_, record)| record.node.address.ip() == ip);
        !there && self.claims.refuses(name, ip)
    }

    /// Whether the others say that another node has this one's name: what this one says under that
    /// name would be taken for the other's word.
    pub fn is_displaced(&self) -> bool {
        self.displaced
    }

    /// What went wrong since the start.
    pub fn troubles(&self) -> Troubles {
        self.troubles
    }

    /// How unwell this node thinks it is: 0 (well) to 7.
    pub fn health_score(&self) -> u32 {
        self.score
    }

    /// Times that a broadcast is sent in a pool as large as this one.
    pub fn transmits_max(&self) -> u32 {
        self.config.transmits_max(self.len())
    }

    fn message(&mut self, turn: &mut Turn<'_>, from: SocketAddr, message: &Message<'_>) {
        match message {
            Message::Ping(ping) => self.pinged(turn, from, ping),
            Message::IndirectPing(ask) => self.asked(turn, from, ask),
            Message::Ack(ack) => self.acked(turn, ack),
            Message::Nack { sequence } => {
                self.probes.nacked(*sequence);
                self.witnessing.nacked(*sequence);
            }
            Message::Suspect(accusation) => self.suspect(turn, accusation),
            Message::Alive(alive) => self.alive(turn, alive),
            Message::Dead(accusation) => self.dead(turn, accusation),
            Message::User(octets) => turn.event(Event::User { from, octets }),
        }
    }

    fn tick(&mut self, turn: &mut Turn<'_>) {
        let late = turn.now.saturating_sub(self.deadline());
        if late > self.config.probe_interval {
            // This node has not run. Its pause must not count as the silence of others.
            self.members.postpone_suspicions(late);
            self.probes.postpone(late);
            self.claims.postpone(late);
        }
        self.probe_tick(turn);
        self.claim_tick(turn);
        self.witness_tick(turn);
        while let Some((end, slot)) = self.members.next_suspicion() {
            if end > turn.now {
                break;
            }
            self.declare_dead(turn, slot);
        }
        if self.schedule.gossip <= turn.now {
            self.schedule.gossip =
                next(self.schedule.gossip, self.config.gossip_interval, turn.now);
            self.gossip(turn);
            self.catch_up(turn.now);
        }
        if self.schedule.push_pull.is_some_and(|due| due <= turn.now) {
            self.push_pull(turn);
        }
    }

    /// Whether something strange may be logged: not more often than every minute, so that a peer
    /// cannot fill a disk.
    fn may_log(&mut self, now: Time) -> bool {
        let may = self.quiet_until <= now;
        if may {
            self.quiet_until = now + Duration::from_secs(60);
        }
        may
    }
}

/// The next of a regular series of times; missed ones are not made up for.
fn next(due: Time, interval: Duration, now: Time) -> Time {
    let next = due + interval;
    if next > now { next } else { now + interval }
}
