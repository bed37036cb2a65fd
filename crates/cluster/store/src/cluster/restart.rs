//! The planned restarts of agents. During the grace period of one, the agent's silence is not taken
//! for a failure.
//!
//! **Invariant**: a node gets no unreachable mark while it is restarting.

use std::time::Duration;

use herald_types::{NodeName, Timestamp};

use crate::stored::{Decoder, Encoder, Stored, StoredError, record};
use crate::table::Value;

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

impl Value for Restart {}

record!(Restart, "bytes after the last field of a restart" {
    node: required,
    until: required,
});
