//! Commands, which are the only way to change the state, and their outcomes.
//!
//! Timestamps and random IDs are part of the command, so that all servers reach the same state.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use herald_types::Index;

use super::{Operation, Reply, StoreError, catalog, kv, txn};

/// A list of operations, applied atomically: if one is rejected, none takes effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    /// A random ID, chosen by the proposer, that identifies the command in logs and responses.
    pub request: u128,
    /// The operations, in the order in which they are applied.
    pub operations: Vec<Operation>,
}

/// A server runs a release that is too old to apply an operation. Nothing changed; a retry succeeds
/// once all servers are upgraded. Each type of operation has a number, its kind, and newer types
/// have higher numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this write needs commands of kind {kind}, but a server only supports kinds up to {newest}"
)]
pub struct UnknownKind {
    kind: u16,
    newest: u16,
}

impl Command {
    /// Creates a command from operations on any tables.
    pub fn new(request: u128, operations: impl IntoIterator<Item: Into<Operation>>) -> Self {
        Self { request, operations: operations.into_iter().map(Into::into).collect() }
    }

    /// Returns whether applying this command takes a few milliseconds at most, however large the
    /// state is. The deletion of a tree of keys and removals from the catalog do not qualify,
    /// because they can remove any number of rows.
    pub fn is_quick(&self) -> bool {
        self.operations.iter().all(|operation| match operation {
            Operation::Key(operation) => operation.verb != kv::Verb::DeleteTree,
            Operation::Transaction(steps) => steps.iter().all(|step| match step {
                txn::Step::Key(operation) => operation.verb != kv::Verb::DeleteTree,
                txn::Step::Catalog(_) => false,
            }),
            Operation::Catalog(operation) => matches!(operation, catalog::Operation::Register(_)),
            Operation::Time(_) | Operation::Author(_) | Operation::Failover(_) => true,
            _ => false,
        })
    }

    /// Returns whether the command replaces the whole state, which can take minutes.
    pub fn is_restore(&self) -> bool {
        use crate::cluster::Operation::{Import, Restore};
        self.operations
            .iter()
            .any(|operation| matches!(operation, Operation::Cluster(Restore(..) | Import(..))))
    }

    /// Adds the accessor ID of the token that sent the command, so that the history can name the
    /// author. A command that the history does not record is returned unchanged.
    #[must_use]
    pub fn with_author(mut self, accessor: Option<Arc<str>>) -> Self {
        if let Some(accessor) = accessor
            && Operation::is_recorded(self.kind())
        {
            self.operations.insert(0, Operation::Author(accessor));
        }
        self
    }

    /// Returns the highest kind among the operations.
    pub fn kind(&self) -> u16 {
        let kinds = self.operations.iter().map(Operation::kind);
        kinds.max().unwrap_or(0)
    }

    /// Adapts the command to servers that only know kinds up to `newest`. This is necessary because
    /// a server halts when it has to apply an unknown kind.
    ///
    /// # Errors
    /// Fails if the command has an operation of a newer kind that cannot be omitted.
    pub fn downgrade_to(mut self, newest: u16) -> Result<Self, UnknownKind> {
        self.operations.retain_mut(|operation| operation.downgrade_to(newest));
        let kind = self.kind();
        if kind > newest {
            return Err(UnknownKind { kind, newest });
        }
        Ok(self)
    }
}

/// The result of a command, identical on every server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The command was applied. If the state was already as requested, the indexes that blocking
    /// queries compare do not advance.
    Applied {
        /// The command's log index.
        #[serde(with = "IndexNumber")]
        index: Index,
        /// The replies of those operations that return one, in order.
        replies: Vec<Reply>,
    },
    /// An operation was rejected; nothing changed.
    Refused(StoreError),
}

impl Outcome {
    /// Creates the outcome of a command whose operations return no replies.
    pub fn applied(index: Index) -> Self {
        Self::Applied { index, replies: Vec::new() }
    }
}

/// Serializes an `Index`, which has no serde implementation of its own.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Index")]
struct IndexNumber(u64);
