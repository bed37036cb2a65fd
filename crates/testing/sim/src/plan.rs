//! What a seed chooses before a run starts: the cluster, its settings and the faults.
//!
//! **Invariant**: leaving out some faults changes nothing else in the plan, so a list of faults can
//! be shrunk.

use std::fmt;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use strum::VariantArray as _;

/// Faults start within this time after the cluster has formed.
pub(crate) const FAULT_PHASE: Duration = Duration::from_secs(45);
/// No clock runs faster than true time by more than this.
pub(crate) const MAX_DRIFT_PERCENT: u32 = 10;

/// Everything about a run that is known before it starts.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) cluster: Cluster,
    pub(crate) faults: Vec<Fault>,
}

/// The agents and their settings. Agents are numbered from 0, the servers first.
#[derive(Clone, Debug)]
pub(crate) struct Cluster {
    pub(crate) servers: usize,
    pub(crate) clients: usize,
    /// Whether ACLs are on, and deny by default.
    pub(crate) has_acls: bool,
    /// Whether agents need a join secret, and use TLS and encrypted gossip.
    pub(crate) is_closed: bool,
    /// Each server's `performance.raft_multiplier`.
    pub(crate) raft_multipliers: Vec<u8>,
    pub(crate) snapshot_threshold: u64,
    pub(crate) trailing_logs: u64,
    /// The latency of a healthy link is up to this many ms.
    pub(crate) max_latency_ms: u64,
}

/// Something that goes wrong, or that an operator does.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Fault {
    /// The position in the seed's full list of faults.
    pub(crate) number: usize,
    pub(crate) kind: FaultKind,
    pub(crate) target: Target,
    /// The time since the cluster formed.
    pub(crate) start: Duration,
    pub(crate) duration: Duration,
    /// Decides the details, such as which links are cut.
    pub(crate) seed: u64,
}

/// The agent that a fault strikes. It is looked up when the fault starts.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Target {
    Leader,
    /// The server at this position among those that do not lead, modulo their number.
    Follower(usize),
    Agent(usize),
}

/// The kinds of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display, strum::VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub(crate) enum FaultKind {
    /// The target reaches no other agent.
    Isolate,
    /// The target and some others cannot reach the rest.
    Split,
    /// Any subset of the links is cut, each direction by itself.
    CutLinks,
    /// The target can send but not receive, or the reverse.
    OneWay,
    /// Packets to the target's RPC or gossip port are dropped.
    DropPort,
    /// New connections to the target's RPC or gossip port are refused.
    RefusePort,
    /// All links lose packets.
    Loss,
    /// The target's packets are delayed.
    Delay,
    /// The target's connections are reset.
    ResetConnections,
    /// The process is killed. Its unsynced writes survive.
    Kill,
    /// The machine loses its power, possibly between two writes to its disk.
    PowerFailure,
    /// All machines lose their power.
    Blackout,
    /// The agent gets SIGUSR2, and starts again.
    Restart,
    /// The agent stops without leaving, and starts again.
    Stop,
    /// The agent leaves the cluster, and joins again.
    Leave,
    /// A server loses its Raft directory, and keeps its node ID.
    WipeLog,
    /// A machine is replaced by an empty one with the same name and address.
    Replace,
    SlowDisk,
    FullDisk,
    /// The process is paused.
    Pause,
    /// The machine is suspended.
    Suspend,
    /// The wall clock jumps, and jumps back when the fault ends.
    ClockJump,
    /// The clocks run up to 10 % fast.
    FastClock,
    /// The code of all agents takes some of its rare branches.
    RareBranches,
    /// An operator transfers the leadership.
    TransferLeader,
    /// An operator saves a snapshot, and restores it when the fault ends.
    Restore,
    /// An operator replaces the gossip key of a closed cluster.
    RotateGossipKey,
}

impl Plan {
    /// Draws the plan of `seed`.
    pub(crate) fn new(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let cluster = Cluster::draw(&mut random);
        let faults = draw_faults(&cluster, &mut random);
        Self { cluster, faults }
    }
}

impl Cluster {
    fn draw(random: &mut StdRng) -> Self {
        let servers = pick(random, &[1, 3, 3, 3, 3, 5]);
        Self {
            servers,
            clients: pick(random, &[0, 1, 1, 2, 2, 3, 5]),
            has_acls: random.random_bool(0.5),
            is_closed: random.random_bool(0.25),
            raft_multipliers: (0..servers).map(|_| pick(random, &[1, 5, 5, 10])).collect(),
            // Mostly small, so that snapshots are taken and sent all the time.
            snapshot_threshold: pick(random, &[16, 64, 256, 65_536]),
            trailing_logs: pick(random, &[1, 16, 128, 10_240]),
            max_latency_ms: pick(random, &[0, 1, 5]),
        }
    }

    pub(crate) fn agents(&self) -> usize {
        self.servers + self.clients
    }

    /// Returns the node name of an agent: `s1`, `s2`, … and `c1`, `c2`, ….
    pub(crate) fn name(&self, agent: usize) -> String {
        match agent.checked_sub(self.servers) {
            Some(client) => format!("c{}", client + 1),
            None => format!("s{}", agent + 1),
        }
    }
}

impl fmt::Display for Cluster {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} servers, {} client agents", self.servers, self.clients)?;
        if self.has_acls {
            write!(formatter, ", ACLs")?;
        }
        if self.is_closed {
            write!(formatter, ", closed")?;
        }
        write!(formatter, ", a snapshot every {} entries", self.snapshot_threshold)
    }
}

fn draw_faults(cluster: &Cluster, random: &mut StdRng) -> Vec<Fault> {
    // A run with few kinds of faults goes deeper than one with all of them.
    let kind_count = random.random_range(2..=7);
    let kinds: Vec<_> = FaultKind::VARIANTS.sample(random, kind_count).copied().collect();

    let mut faults = Vec::new();
    let mut start = Duration::ZERO;
    loop {
        // Faults come in bursts, because most bugs need a second fault during the first.
        let max_gap_ms = pick(random, &[50, 1_000, 1_000, 8_000, 15_000]);
        start += Duration::from_millis(random.random_range(1..=max_gap_ms));
        if start >= FAULT_PHASE {
            return faults;
        }

        let target = match random.random_range(0..3) {
            0 => Target::Leader,
            1 => Target::Follower(random.random_range(0..cluster.servers)),
            _ => Target::Agent(random.random_range(0..cluster.agents())),
        };
        // These lie around the timeouts of the lease, of an election and of gossip.
        let max_duration_ms = pick(random, &[100, 1_000, 5_000, 20_000]);
        faults.push(Fault {
            number: faults.len(),
            kind: pick(random, &kinds),
            target,
            start,
            duration: Duration::from_millis(random.random_range(10..=max_duration_ms)),
            seed: random.random(),
        });
    }
}

/// Picks one of `choices`, which must not be empty.
pub(crate) fn pick<T: Copy>(random: &mut impl rand::Rng, choices: &[T]) -> T {
    *choices.choose(random).expect("there is a choice")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hundred_seeds_have_every_kind_of_fault() {
        let plans: Vec<_> = (0..100).map(Plan::new).collect();
        for kind in FaultKind::VARIANTS {
            let mut faults = plans.iter().flat_map(|plan| &plan.faults);
            assert!(faults.any(|fault| fault.kind == *kind), "{kind}");
        }
    }
}
