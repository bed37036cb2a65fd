//! The outcome of a run.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// What must hold. `docs/simulation.md` states each in full.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
pub enum Property {
    /// Holds always.
    #[display("nothing panics or hangs")]
    NoPanic,
    /// Holds always.
    #[display("reads and writes are linearizable")]
    Linearizable,
    /// Holds always.
    #[display("all servers have the same state at the same index")]
    EqualStates,
    /// Holds always.
    #[display("a server's index and serial do not go back")]
    IndexesRise,
    /// Holds always.
    #[display("a lock has one holder")]
    OneLockHolder,
    /// Holds always.
    #[display("a session does not expire before its TTL")]
    SessionsLast,
    /// Holds always.
    #[display("a revoked token writes nothing")]
    RevokedTokensCannotWrite,
    /// Holds always.
    #[display("a deleted token does not come back")]
    DeletedTokensStayRejected,
    /// Holds always.
    #[display("memory stays within its limits")]
    MemoryIsBounded,
    /// Holds always.
    #[display("a machine that is locked out gets no later key")]
    LockOutsHold,
    /// Holds always.
    #[display("no agent denies a name that has existed throughout")]
    NamesAreNotDenied,
    /// Holds always.
    #[display("an agent keeps the registrations that it has acknowledged")]
    RegistrationsLast,
    /// Holds always.
    #[display("a node in the catalog keeps the services that its agent has")]
    CatalogKeepsServices,
    /// Holds always.
    #[display("an undisturbed agent without gossip is not declared failed")]
    UndisturbedAgentsStayAlive,
    /// Holds once the faults of the bootstrap have ended.
    #[display("a new cluster forms")]
    ClusterForms,
    /// Holds once the faults have ended.
    #[display("every agent starts")]
    AgentsRun,
    /// Holds once the faults have ended.
    #[display("there is one leader, and every agent can write")]
    AgentsCanWrite,
    /// Holds once the faults have ended.
    #[display("exactly the live servers vote")]
    LiveServersVote,
    /// Holds once the faults have ended.
    #[display("blocking queries return their changes")]
    WatchesWake,
    /// Holds once the faults have ended.
    #[display("the catalog equals the agents' own services")]
    CatalogConverges,
    /// Holds once the faults have ended.
    #[display("DNS answers equal the catalog")]
    DnsConverges,
    /// Holds once the faults have ended.
    #[display("no agent accepts a revoked token")]
    RevokedTokensAreRejected,
    /// Holds once the faults have ended.
    #[display("every server catches up, and has no problem")]
    ServersAreHealthy,
    /// Holds once the faults have ended.
    #[display("all agents list each other as alive")]
    MembersAreAlive,
    /// Holds once the faults have ended.
    #[display("an operator's procedures succeed")]
    ProceduresSucceed,
    /// Holds once the programs have ended.
    #[display("no task, connection or queue entry is left over")]
    NothingIsLeftOver,
    /// Holds once the programs have ended.
    #[display("a dead agent without gossip is declared failed")]
    DeadAgentsFail,
    /// Holds once the programs have ended.
    #[display("no agent reports a problem")]
    ProblemsEnd,
}

/// A property that did not hold.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{property}: {details}")]
pub struct Violation {
    /// The property.
    pub property: Property,
    /// What was observed instead.
    pub details: String,
}

impl Property {
    /// Returns a violation of this property.
    pub fn violated(self, details: impl Into<String>) -> Violation {
        Violation { property: self, details: details.into() }
    }
}

/// The outcome of one run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// A description of the cluster.
    pub cluster: String,
    /// The numbers of the faults that had started when the run ended.
    pub faults: Vec<usize>,
    /// The first violation, which has ended the run.
    pub violation: Option<Violation>,
    /// The faults, the starts and stops of agents and the changes of leader, one line each.
    pub timeline: Vec<String>,
    /// A hash of all packets and of all that the programs have observed.
    pub trace: u64,
    /// The simulated time.
    pub simulated: Duration,
    /// How often each kind of fault and each outcome has occurred.
    pub counts: BTreeMap<String, u64>,
}

/// The most lines of the timeline that a report shows.
const TIMELINE_LINES: usize = 40;

impl fmt::Display for Report {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(formatter, "{}", self.cluster)?;
        let omitted = self.timeline.len().saturating_sub(TIMELINE_LINES);
        if omitted > 0 {
            writeln!(formatter, "({omitted} earlier events)")?;
        }
        for line in &self.timeline[omitted..] {
            writeln!(formatter, "{line}")?;
        }
        let seconds = self.simulated.as_secs_f64();
        match &self.violation {
            Some(violation) => write!(formatter, "{seconds:8.3} VIOLATED: {violation}"),
            None => write!(formatter, "{seconds:8.3} passed, with trace {:016x}", self.trace),
        }
    }
}
