//! Commands, the only way in which the state changes, and their outcomes.
//!
//! Time stamps and random ids travel inside the command, so that all servers reach the same state.

use serde::{Deserialize, Serialize};

use herald_types::Index;

use super::{Operation, Refusal, Reply};

/// Operations applied atomically: all of them, or none if one is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    /// A random id from the proposer, which names the command in logs and answers.
    pub request: u128,
    /// What to do, in this order.
    pub operations: Vec<Operation>,
}

/// A server cannot apply an operation. Nothing changed; a retry succeeds once all are upgraded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this write needs commands of kind {kind}, but a server knows only those up to {newest}")]
pub struct UnknownKind {
    kind: u16,
    newest: u16,
}

impl Command {
    /// Makes a command of operations on any tables.
    pub fn new(request: u128, operations: impl IntoIterator<Item: Into<Operation>>) -> Self {
        Self {
            request,
            operations: operations.into_iter().map(Into::into).collect(),
        }
    }

    /// Gives the newest kind among the operations.
    pub fn kind(&self) -> u16 {
        self.operations
            .iter()
            .map(Operation::kind)
            .max()
            .unwrap_or(0)
    }

    /// Fits the command to servers that know the kinds up to `newest`: a server stops at any other.
    ///
    /// # Errors
    /// A newer operation is not optional.
    pub fn fit(mut self, newest: u16) -> Result<Self, UnknownKind> {
        self.operations
            .retain_mut(|operation| operation.reduce_to(newest));
        match self.kind() {
            kind if kind > newest => Err(UnknownKind { kind, newest }),
            _ => Ok(self),
        }
    }
}

/// The result of a command; equal on every server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The state changed, or was already as asked; no index of a read moves then.
    Applied {
        /// Position of the command in the log.
        #[serde(with = "IndexNumber")]
        index: Index,
        /// The results of the operations that have one, in their order.
        replies: Vec<Reply>,
    },
    /// One operation was refused; nothing changed.
    Refused(Refusal),
}

impl Outcome {
    /// Makes the outcome of a command whose operations have no results.
    pub fn applied(index: Index) -> Self {
        Self::Applied {
            index,
            replies: Vec::new(),
        }
    }
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Index")]
struct IndexNumber(u64);
