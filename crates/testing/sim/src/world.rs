//! What the programs share with the loop that drives the machines: the running agents, the true
//! time, and the report.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use herald_http_client::HttpClient;
use herald_runtime::task::Tasks;

use crate::cluster::Cluster;
use crate::plan::{Event, FAULT_PHASE};
use crate::report::{Report, Violation};

/// The address of the machine on which the programs run.
pub(crate) const PROGRAMS_IP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 100));
/// The token of the operator, and of the programs that do not test ACLs.
pub(crate) const MANAGEMENT_TOKEN: &str = "00000000-0000-4000-8000-000000000001";
pub(crate) const RPC_PORT: u16 = 8300;
pub(crate) const GOSSIP_PORT: u16 = 8301;
const DNS_PORT: u16 = 8600;
/// How often a program looks whether a condition holds.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the address of an agent.
pub(crate) fn ip_of(agent: usize) -> IpAddr {
    IpAddr::from([10, 0, 0, u8::try_from(agent + 1).expect("a cluster is small")])
}

/// Returns the address at which an agent answers DNS queries.
pub(crate) fn dns_address(agent: usize) -> SocketAddr {
    SocketAddr::new(ip_of(agent), DNS_PORT)
}

/// The stages of a run, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    Forming,
    Faults,
    /// The faults have ended, and the programs start no more changes.
    Settling,
    Finished,
}

/// The shared state of a run. Clones share it.
#[derive(Clone)]
pub(crate) struct World {
    pub(crate) cluster: Arc<Cluster>,
    /// The tasks of the programs.
    pub(crate) tasks: Tasks,
    state: Arc<Mutex<State>>,
}

/// The part of a [`World`] that changes.
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
pub(crate) struct State {
    pub(crate) phase: Phase,
    pub(crate) agents: Vec<AgentView>,
    /// When each event has happened.
    pub(crate) events: BTreeMap<Event, Duration>,
    /// The number of the current history. A restore or a recovery starts a new one, so programs
    /// compare only observations from the same history.
    pub(crate) history: u64,
    /// Whether an operator is recovering or rebuilding the cluster. Nothing is compared meanwhile.
    pub(crate) is_recovering: bool,
    /// The number of recoveries and rebuilds that have ended. Unlike a restore, they may lower
    /// the indexes.
    pub(crate) recoveries: u32,
    /// Whether the servers have started again with an empty catalog.
    pub(crate) has_been_rebuilt: bool,
    /// Whether a server has left the WAN pool, so that one datacenter may not know the other.
    pub(crate) has_server_left: bool,
    /// Whether a fault is active, other than a permanent one.
    pub(crate) has_active_faults: bool,
    /// The agent that has a permanent fault.
    pub(crate) impaired: Option<usize>,
    /// The programs send more requests until this time, because a fault has just started or ended.
    pub(crate) busy_until: Duration,
    /// Whether a clock has run faster than the leader's lease allows for.
    pub(crate) has_exceeded_drift: bool,
    report: Report,
    random: SmallRng,
    trace: DefaultHasher,
}

/// What the programs know of an agent.
#[derive(Clone, Default)]
pub(crate) struct AgentView {
    /// `None` unless the agent is running.
    pub(crate) http: Option<HttpClient>,
    /// How often the agent has been started.
    pub(crate) starts: u32,
    /// How often the machine has been replaced by an empty one.
    pub(crate) replacements: u32,
}

impl World {
    pub(crate) fn new(cluster: Cluster, seed: u64) -> Self {
        let state = State {
            phase: Phase::Forming,
            agents: vec![AgentView::default(); cluster.agents()],
            events: BTreeMap::from([(Event::Boot, Duration::ZERO)]),
            history: 0,
            is_recovering: false,
            recoveries: 0,
            has_been_rebuilt: false,
            has_server_left: false,
            has_active_faults: false,
            impaired: None,
            busy_until: Duration::ZERO,
            has_exceeded_drift: false,
            report: Report { cluster: cluster.to_string(), ..Report::default() },
            random: SmallRng::seed_from_u64(seed),
            trace: DefaultHasher::new(),
        };
        Self { cluster: Arc::new(cluster), tasks: Tasks::new(), state: Arc::new(Mutex::new(state)) }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Returns the true time since the start of the run.
    pub(crate) fn now(&self) -> Duration {
        self.state().report.simulated
    }

    pub(crate) fn advance(&self, time: Duration) {
        self.state().report.simulated += time;
    }

    pub(crate) fn phase(&self) -> Phase {
        self.state().phase
    }

    /// See [`State::history`].
    pub(crate) fn history(&self) -> u64 {
        self.state().history
    }

    /// Returns whether what was observed in `history` still binds the cluster.
    pub(crate) fn is_current(&self, history: u64) -> bool {
        let state = self.state();
        state.history == history && !state.is_recovering
    }

    /// Returns the agents that have no permanent fault.
    pub(crate) fn live_agents(&self) -> Vec<usize> {
        let impaired = self.state().impaired;
        (0..self.cluster.agents()).filter(|agent| Some(*agent) != impaired).collect()
    }

    /// Records that `event` has happened now.
    pub(crate) fn record_event(&self, event: Event) {
        let now = self.now();
        self.state().events.insert(event, now);
    }

    /// Draws the time at which a program makes its last change. Some stop early, because each
    /// change also repairs what a fault has done to the one before.
    pub(crate) fn draw_last_change(&self) -> Duration {
        self.now() + Duration::from_secs(self.random(1..=FAULT_PHASE.as_secs() * 3 / 2))
    }

    /// Repeats `attempt` until it succeeds. After `limit`, returns its last error.
    pub(crate) async fn eventually<T, E, F: Future<Output = Result<T, E>>>(
        &self,
        limit: Duration,
        attempt: impl Fn() -> F,
    ) -> Result<T, E> {
        let deadline = self.now() + limit;
        loop {
            match attempt().await {
                Err(_) if self.now() < deadline => {}
                result => return result,
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns a random number for a program.
    pub(crate) fn random(&self, range: RangeInclusive<u64>) -> u64 {
        self.state().random.random_range(range)
    }

    /// Picks any agent, running or not.
    pub(crate) fn random_agent(&self) -> usize {
        self.state().random.random_range(0..self.cluster.agents())
    }

    /// Waits for a random time of up to `max_ms`.
    pub(crate) async fn pause(&self, max_ms: u64) {
        tokio::time::sleep(Duration::from_millis(self.random(1..=max_ms))).await;
    }

    /// Adds a line to the timeline.
    pub(crate) fn note(&self, event: &str) {
        tracing::info!("{event}");
        let report = &mut self.state().report;
        report.timeline.push(format!("{:8.3} {event}", report.simulated.as_secs_f64()));
    }

    /// Records that a fault of the plan has started.
    pub(crate) fn record_fault(&self, number: usize) {
        self.state().report.faults.push(number);
    }

    /// Counts one occurrence of `event`.
    pub(crate) fn count(&self, event: &str) {
        self.count_by(event, 1);
    }

    pub(crate) fn count_by(&self, event: &str, occurrences: u64) {
        *self.state().report.counts.entry(event.to_owned()).or_default() += occurrences;
    }

    /// Adds an observation to the trace, by which two runs of a seed are compared.
    pub(crate) fn trace(&self, observation: impl Hash) {
        let state = &mut *self.state();
        state.report.simulated.hash(&mut state.trace);
        observation.hash(&mut state.trace);
    }

    /// Ends the run if `result` is a violation.
    pub(crate) fn check(&self, result: Result<(), Violation>) {
        let Err(violation) = result else {
            return;
        };
        let mut state = self.state();
        if state.phase != Phase::Finished {
            state.report.violation = Some(violation);
            state.phase = Phase::Finished;
        }
    }

    pub(crate) fn report(&self) -> Report {
        let state = self.state();
        Report { trace: state.trace.finish(), ..state.report.clone() }
    }
}

#[cfg(test)]
impl World {
    /// Returns a world with [`Cluster::example`], in which no agent runs.
    pub(crate) fn example() -> Self {
        Self::new(Cluster::example(), 0)
    }
}
