//! The planned restarts of agents. During the grace period of one, the agent's silence is not taken
//! for a failure.
//!
//! **Invariant**: a node gets no unreachable mark while it is restarting.

use std::time::Duration;

use herald_types::{NodeName, Timestamp};

use super::{Cluster, KIND_RESTART};
use crate::change::{ApplyContext, NameScope};
use crate::stored::{Decoder, Encoder, Stored, StoredError, record};
use crate::table::{Table, Value};

/// The longest grace period of a restart.
pub const RESTART_GRACE: Duration = Duration::from_secs(30);

/// A restart that an agent has announced.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Restart {
    /// The agent's node.
    pub node: NodeName,
    /// When the leader is to end the grace period. It also tells two restarts of a node apart.
    pub until: Timestamp,
}

impl Cluster {
    /// Returns whether the agent of the node with this name is in the grace period of a restart.
    pub fn is_restarting(&self, node: &str) -> bool {
        self.restarts.count() > 0 && self.restarts.get(&row_name(node)).is_some()
    }

    /// Iterates over the restarts that are in their grace period.
    pub fn restarts(&self) -> impl Iterator<Item = &Restart> {
        self.restarts.list("").map(|(_, row)| &row.value)
    }

    /// Returns what to watch to see a restart begin or end.
    pub fn restarts_scope() -> NameScope {
        Table::<KIND_RESTART, Restart>::prefix_scope("")
    }

    pub(super) fn begin_restart(&mut self, restart: Restart, ctx: &mut ApplyContext<'_>) {
        let name = row_name(restart.node.as_str());
        self.restarts.put(&name, restart, ctx);
    }

    pub(super) fn end_restart(&mut self, restart: &Restart, ctx: &mut ApplyContext<'_>) {
        let name = row_name(restart.node.as_str());
        let stored = self.restarts.get(&name);
        if stored.is_some_and(|row| row.value == *restart) {
            self.restarts.remove(&name, ctx);
        }
    }
}

impl Value for Restart {}

record!(Restart, "bytes after the last field of a restart" {
    node: required,
    until: required,
});

fn row_name(node: &str) -> String {
    node.to_ascii_lowercase()
}
