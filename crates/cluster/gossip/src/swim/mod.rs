//! The membership protocol: probes, suspicion, dissemination and push/pull state exchange (SWIM
//! with the Lifeguard extensions, as in memberlist).
//!
//! The protocol is pure: time arrives with each input, randomness derives from a seed, and side
//! effects are returned in [`Actions`]. The layer above, serf, hooks in through the [`Delegate`]
//! trait. A node's *meta* is the opaque metadata in which serf stores the node's tags.
//!
//! `state_updates` handles alive, suspect and dead messages, and `merge` handles push/pulls.
//! `probe` detects failures, `name_conflicts` resolves name conflicts, `fast_probe` reports
//! unreachable nodes early, and `gossip` fills packets. They share the node table in `members` and
//! the retransmit queue in `broadcast`.
//!
//! **Invariant**: the same seed and inputs produce the same actions. Nothing depends on hash table
//! order or on any other clock or random source.

mod broadcast;
mod config;
mod delegate;
mod fast_probe;
mod fast_prober;
mod gossip;
mod members;
mod merge;
mod name_claims;
mod name_conflicts;
mod node;
mod packet_budget;
mod probe;
mod probe_state;
mod state_updates;
mod suspicion;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use fast_prober::FastProber;
use name_claims::NameClaims;
use probe_state::Probes;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

pub use super::node::{Name, SwimState};
pub use super::notice::Reachability;
pub use broadcast::BroadcastQueue;
pub use config::SwimConfig;
pub use delegate::{Delegate, Event};
pub use fast_prober::FastProbeInput;
pub use node::Node;
pub(crate) use packet_budget::PART_HEADER_BYTES;
pub use packet_budget::PacketBudget;
pub use suspicion::SuspicionBounds;

use super::actions::{Actions, Time};
use super::admission::AdmissionError;
use super::wire::{MAX_META_BYTES, Message, PushPull};
use delegate::StepContext;
use members::{NodeTable, Slot};

/// Number of probe intervals without a message from any peer after which this node counts as
/// isolated. Live peers both ack and send probes, so some message arrives within that time.
const ISOLATION_PROBES: u32 = 3;

/// Minimum interval between warnings about unusual input.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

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
    /// The state that a peer sent in a push/pull, whichever node started the exchange.
    PushPull {
        /// The peer's address.
        from: SocketAddr,
        /// The peer's state, with `join` as set by the initiator.
        remote: PushPull<'a>,
    },
    /// [`Swim::deadline`] has been reached.
    Tick,
    /// Replace this node's meta. Has no effect once the node is leaving.
    Update {
        /// The new meta, at most [`MAX_META_BYTES`] bytes.
        meta: Arc<[u8]>,
    },
    /// Another node now uses the node ID of `node` (which serf reads from the tags), so check
    /// whether `node` is still alive.
    Challenge {
        /// The name of the node to check.
        node: &'a str,
    },
    /// An input for the fast prober, with which servers find unreachable nodes before SWIM declares
    /// them dead.
    FastProbe(FastProbeInput),
    /// Announce this node's departure, and stop refuting reports that it is suspect or dead.
    Leave,
}

/// What the local node knows about a node.
#[derive(Clone, Copy, Debug)]
pub struct KnownNode<'a> {
    /// Its name, address, metadata and versions.
    pub node: &'a Node,
    /// Its state.
    pub state: SwimState,
    /// Its incarnation number.
    pub incarnation: u32,
}

/// Why a push/pull or an update was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SwimError {
    /// The delegate's admission check rejected the nodes on the other side of a join.
    #[error("{0}")]
    Rejected(#[from] AdmissionError),
    /// A node has no protocol version in common with the pool.
    #[error(
        "node {node:?} speaks version {version} of the {protocol}, all others speak {min} to {max}"
    )]
    IncompatibleVersions {
        /// The node's name.
        node: String,
        /// The name of the protocol.
        protocol: &'static str,
        /// The version that the node speaks.
        version: u8,
        /// The lowest version that all others support.
        min: u8,
        /// The highest version that all others support.
        max: u8,
    },
    /// The meta is larger than peers accept.
    #[error("meta has {bytes} bytes, at most {MAX_META_BYTES} are allowed")]
    MetaTooLarge {
        /// Its size in bytes.
        bytes: usize,
    },
}

/// The progress of this node's departure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeavePhase {
    NotLeaving,
    /// The departure is being broadcast.
    Broadcasting,
    /// The broadcast has finished.
    Done,
}

/// When the next gossip round and push/pull are due. `push_pull` is `None` if push/pulls are
/// disabled.
#[derive(Clone, Copy, Debug)]
struct Schedule {
    gossip: Time,
    push_pull: Option<Time>,
    /// Number of known nodes at this node's last push/pull, from which growth is measured.
    last_pool_size: usize,
    /// Number of remaining push/pulls that run early because the pool has grown quickly.
    early_push_pulls: u32,
}

/// Reusable buffers, so that acking a ping does not allocate.
#[derive(Debug, Default)]
struct Buffers {
    /// The message being encoded.
    message: Vec<u8>,
    /// The ack payload from the layer above.
    payload: Vec<u8>,
    /// The piggybacked broadcasts, concatenated. `lengths` holds the size of each.
    piggyback: Vec<u8>,
    lengths: Vec<u16>,
    /// The result of the last call of `Swim::choose` or `Swim::choose_alive`.
    chosen: Vec<Slot>,
}

impl Buffers {
    /// Starts a new packet with `message`.
    fn start_packet(&mut self, message: &Message<'_>) {
        self.message.clear();
        message.encode(&mut self.message);
        self.lengths.clear();
        self.piggyback.clear();
    }
}

/// Failure counters since the pool started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FailureCounts {
    /// Probes sent by this node that were not acked.
    pub probes_failed: u64,
    /// Nodes that became suspect, whichever member reported them.
    pub suspicions: u64,
}

/// The SWIM state machine of one pool.
#[derive(Debug)]
pub struct Swim {
    config: SwimConfig,
    members: NodeTable,
    queue: BroadcastQueue,
    probes: Probes,
    name_claims: NameClaims,
    fast_prober: FastProber,
    /// Whether peers report that another node holds this node's name.
    displaced: bool,
    schedule: Schedule,
    random: SmallRng,
    /// The Lifeguard local health score; higher is worse.
    health_score: u32,
    leaving: LeavePhase,
    failures: FailureCounts,
    /// Until this time, warnings about unusual input are suppressed.
    quiet_until: Time,
    /// When a packet or TCP ack last arrived from another node.
    last_heard: Time,
    buffers: Buffers,
}

impl Swim {
    /// Creates a pool that contains only this node, alive at incarnation 1. All random choices
    /// derive from `seed`.
    pub fn new(config: SwimConfig, own: Node, seed: u64, now: Time) -> Self {
        let mut random = SmallRng::seed_from_u64(seed);
        // Stagger the timers, so that agents started together do not run in lockstep.
        let mut stagger = |interval: Duration| now + interval.mul_f64(random.random());
        let first_probe = stagger(config.probe_interval);
        let first_gossip = stagger(config.gossip_interval);
        let first_push_pull = if config.push_pull_interval.is_zero() {
            None
        } else {
            Some(stagger(config.push_pull_interval))
        };
        let schedule = Schedule {
            gossip: first_gossip,
            push_pull: first_push_pull,
            last_pool_size: 1,
            early_push_pulls: 0,
        };

        let mut swim = Self {
            members: NodeTable::new(own, now),
            queue: BroadcastQueue::new(),
            probes: Probes::new(first_probe, random.random()),
            name_claims: NameClaims::default(),
            fast_prober: FastProber::default(),
            displaced: false,
            schedule,
            random,
            health_score: 0,
            leaving: LeavePhase::NotLeaving,
            failures: FailureCounts::default(),
            quiet_until: now,
            last_heard: now,
            buffers: Buffers::default(),
            config,
        };

        // Announce this node. The peer that this node joins also gossips about the join, but only a
        // few times, and those packets may go to dead nodes.
        let previous_incarnation = 0;
        swim.broadcast_alive(previous_incarnation);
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
            self.members.set_state(slot, SwimState::Alive, now);
            self.members.set_incarnation(slot, 1);
        }

        // Empty the queue: `new` queued this node's alive message, which a converged pool does not
        // need.
        self.queue.prune(0);

        self.schedule.last_pool_size = self.len();
        let interval = self.config.scaled_push_pull_interval(self.len());
        self.schedule.push_pull =
            interval.map(|interval| now + interval.mul_f64(self.random.random()));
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
    ) -> Result<(), SwimError> {
        let mut step = StepContext { now, delegate, actions };
        // Push/pulls do not count as hearing a peer, because a node may be configured to join
        // itself.
        if matches!(input, Input::Packet { .. } | Input::StreamAck { .. }) {
            self.last_heard = now;
        }

        match input {
            Input::Packet { from, message } => self.handle_message(&mut step, from, &message),
            Input::StreamAck { sequence } => self.on_stream_ack(&mut step, sequence),
            Input::StreamRefused { sequence } => self.on_stream_refused(&mut step, sequence),
            Input::PushPull { from, remote } => return self.merge(&mut step, from, &remote),
            Input::Tick => self.tick(&mut step),
            Input::Update { meta } => return self.update_meta(meta),
            Input::Challenge { node } => self.challenge(&mut step, node),
            Input::FastProbe(input) => self.handle_fast_probe_input(now, input),
            Input::Leave => self.leave(&mut step),
        }
        Ok(())
    }

    /// Returns when the next [`Input::Tick`] is due.
    pub fn deadline(&self) -> Time {
        let periodic = self.schedule.gossip.min(self.probes.deadline());
        let optional = [
            self.schedule.push_pull,
            self.members.next_suspicion().map(|(deadline, _)| deadline),
            self.name_claims.deadline(),
            self.fast_prober.next_beat,
        ];
        optional.into_iter().flatten().fold(periodic, Time::min)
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
    pub fn nodes(&self) -> impl Iterator<Item = (&Node, SwimState)> {
        self.members.iter().map(|record| (&record.node, record.state()))
    }

    /// Looks up a node by name.
    pub fn find(&self, name: &str) -> Option<KnownNode<'_>> {
        let (_, record) = self.members.by_name(name)?;
        Some(KnownNode {
            node: &record.node,
            state: record.state(),
            incarnation: record.incarnation,
        })
    }

    /// Removes a node that the layer above has dropped from its member list, unless the node is
    /// still alive or suspect.
    pub fn forget(&mut self, name: &str) {
        if let Some((slot, record)) = self.members.by_name(name)
            && !record.is_live()
        {
            self.members.remove(slot);
        }
    }

    /// Whether nothing has arrived from any peer for several probe intervals. That period is long
    /// enough to hear from any reachable peer, but it ends before this node would declare a silent
    /// peer dead.
    pub fn is_isolated(&self, now: Time) -> bool {
        now.saturating_sub(self.last_heard) > self.config.probe_interval * ISOLATION_PROBES
    }

    /// Whether a node at `ip` was denied `name` because the node that holds the name still
    /// responds.
    pub fn rejected_name_claim(&self, name: &str, ip: std::net::IpAddr) -> bool {
        // Only IP addresses are compared, so the holder's own IP address never counts as denied.
        let known = self.members.by_name(name);
        let is_holder = known.is_some_and(|(_, record)| record.node.address.ip() == ip);
        !is_holder && self.name_claims.is_rejected(name, ip)
    }

    /// Whether peers report that another node holds this node's name. Messages sent under that name
    /// would be attributed to the other node.
    pub fn is_displaced(&self) -> bool {
        self.displaced
    }

    /// Returns the failure counters.
    pub fn failure_counts(&self) -> FailureCounts {
        self.failures
    }

    /// Returns the Lifeguard local health score, from 0 (healthy) to 7.
    pub fn health_score(&self) -> u32 {
        self.health_score
    }

    fn handle_message(
        &mut self,
        step: &mut StepContext<'_>,
        from: SocketAddr,
        message: &Message<'_>,
    ) {
        match message {
            Message::Ping(ping) => self.on_ping(step, from, ping),
            Message::IndirectPing(request) => self.on_indirect_ping(step, from, request),
            Message::Ack(ack) => self.on_ack(step, ack),
            Message::Nack { sequence } => {
                // Regular and fast probes draw their sequence numbers from one counter, so at most
                // one of them matches.
                self.probes.on_nack(*sequence);
                self.fast_prober.on_nack(*sequence);
            }
            Message::Suspect(accusation) => self.on_suspect(step, accusation),
            Message::Alive(alive) => self.on_alive(step, alive),
            Message::Dead(accusation) => self.on_dead(step, accusation),
            Message::User(bytes) => step.notify(Event::User { from, bytes }),
        }
    }

    fn tick(&mut self, step: &mut StepContext<'_>) {
        let lag = step.now.saturating_sub(self.deadline());
        if lag > self.config.probe_interval {
            // This process was stalled. Extend the deadlines, so that the stall is not blamed on
            // peers.
            self.members.postpone_suspicions(lag);
            self.probes.postpone(lag);
            self.name_claims.postpone(lag);
        }

        self.probe_tick(step);
        self.claim_tick(step);
        self.fast_probe_tick(step);

        // Declaring a node dead clears its suspicion, so this loop makes progress.
        while let Some((deadline, slot)) = self.members.next_suspicion()
            && deadline <= step.now
        {
            self.declare_dead(step, slot);
        }

        if self.schedule.gossip <= step.now {
            self.schedule.gossip =
                next_due(self.schedule.gossip, self.config.gossip_interval, step.now);
            self.gossip(step);
            // Check for fast growth once per gossip round rather than for every new node.
            self.advance_push_pull_on_growth(step.now);
        }
        if self.schedule.push_pull.is_some_and(|due| due <= step.now) {
            self.push_pull(step);
        }
    }

    /// Whether a warning about unusual input may be logged. A result of `true` suppresses further
    /// warnings for a minute, so that a peer cannot fill the disk.
    fn may_log(&mut self, now: Time) -> bool {
        let allowed = self.quiet_until <= now;
        if allowed {
            self.quiet_until = now + WARNING_INTERVAL;
        }
        allowed
    }
}

/// Returns the next due time of a periodic task. Missed runs are skipped.
fn next_due(due: Time, interval: Duration, now: Time) -> Time {
    let next = due + interval;
    if next > now { next } else { now + interval }
}
