//! Decides from the servers' rosters which agents have failed. It does no I/O and reads no clock.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use tokio::time::Instant;

use herald_raft::ServerId;

use crate::protocol::{AgentKey, FAILURE_TIMEOUT, RosterReport, SILENCE_TIMEOUT};
use crate::roster::Loss;

/// How long an agent may take to reopen a closed stream before it counts as unreachable.
const REOPEN_TIMEOUT: Duration = Duration::from_millis(500);
/// Replaces [`FAILURE_TIMEOUT`] if no server that the leader hears from has lost the agent, as after
/// the death of a server or an election. Thousands of agents may then be looking for a server.
const GRACE_TIMEOUT: Duration = Duration::from_secs(30);
/// While agents return and at least this many are still in their grace, the servers are probably
/// slow to accept them. Failing their nodes would add to that load.
const MIN_BACKLOG: usize = 100;
/// How long the grace lasts after each such return, and at most in total. Agents that have really
/// died do not return, so they do not prolong it.
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(15);
const MAX_GRACE: Duration = Duration::from_secs(180);

/// The rosters of the servers that respond to the leader.
pub(crate) type Rosters = BTreeMap<ServerId, RosterIndex>;

/// A [`RosterReport`] in which agents can be looked up.
#[derive(Default)]
pub(crate) struct RosterIndex {
    connected: HashSet<AgentKey>,
    lost: HashMap<AgentKey, Loss>,
}

/// What the catalog should say about an agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Alive,
    /// The agent is absent, but has time left. Its node stays as it is.
    Undecided,
    Unreachable,
    Failed,
    /// The agent has been absent for so long that its node is removed.
    Expired,
}

/// What one leader knows of the agents.
pub(crate) struct Detector {
    reconnect_timeout: Duration,
    agents: HashMap<AgentKey, Agent>,
    /// When the next agent becomes unreachable, unless it connects.
    next_deadline: Option<Instant>,
    /// The number of agents that were in their grace in the last round, and so far in this one.
    backlog: usize,
    next_backlog: usize,
    /// When an agent has last left a backlog of at least [`MIN_BACKLOG`].
    progress_at: Option<Instant>,
}

#[derive(Default)]
struct Agent {
    /// The server to which the agent was last connected.
    server: Option<ServerId>,
    absence: Option<Absence>,
    /// Whether the current round has asked about the agent.
    is_judged: bool,
}

struct Absence {
    since: Instant,
    loss: Option<Loss>,
}

impl From<RosterReport> for RosterIndex {
    fn from(report: RosterReport) -> Self {
        let closed = report.closed.into_iter().map(|agent| (agent, Loss::Closed));
        let silent = report.silent.into_iter().map(|agent| (agent, Loss::Silent));
        Self {
            connected: report.connected.into_iter().collect(),
            lost: closed.chain(silent).collect(),
        }
    }
}

impl Detector {
    /// Creates a detector for which an agent expires after an absence of `reconnect_timeout`.
    pub(crate) fn new(reconnect_timeout: Duration) -> Self {
        Self {
            reconnect_timeout,
            agents: HashMap::new(),
            next_deadline: None,
            backlog: 0,
            next_backlog: 0,
            progress_at: None,
        }
    }

    /// Returns the verdict on an agent. Each round calls this for every node without gossip.
    pub(crate) fn judge(&mut self, key: AgentKey, rosters: &Rosters, now: Instant) -> Verdict {
        let agent = self.agents.entry(key).or_default();
        agent.is_judged = true;
        if let Some((id, _)) = rosters.iter().find(|(_, roster)| roster.connected.contains(&key)) {
            agent.server = Some(*id);
            let was_in_grace = agent.absence.take().is_some_and(|absence| absence.loss.is_none());
            if was_in_grace && self.backlog >= MIN_BACKLOG {
                self.progress_at = Some(now);
            }
            return Verdict::Alive;
        }

        // Only the last server's word counts. Another one may have lost an earlier stream.
        let roster = agent.server.and_then(|id| rosters.get(&id));
        let absence = agent.absence.get_or_insert_with(|| Absence {
            since: now,
            loss: roster.and_then(|roster| roster.lost.get(&key)).copied(),
        });
        let is_recovering = self.progress_at.is_some_and(|time| now < time + BACKLOG_TIMEOUT);
        if roster.is_none() || is_recovering {
            // The loss may have been a sign of the server's own failure, or of its overload.
            absence.loss = None;
        }

        let failure_timeout = match absence.loss {
            Some(Loss::Closed) => FAILURE_TIMEOUT,
            Some(Loss::Silent) => FAILURE_TIMEOUT.saturating_sub(SILENCE_TIMEOUT),
            None if is_recovering => MAX_GRACE,
            None => GRACE_TIMEOUT,
        };
        if now - absence.since >= self.reconnect_timeout {
            return Verdict::Expired;
        }
        if now - absence.since >= failure_timeout {
            return Verdict::Failed;
        }
        if absence.loss.is_none() {
            self.next_backlog += 1;
        }
        // Silence sets no mark, because a server that is starved of CPU hears nobody.
        if absence.loss == Some(Loss::Closed) {
            let deadline = absence.since + REOPEN_TIMEOUT;
            if now >= deadline {
                return Verdict::Unreachable;
            }
            self.next_deadline = Some(self.next_deadline.unwrap_or(deadline).min(deadline));
        }
        Verdict::Undecided
    }

    /// Excuses an agent's absence up to `now`, because it is in a planned restart. A few seconds
    /// remain after the last call, since the agent may end its restart before it opens its stream.
    pub(crate) fn excuse(&mut self, key: AgentKey, now: Instant) {
        let agent = self.agents.entry(key).or_default();
        agent.absence = Some(Absence { since: now, loss: Some(Loss::Silent) });
    }

    /// Forgets the agents that this round has not judged. Returns when a round is needed to find an
    /// agent unreachable in time.
    pub(crate) fn finish_round(&mut self) -> Option<Instant> {
        self.agents.retain(|_, agent| std::mem::take(&mut agent.is_judged));
        self.backlog = std::mem::take(&mut self.next_backlog);
        self.next_deadline.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AGENT: AgentKey = 7;
    const SERVER: ServerId = ServerId(1);
    const OTHER_SERVER: ServerId = ServerId(2);

    /// A leader that has seen `AGENT` connected to `SERVER`.
    struct Leader {
        detector: Detector,
        rosters: Rosters,
        started: Instant,
    }

    impl Leader {
        fn new() -> Self {
            let mut leader = Self {
                detector: Detector::new(Duration::from_secs(1_000)),
                rosters: Rosters::new(),
                started: herald_runtime::clock::now(),
            };
            leader.connect(SERVER);
            assert_eq!(leader.verdict_at(0.0), Verdict::Alive);
            leader
        }

        fn connect(&mut self, server: ServerId) {
            self.rosters.entry(server).or_default().connected.insert(AGENT);
        }

        fn lose(&mut self, server: ServerId, loss: Loss) {
            let roster = RosterIndex { lost: [(AGENT, loss)].into(), ..RosterIndex::default() };
            self.rosters.insert(server, roster);
        }

        fn verdict_at(&mut self, seconds: f64) -> Verdict {
            self.detector.finish_round();
            let now = self.started + Duration::from_secs_f64(seconds);
            self.detector.judge(AGENT, &self.rosters, now)
        }
    }

    #[test]
    fn closed_stream_sets_the_mark_then_fails_the_node_and_finally_removes_it() {
        let mut leader = Leader::new();
        leader.lose(SERVER, Loss::Closed);

        assert_eq!(leader.verdict_at(0.0), Verdict::Undecided);
        assert_eq!(leader.detector.next_deadline, Some(leader.started + REOPEN_TIMEOUT));
        assert_eq!(leader.verdict_at(0.5), Verdict::Unreachable);
        // The server forgets the loss before the node fails.
        leader.rosters.insert(SERVER, RosterIndex::default());
        assert_eq!(leader.verdict_at(9.9), Verdict::Unreachable);
        assert_eq!(leader.verdict_at(10.0), Verdict::Failed);
        assert_eq!(leader.verdict_at(1_000.0), Verdict::Expired);
    }

    #[test]
    fn silent_agent_fails_ten_seconds_after_its_last_heartbeat_without_a_mark() {
        let mut leader = Leader::new();
        leader.lose(SERVER, Loss::Silent);

        assert_eq!(leader.verdict_at(SILENCE_TIMEOUT.as_secs_f64()), Verdict::Undecided);
        assert_eq!(leader.verdict_at(9.9), Verdict::Undecided);
        assert_eq!(leader.verdict_at(10.0), Verdict::Failed);
    }

    #[test]
    fn agent_of_a_dead_server_has_the_long_grace_despite_an_earlier_loss() {
        let mut leader = Leader::new();
        leader.lose(SERVER, Loss::Closed);
        leader.connect(OTHER_SERVER);
        assert_eq!(leader.verdict_at(0.0), Verdict::Alive);

        leader.rosters.remove(&OTHER_SERVER);

        assert_eq!(leader.verdict_at(1.0), Verdict::Undecided);
        assert_eq!(leader.verdict_at(30.9), Verdict::Undecided);
        assert_eq!(leader.verdict_at(31.0), Verdict::Failed);
    }

    #[test]
    fn loss_does_not_count_if_its_server_dies_afterwards() {
        let mut leader = Leader::new();
        leader.lose(SERVER, Loss::Silent);
        leader.verdict_at(0.0);

        leader.rosters.clear();

        assert_eq!(leader.verdict_at(29.9), Verdict::Undecided);
    }

    #[test]
    fn new_leader_grants_the_long_grace() {
        let mut leader = Leader::new();
        leader.lose(SERVER, Loss::Closed);

        leader.detector = Detector::new(Duration::MAX);

        assert_eq!(leader.verdict_at(100.0), Verdict::Undecided);
        assert_eq!(leader.verdict_at(129.9), Verdict::Undecided);
        assert_eq!(leader.verdict_at(130.0), Verdict::Failed);
    }

    #[test]
    fn planned_restart_leaves_time_to_connect_after_its_end() {
        let mut leader = Leader::new();
        leader.lose(SERVER, Loss::Closed);
        leader.verdict_at(0.0);

        leader.detector.excuse(AGENT, leader.started + Duration::from_secs(20));

        assert_eq!(leader.verdict_at(23.0), Verdict::Undecided);
        assert_eq!(leader.verdict_at(24.0), Verdict::Failed);
    }

    #[test]
    fn removed_node_is_forgotten() {
        let mut leader = Leader::new();

        leader.detector.finish_round();
        leader.detector.finish_round();

        assert!(leader.detector.agents.is_empty());
    }

    /// Returns the second in which a new leader first fails one of 1,000 absent agents, of which
    /// `survivors` return at a rate of `per_second`.
    fn first_failure(survivors: u64, per_second: u64) -> Option<u64> {
        let mut detector = Detector::new(Duration::from_secs(1_000));
        let started = herald_runtime::clock::now();
        (0..200).find(|&second| {
            let connected = (0..survivors.min(second * per_second)).collect();
            let rosters = [(SERVER, RosterIndex { connected, ..RosterIndex::default() })].into();
            let now = started + Duration::from_secs(second);
            detector.finish_round();
            (0..1_000).any(|agent| detector.judge(agent, &rosters, now) == Verdict::Failed)
        })
    }

    #[test]
    fn grace_lasts_while_many_agents_return_but_not_forever() {
        assert_eq!(first_failure(1_000, 10), None);
        assert_eq!(first_failure(1_000, 1), Some(MAX_GRACE.as_secs()));
    }

    #[test]
    fn dead_agents_do_not_prolong_the_grace() {
        assert_eq!(first_failure(500, 100), Some(GRACE_TIMEOUT.as_secs()));
        assert_eq!(first_failure(500, 10), Some(50 + BACKLOG_TIMEOUT.as_secs()));
    }

    #[test]
    fn closed_stream_sets_no_mark_while_many_agents_return() {
        let mut leader = Leader::new();
        leader.detector.progress_at = Some(leader.started);
        leader.lose(SERVER, Loss::Closed);

        assert_eq!(leader.verdict_at(0.0), Verdict::Undecided);
        assert_eq!(leader.verdict_at(29.9), Verdict::Undecided);
        assert_eq!(leader.verdict_at(30.0), Verdict::Failed);
    }
}
