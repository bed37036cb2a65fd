//! What a seed chooses before a run starts: the cluster, its settings and the faults.
//!
//! **Invariant**: leaving out some faults changes nothing else in the plan, so a list of faults can
//! be shrunk.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::cluster::{Cluster, pick};

/// Faults start within this time after the cluster has formed.
pub(crate) const FAULT_PHASE: Duration = Duration::from_secs(45);
/// The duration of a permanent fault.
pub(crate) const FOREVER: Duration = Duration::from_secs(24 * 3_600);
/// No clock runs faster than true time by more than this.
pub(crate) const MAX_DRIFT_PERCENT: u32 = 10;
/// The seeds of `seeds.txt` that found their faults when all agents had gossip, and so keep it.
const GOSSIP_ONLY_SEEDS: &[u64] = &[
    2, 73, 81, 118, 128, 172, 196, 200, 285, 302, 2_000, 10_032, 10_159, 14_058, 14_180, 14_237,
    20_251, 30_077, 40_285, 40_526, 50_457,
];
/// Derives the random numbers that choose the agents without gossip, so that no other choice shifts.
const GOSSIP_SALT: u64 = 0x9e37_79b9_7f4a_7c15;

/// Everything about a run that is known before it starts.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) cluster: Cluster,
    pub(crate) faults: Vec<Fault>,
}

/// Something that goes wrong, or that an operator does.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Fault {
    /// The position in the seed's full list of faults.
    pub(crate) number: usize,
    pub(crate) kind: FaultKind,
    pub(crate) target: Target,
    pub(crate) start: Start,
    pub(crate) duration: Duration,
    /// Decides the details, such as which links are cut.
    pub(crate) seed: u64,
}

/// When a fault starts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Start {
    pub(crate) after: Event,
    pub(crate) delay: Duration,
}

/// Something that happens at most once in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Event {
    /// The agents start for the first time.
    Boot,
    /// The election with this number, counted from 0, is won in the primary datacenter.
    Election(u32),
    /// The cluster works, and the programs start.
    Formed,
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
    /// One server after another is isolated, beginning with the target.
    IsolateInTurn,
    /// The target and some others cannot reach the rest.
    Split,
    /// Any subset of the links is cut, each direction by itself.
    CutLinks,
    /// Each pair of agents loses and regains its link, again and again.
    Flap,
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
    /// A machine is replaced by an empty one with the same name and address. In a closed cluster, an
    /// operator locks the old one out, and creates a join secret for the new one.
    Replace,
    SlowDisk,
    FullDisk,
    /// Some of the target's writes and syncs fail.
    IoErrors,
    /// A bit changes in a server's log or in one of its snapshots.
    FlipBit,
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
    /// An operator replaces the gossip key of a closed cluster, and every other time its CA too.
    RotateGossipKey,
    /// A majority of the servers is lost, and an operator recovers the others with `peers.json`.
    Recover,
    /// All servers lose their logs, and an operator restores a snapshot onto them. In a closed cluster
    /// with ACLs they lose everything, and the operator uses `herald init -restore`.
    Rebuild,
}

/// Related kinds of faults.
struct Group {
    kinds: &'static [FaultKind],
    /// How many of them a run may have.
    counts: &'static [usize],
}

const GROUPS: [Group; 8] = {
    #[allow(clippy::enum_glob_use, reason = "the table names every variant")]
    use FaultKind::*;
    [
        Group {
            kinds: &[Isolate, IsolateInTurn, Split, CutLinks, OneWay, Flap],
            counts: &[0, 1, 1, 2],
        },
        Group { kinds: &[DropPort, RefusePort, Loss, Delay, ResetConnections], counts: &[0, 0, 1] },
        Group {
            kinds: &[Kill, PowerFailure, Blackout, Restart, Stop, Pause, Suspend],
            counts: &[1, 1, 2],
        },
        Group { kinds: &[Leave, WipeLog, Replace, FlipBit], counts: &[0, 1, 1, 2] },
        Group { kinds: &[SlowDisk, FullDisk, IoErrors], counts: &[0, 0, 1] },
        Group { kinds: &[ClockJump, FastClock], counts: &[0, 0, 0, 1] },
        Group { kinds: &[RareBranches], counts: &[0, 0, 1] },
        Group {
            kinds: &[TransferLeader, Restore, RotateGossipKey, Recover, Rebuild],
            counts: &[0, 0, 1, 2],
        },
    ]
};

/// The kinds that can be permanent, because they strike one agent only: those that silence it, and
/// those that leave it half working.
const PERMANENT_KINDS: [&[FaultKind]; 2] = [
    &[FaultKind::Isolate, FaultKind::Kill, FaultKind::PowerFailure, FaultKind::Pause],
    &[FaultKind::OneWay, FaultKind::DropPort, FaultKind::RefusePort, FaultKind::FullDisk],
];

impl Plan {
    /// Draws the plan of `seed`.
    pub(crate) fn new(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let mut cluster = Cluster::draw(&mut random);
        if !GOSSIP_ONLY_SEEDS.contains(&seed) {
            cluster.draw_without_gossip(&mut StdRng::seed_from_u64(seed ^ GOSSIP_SALT));
        }
        let faults = draw_faults(&cluster, &mut random);
        Self { cluster, faults }
    }
}

impl FaultKind {
    /// Returns whether the fault may cost a server its log, at once or when it next starts.
    pub(crate) fn endangers_log(self) -> bool {
        matches!(
            self,
            Self::WipeLog | Self::Replace | Self::FlipBit | Self::Recover | Self::Rebuild
        )
    }

    /// Returns whether the cluster needs all its other agents to get over the fault.
    pub(crate) fn needs_all_agents(self) -> bool {
        self.endangers_log() || matches!(self, Self::Leave | Self::RotateGossipKey)
    }
}

fn draw_faults(cluster: &Cluster, random: &mut StdRng) -> Vec<Fault> {
    let mut kinds = draw_kinds(cluster, random);
    let has_permanent_fault = cluster.servers > 1 && random.random_bool(0.25);
    if has_permanent_fault {
        kinds.retain(|kind| !kind.needs_all_agents());
    }

    let mut faults = Vec::new();
    for start in draw_starts(random) {
        let kind = pick(random, &kinds);
        let max_duration_ms = match kind {
            // These need several periods.
            FaultKind::Flap | FaultKind::IsolateInTurn => 15_000,
            // These lie around the timeouts of the lease, of an election and of gossip.
            _ => pick(random, &[100, 1_000, 5_000, 20_000]),
        };
        let target = match random.random_range(0..3) {
            0 => Target::Leader,
            1 => Target::Follower(random.random_range(0..cluster.servers)),
            _ => Target::Agent(random.random_range(0..cluster.agents())),
        };
        faults.push(Fault {
            number: faults.len(),
            kind,
            target,
            start,
            duration: Duration::from_millis(random.random_range(10..=max_duration_ms)),
            seed: random.random(),
        });
    }

    if has_permanent_fault && let Some(last) = faults.last_mut() {
        // To the others, all silent agents look alike.
        let [silent, half_working] = PERMANENT_KINDS;
        let group = pick(random, &[silent, half_working, half_working]);
        last.kind = pick(random, group);
        // A cluster can ignore any agent but its leader.
        last.target = pick(random, &[Target::Leader, last.target]);
        last.duration = FOREVER;
    }
    faults
}

/// Draws a few kinds. A run with few kinds goes deeper than one with all of them, but most bugs need
/// kinds from different groups.
fn draw_kinds(cluster: &Cluster, random: &mut StdRng) -> Vec<FaultKind> {
    let mut kinds = Vec::new();
    for group in GROUPS {
        let count = pick(random, group.counts);
        kinds.extend(group.kinds.sample(random, count));
    }
    kinds.retain(|kind| cluster.is_closed || *kind != FaultKind::RotateGossipKey);
    kinds
}

fn draw_starts(random: &mut StdRng) -> Vec<Start> {
    let mut starts = Vec::new();
    // A cluster is at its weakest during the bootstrap, and just after an election.
    for _ in 0..pick(random, &[0, 0, 0, 2]) {
        starts.push(Start { after: Event::Boot, delay: draw_delay(random, &[50, 2_000]) });
    }
    for election in 0..pick(random, &[0, 0, 3, 8]) {
        for _ in 0..random.random_range(1..=2) {
            let delay = draw_delay(random, &[3, 30, 1_000]);
            starts.push(Start { after: Event::Election(election), delay });
        }
    }

    // Faults come in bursts, because most bugs need a second fault during the first.
    let longest_gap_ms = pick(random, &[3_000, 15_000, 15_000]);
    let mut delay = Duration::ZERO;
    loop {
        delay += draw_delay(random, &[50, 1_000, 1_000, longest_gap_ms / 2, longest_gap_ms]);
        if delay >= FAULT_PHASE {
            return starts;
        }
        starts.push(Start { after: Event::Formed, delay });
    }
}

/// Draws a delay of up to one of `limits_ms`.
fn draw_delay(random: &mut StdRng, limits_ms: &[u64]) -> Duration {
    let longest_ms = pick(random, limits_ms);
    Duration::from_millis(random.random_range(1..=longest_ms))
}

#[cfg(test)]
mod tests {
    use strum::VariantArray as _;

    use super::*;

    #[test]
    fn a_hundred_seeds_have_every_kind_of_fault() {
        let plans: Vec<_> = (0..100).map(Plan::new).collect();
        for kind in FaultKind::VARIANTS {
            let mut faults = plans.iter().flat_map(|plan| &plan.faults);
            assert!(faults.any(|fault| fault.kind == *kind), "{kind}");
        }
    }

    #[test]
    fn about_half_of_the_seeds_have_client_agents_without_gossip() {
        let mut clusters: Vec<_> = (0..200).map(|seed| Plan::new(seed).cluster).collect();
        clusters.retain(|cluster| !cluster.without_gossip.is_empty());
        assert!((70..130).contains(&clusters.len()), "{}", clusters.len());
        assert!(clusters.iter().any(|cluster| cluster.without_gossip.len() < cluster.clients));
        for cluster in &clusters {
            assert!(!cluster.without_gossip.iter().any(|agent| cluster.is_server(*agent)));
        }
    }

    #[test]
    fn permanent_fault_leaves_a_majority() {
        let is_permanent = |fault: &&Fault| fault.duration == FOREVER;
        for Plan { cluster, faults } in (0..100).map(Plan::new) {
            let has_spare_server =
                cluster.servers > 1 && !faults.iter().any(|fault| fault.kind.needs_all_agents());
            assert!(faults.iter().filter(is_permanent).count() <= usize::from(has_spare_server));
        }
    }
}
