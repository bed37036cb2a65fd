//! The duties of the server that leads, and the founding of a cluster (`bootstrap`).
//!
//! | duty | keeps |
//! |---|---|
//! | `nodes` | a node with `serfHealth` for each member |
//! | `voters` | the servers of the pool in the Raft cluster |
//! | `doubts` | unreachable agents out of the answers |
//! | `history` | the time in commands, and each leadership in the history |
//! | `zone` | the serial of the transferred zone above those of the secondaries |
//!
//! A new duty implements `duty::Duty`, and gets a line in [`start`].

mod bootstrap;
mod config;
mod doubts;
mod duty;
mod entry;
#[cfg(test)]
mod fixture;
mod history;
mod members;
mod nodes;
mod plan;
mod voters;
mod zone;

pub use self::config::{Autopilot, Config, OwnServer};
pub use self::doubts::start_doubts;
use self::duty::Duty as _;
pub use self::history::start_history;
pub use self::members::{Members, newest_kind};
pub use self::zone::{ZoneConfig, start_zone};
use herald_base::task::Tasks;
use herald_raft::Raft;
use herald_store::Reader;

/// Starts the duties that keep the replicated state.
pub fn start(config: Config, members: impl Members, reader: Reader, raft: &Raft, tasks: &Tasks) {
    nodes::Reconciler::new(config, members, reader, raft.clone()).start(raft, tasks);
}

/// Founds a cluster if this server is to, and starts the duty that keeps its voters.
pub fn start_servers(own: OwnServer, members: impl Members + Clone, raft: &Raft, tasks: &Tasks) {
    tasks.spawn(bootstrap::run(own.clone(), members.clone(), raft.clone()));
    let voters = voters::Voters {
        own,
        members,
        raft: raft.clone(),
    };
    voters.start(raft, tasks);
}
