//! Transactions: atomic sequences of steps on keys and on the catalog, in which each step sees the
//! earlier ones.
//!
//! Transactions have no table of their own. Each step checks a condition, applies an operation to
//! the key/value store or the catalog, and produces a result. The calls are recursive:
//! `State::apply` calls this module, and this module calls `State::apply` for each step.

mod execute;

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use herald_types::Index;

use super::Row;
use super::catalog::{Deregistration, NodeEntry, Registration};
use super::kv::{self, Entries, Entry, KvError, Verb};
use super::session::SessionError;
use super::stored::{Decoder, Encoder, Stored, StoredError, numbered, record};

pub(super) use self::execute::apply;

/// The number that identifies a transaction in the log.
pub(super) const KIND: u16 = 19;

/// One operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Reads or changes keys.
    Key(kv::Operation),
    /// Reads or changes a node, a service or a check.
    Catalog(Box<CatalogStep>),
}

/// A step on one entry of the catalog.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CatalogStep {
    /// One of `get`, `set`, `cas`, `delete` and `delete-cas`.
    pub verb: Verb,
    /// Identifies the node, service or check. `Deregistration` only serves as a key here, whatever
    /// the verb.
    pub entry: Deregistration,
    /// The modify index that `cas` and `delete-cas` require.
    pub index: Index,
    /// The content that `set` and `cas` write.
    pub registration: Option<Registration>,
}

/// The result of one step.
#[derive(Clone, Debug)]
pub enum StepResult {
    /// A key and its row. The row includes the key's value only if the step reads the value.
    Key(Arc<str>, Row<Entry>),
    /// A key prefix, and the whole key table as the step saw it.
    Tree(Arc<str>, Entries),
    /// A catalog entry, and its node as the step saw it.
    Catalog(Deregistration, Arc<NodeEntry>),
}

/// The results of a transaction. They can be large, so they are not sent to other servers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TxnResults {
    /// The results in order; `None` in an outcome from another server.
    #[serde(skip)]
    pub found: Option<Vec<StepResult>>,
}

/// Ignores the results, so that outcomes compare equal on all servers.
impl PartialEq for TxnResults {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for TxnResults {}

/// The zero-based position and the error message of each failed step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{} operations of the transaction failed", .0.len())]
pub struct TxnFailures(pub Vec<(usize, String)>);

/// The condition of a step does not hold.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConditionError {
    /// A `lock` or an `unlock` names no session.
    #[error(transparent)]
    Key(#[from] KvError),
    /// The entry of a `get` does not exist.
    #[error("{} doesn't exist", describe(.0))]
    Missing(Deregistration),
    /// A `cas` of this entry had a stale index.
    #[error("failed to set {}, index is stale", describe(.0))]
    StaleSet(Deregistration),
    /// A `delete-cas` of this entry had a stale index.
    #[error("failed to delete {}, index is stale", describe(.0))]
    StaleDelete(Deregistration),
    /// The node of a service or a check does not exist.
    #[error("{}", SessionError::MissingNode)]
    MissingNode,
}

impl Step {
    /// Returns the step's verb.
    pub fn verb(&self) -> Verb {
        match self {
            Self::Key(operation) => operation.verb,
            Self::Catalog(step) => step.verb,
        }
    }
}

fn describe(entry: &Deregistration) -> String {
    let node = entry.node().as_str();
    match entry {
        Deregistration::Node(_) => format!("node {node:?}"),
        Deregistration::Service(_, id) => format!("service {:?} on node {node:?}", id.as_str()),
        Deregistration::Check(_, id) => format!("check {:?} on node {node:?}", id.as_str()),
    }
}

// These macros define the stored encoding: `numbered!` gives each variant its number, and `record!`
// lists the fields in order. A `required` field is always written, and a `field` may be omitted if
// it has its default value. Each string is the error text for data from a later release.
record!(Registration, "bytes after the last field of a registration" {
    node: required,
    skip_node_update: field,
    service: field,
    checks: field,
});

record!(CatalogStep, "bytes after the last field of a step" {
    verb: required,
    entry: required,
    index: field,
    registration: field,
});

numbered!(Step, "step of a transaction": 0 = Key(operation), 1 = Catalog(step));
