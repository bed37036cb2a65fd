//! The leader's background duties, and cluster `bootstrap`.
//!
//! | duty | purpose |
//! |---|---|
//! | `nodes` | maintains a node with `serfHealth` for each member |
//! | `voters` | keeps the Raft membership in line with the servers in the pool |
//! | `reachability` | marks unreachable agents, which removes them from answers |
//! | `history` | timestamps commands, and records each leadership in the history |
//! | `zone` | keeps the serial of the transferred zone above those of the secondaries |
//!
//! To add a duty, implement `duty::Duty` and start it in [`start`].

mod bootstrap;
mod config;
mod duty;
mod entries;
#[cfg(test)]
mod fixture;
mod history;
mod members;
mod nodes;
mod plan;
mod reachability;
mod voters;
mod zone;

pub use self::config::{Autopilot, LocalServer, ReconcilerConfig};
use self::duty::Duty as _;
pub use self::history::start_history;
pub use self::members::{MemberSource, newest_kind};
pub use self::reachability::start_reachability;
pub use self::zone::{ZoneConfig, start_zone};
use herald_base::task::Tasks;
use herald_raft::Raft;
use herald_store::Reader;

/// Starts the duty that reconciles the catalog with the gossip members.
pub fn start(
    config: ReconcilerConfig,
    members: impl MemberSource,
    reader: Reader,
    raft: &Raft,
    tasks: &Tasks,
) {
    nodes::Reconciler::new(config, members, reader, raft.clone()).start(raft, tasks);
}

/// Bootstraps a cluster if so configured, and starts the duty that manages the voters.
pub fn start_servers(
    own: LocalServer,
    members: impl MemberSource + Clone,
    raft: &Raft,
    tasks: &Tasks,
) {
    tasks.spawn(bootstrap::run(own.clone(), members.clone(), raft.clone()));
    let voters = voters::VoterReconciler {
        own,
        members,
        raft: raft.clone(),
    };
    voters.start(raft, tasks);
}
