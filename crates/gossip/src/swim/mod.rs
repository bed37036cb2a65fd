//! The membership protocol: probes, suspicion, dissemination and push/pull state exchange (SWIM
//! with the Lifeguard extensions, as in memberlist).
//!
//! The protocol is pure: time arrives with each input, randomness derives from a seed, and side
//! effects are returned in [`Actions`]. The layer above hooks in through [`Delegate`].
//!
//! `rumours` handles alive, suspect and dead messages, and `merge` handles push/pulls. `probe`
//! detects failures, `claims` resolves name conflicts, `witness` reports unreachable nodes early,
//! and `gossip` fills packets. They share the node table in `members` and the retransmit queue in
//! `broadcast`.
//!
//! **Invariant**: the same seed and inputs produce the same actions. Nothing depends on hash table
//! order or on any other clock or random source.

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
    /// The node's name.
    pub name: Name,
    /// The node's UDP and TCP address.
    pub address: SocketAddr,
    /// Opaque metadata from the layer above.
    pub meta: Arc<[u8]>,
    /// The protocol versions that the node supports.
    pub versions: Versions,
}

impl Node {
    /// Builds the alive message for this node.
    fn alive(&self, incarnation: u32) -> Alive<'_> {
        Alive {
            incarnation,
            node: &self.name,
            address: self.address,
            meta: &self.meta,
            versions: self.versions,
        }
    }

    /// Returns this node as the reply address of a ping.
    fn source(&self) -> Source<'_> {
        let (address, node) = (self.address, &*self.name);
        Source { address, node }
    }

    /// Builds a ping from this node to `node`.
    fn ping<'a>(&'a self, node: &'a str, sequence: u32) -> Message<'a> {
        Message::Ping(Ping {
            sequence,
            node,
            source: Some(self.source()),
        })
    }
}

/// Number of probe intervals within which some live peer must be heard, since peers both ack and
/// send probes.
const SILENT_PROBES: u32 = 3;

/// An input to the SWIM protocol.
#[derive(Debug)]
pub enum Input<'a> {
    /// One message from a packet.
    Packet {
        /// Where the packet came from.
        from: SocketAddr,
        /// The message.
        message: Message<'a>,
    },
    /// A TCP ping was acked.
    StreamAck {
        /// The sequence number of the ping.
        sequence: u32,
    },
    /// The host refused a TCP ping's connection, so no process listens at the node's address.
    StreamRefused {
        /// The sequence number of the ping.
        sequence: u32,
    },
    /// The remote side of a push/pull, whichever side started it.
    Exchange {
        /// The peer's address.
        from: SocketAddr,
        /// The peer's state, with `join` as set by the initiator.
        remote: PushPull<'a>,
    },
    /// [`Swim::deadline`] has been reached.
    Tick,
    /// Replace this node's meta. Has no effect once the node is leaving.
    Update {
        /// The new meta, at most [`META_OCTETS_MAX`] octets.
        meta: Arc<[u8]>,
    },
    /// Another node now uses the ID of `node`, so check whether `node` is still alive.
    Challenge {
        /// The name of the node to check.
        node: &'a str,
    },
    /// An input for the fast prober.
    Witness(WitnessInput),
    /// Announce this node's departure and stop refuting.
    Leave,
}

/// Why a push/pull or an update was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InputError {
    /// Admission rejected the other side of a join.
    #[error("{0}")]
    Refused(#[from] Refusal),
    /// A node has no protocol version in common with the pool.
    #[error("{0}")]
    Versions(String),
    /// The meta is larger than peers accept.
    #[error("meta has {octets} octets, at most {META_OCTETS_MAX} are allowed")]
    Meta {
        /// Its size in bytes.
        octets: usize,
    },
}

/// The progress of this node's departure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeavePhase {
    No,
    /// The departure is being broadcast.
    Telling,
    /// The broadcast has finished.
    Told,
}

/// The next due times of periodic work; `None` means never.
#[derive(Clone, Copy, Debug)]
struct Schedule {
    gossip: Time,
    push_pull: Option<Time>,
    /// Number of known nodes at this node's last push/pull.
    nodes: usize,
    /// Remaining push/pulls that run early because the pool has grown quickly.
    early: u32,
}

/// Reusable buffers, so that acking a ping does not allocate.
#[derive(Debug, Default)]
struct Buffers {
    /// The message being encoded.
    message: Vec<u8>,
    /// The ack payload from the layer above.
    payload: Vec<u8>,
    /// The piggybacked broadcasts, concatenated. `lengths` holds the size of each.
    riding: Vec<u8>,
    lengths: Vec<u16>,
    /// Randomly selected nodes.
    chosen: Vec<Slot>,
}

impl Buffers {
    /// Starts a new packet with `message`.
    fn begin(&mut self, message: &Message<'_>) {
        self.message.clear();
        message.encode(&mut self.message);
        self.lengths.clear();
        self.riding.clear();
    }
}

/// Failure counters since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Troubles {
    /// Probes sent by this node that were not acked.
    pub probes_failed: u64,
    /// Nodes that became suspect, whoever reported them.
    pub suspicions: u64,
}

/// The SWIM state machine of one pool.
#[derive(Debug)]
pub struct Swim {
    config: Config,
    members: Members,
    queue: Broadcasts,
    probes: Probes,
    claims: Claims,
    witnessing: WitnessState,
    /// Whether peers report that another node holds this node's name.
    displaced: bool,
    schedule: Schedule,
    random: SmallRng,
    /// The Lifeguard local health score; higher is worse.
    score: u32,
    leaving: LeavePhase,
    troubles: Troubles,
    /// Suppresses warnings about unusual input until this time.
    quiet_until: Time,
    /// When another node was last heard.
    heard: Time,
    buffers: Buffers,
}

impl Swim {
    /// Creates a pool that contains only this node, alive at incarnation 1. All random choices
    /// derive from `seed`.
    pub fn new(config: Config, own: Node, seed: u64, now: Time) -> Self {
        let mut random = SmallRng::seed_from_u64(seed);
        // Stagger the timers, so that agents started together do not run in lockstep.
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
        // The joined peer gossips this node too, but only a few times, and dead nodes may get
        // those.
        swim.say_alive(0);
        swim
    }

    /// Adds `nodes` as alive at incarnation 1 without broadcasting, skipping known names. The
    /// simulator uses this to start a large pool.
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

    /// Handles one input and appends the resulting actions to `actions`.
    ///
    /// # Errors
    /// A push/pull or an update was rejected as a whole. Other inputs never fail.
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
        // Push/pulls do not count as hearing a peer, because a node may be told to join itself.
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

    /// Returns when the next [`Input::Tick`] is due.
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

    /// Returns the local node.
    pub fn own(&self) -> &Node {
        &self.members.own().node
    }

    /// Returns the number of known nodes, including dead ones. Timeouts and retransmits scale with
    /// it.
    #[expect(clippy::len_without_is_empty, reason = "this node is always known")]
    pub fn len(&self) -> usize {
        self.members.len()
    }

    /// Iterates over all known nodes and their states: the local node first, the others in no
    /// particular order.
    pub fn nodes(&self) -> impl Iterator<Item = (&Node, State)> {
        self.members
            .iter()
            .map(|record| (&record.node, record.state()))
    }

    /// Looks up a node, its state and its incarnation by name.
    pub fn find(&self, name: &str) -> Option<(&Node, State, u32)> {
        let (_, record) = self.members.by_name(name)?;
        Some((&record.node, record.state(), record.incarnation))
    }

    /// Removes a dead or left node that the layer above has reaped.
    pub fn forget(&mut self, name: &str) {
        if let Some((slot, record)) = self.members.by_name(name)
            && !record.is_live()
        {
            self.members.remove(slot);
        }
    }

    /// Whether no peer has been heard for several probe intervals. Any live, reachable peer would
    /// have been heard by then, and none would have been declared failed yet.
    pub fn is_silent(&self, now: Time) -> bool {
        now.saturating_sub(self.heard) > self.config.probe_interval * SILENT_PROBES
    }

    /// Whether a node at `ip` was denied `name` because its current holder still responds.
    pub fn refuses(&self, name: &str, ip: std::net::IpAddr) -> bool {
        let known = self.members.by_name(name);
        let there = known.is_some_and(|(_, record)| record.node.address.ip() == ip);
        !there && self.claims.refuses(name, ip)
    }

    /// Whether peers report that another node holds this node's name. Messages sent under that name
    /// would be attributed to the other node.
    pub fn is_displaced(&self) -> bool {
        self.displaced
    }

    /// Returns the failure counters.
    pub fn troubles(&self) -> Troubles {
        self.troubles
    }

    /// Returns the Lifeguard local health score, from 0 (healthy) to 7.
    pub fn health_score(&self) -> u32 {
        self.score
    }

    /// Returns how many times each broadcast is sent at the current pool size.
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
            // This process was stalled. Extend the deadlines, so that the stall is not blamed on
            // peers.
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

    /// Whether a warning about unusual input may be logged. Limited to once a minute, so that a
    /// peer cannot fill the disk.
    fn may_log(&mut self, now: Time) -> bool {
        let may = self.quiet_until <= now;
        if may {
            self.quiet_until = now + Duration::from_secs(60);
        }
        may
    }
}

/// Returns the next due time of a periodic task. Missed runs are skipped.
fn next(due: Time, interval: Duration, now: Time) -> Time {
    let next = due + interval;
    if next > now { next } else { now + interval }
}
