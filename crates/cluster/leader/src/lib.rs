//! The background duties of the Raft leader, and cluster bootstrap.
//!
//! A duty runs only while this server leads. To add one, implement `duty::Duty` and start it from a
//! `start_*` function.
//!
//! - `nodes` maintains a catalog node with the check `serfHealth` for each gossip member.
//! - `voters` is autopilot: it keeps the Raft membership in line with the servers in gossip.
//! - `reachability` marks agents that miss fast probes (frequent pings that detect a failure sooner
//!   than gossip does), which removes their instances from DNS answers.
//! - `restarts` ends the grace period of an agent that has announced a restart and not returned.
//! - `history` enables timestamps on commands, and records each new leader in the cluster's history
//!   of changes.
//! - `zone` keeps the serial of the DNS zone above the serials that secondary name servers have.
//!
//! # How a cluster forms
//!
//! 1. `bootstrap` runs on a server without a log. With the setting `bootstrap`, the server creates
//!    a cluster alone, unless its peers are already in one. With `bootstrap_expect`, it waits for
//!    that many servers and checks that none is in a cluster. The server with the smallest ID then
//!    bootstraps a cluster of all of them.
//! 2. The leader adds any other reachable server as a learner. The learner is promoted once it has
//!    kept up for ten seconds and its vote raises the fault tolerance.
//! 3. A server that has left is removed. A dead voter is removed only if that lowers the quorum.
//!
//! # How the instances of a dead machine are removed from DNS
//!
//! 1. The fast probe finds the machine's agent unreachable, and `reachability` commits an
//!    unreachable mark. The leader keeps probing, and clears the mark at the first ack. A node that
//!    is marked repeatedly keeps its mark for longer each time.
//! 2. Some seconds later, gossip declares the member failed. `nodes` confirms that, and `plan`
//!    turns its `serfHealth` critical, which replaces the mark.
//!
//! Neither step is taken during the grace period of a planned restart.
//!
//! # Invariants
//!
//! - A server that has a log never bootstraps.
//! - No removal leaves the alive voters without a majority.
//! - Gossip alone neither changes a voter's address nor removes the voter.
//! - A leader acts only on failures that it has confirmed itself.
//! - Gossip about the leader never removes the leader's own node.
//! - Gossip never changes the node of an agent without gossip.

mod bootstrap;
mod config;
mod duty;
mod entries;
#[cfg(test)]
mod fixture;
mod history;
mod members;
mod nodes;
mod ownership;
mod plan;
mod reachability;
mod restarts;
mod voters;
mod zone;

pub use self::config::{LocalServer, ReconcilerConfig};
pub use self::duty::Duty;
pub use self::entries::{critical_serf_health, passing_serf_health};
pub use self::history::start_history;
pub use self::members::{MemberSource, newest_kind};
pub use self::reachability::start_reachability;
pub use self::zone::{ZoneConfig, start_zone};
use herald_raft::Raft;
use herald_runtime::task::Tasks;
use herald_store::Reader;

/// Starts the duties that reconcile the catalog with the gossip members, and end overdue restarts.
pub fn start(
    config: ReconcilerConfig,
    members: impl MemberSource,
    reader: Reader,
    raft: &Raft,
    tasks: &Tasks,
) {
    let expiry = restarts::RestartExpiry { reader: reader.clone(), raft: raft.clone() };
    expiry.start(raft, tasks);
    nodes::Reconciler::new(config, members, reader, raft.clone()).start(raft, tasks);
}

/// Bootstraps a cluster if so configured, and starts the duty that manages the voters (autopilot).
pub fn start_servers(
    local: LocalServer,
    members: impl MemberSource + Clone,
    reader: Reader,
    raft: &Raft,
    tasks: &Tasks,
) {
    tasks.spawn_named("bootstrap", bootstrap::run(local.clone(), members.clone(), raft.clone()));
    let voters = voters::VoterReconciler { local, members, reader, raft: raft.clone() };
    voters.start(raft, tasks);
}
