//! Transactions: atomic sequences of steps on keys and on the catalog, in which each step sees the
//! earlier ones.
//!
//! Transactions have no table of their own. Each step checks a condition, applies an operation to
//! the key/value store or the catalog, and produces a result. Recursion: `State::apply` calls this
//! module, which calls it back for each step.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use herald_types::Index;

use super::catalog::{self, Deregistration, NodeEntry, Registration};
use super::change::ApplyError;
use super::kv::{self, Entries, Entry, Verb};
use super::stored::{Decoder, Encoder, Stored, StoredError, numbered, record};
use super::{Changes, Operation, Row, State};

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
    /// A key. Its value is only included if the step reads it.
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

impl Step {
    /// Returns the step's verb.
    pub fn verb(&self) -> Verb {
        match self {
            Self::Key(operation) => operation.verb,
            Self::Catalog(step) => step.verb,
        }
    }
}

impl CatalogStep {
    /// Returns why a `get` fails if its entry does not exist.
    pub fn missing_reason(&self) -> String {
        format!("{} doesn't exist", describe(&self.entry))
    }
}

impl State {
    /// Applies `step` to this private copy of the state, to show what later steps would find. A step
    /// that fails changes nothing.
    pub fn preview(&mut self, step: Step) {
        let before = self.clone();
        drop(apply(self, vec![step], &before, &mut Changes::default()));
    }

    /// Returns the results that `steps` would have now, without changing the state.
    ///
    /// # Errors
    /// Fails if any step fails.
    pub fn dry_run(&self, steps: Vec<Step>) -> Result<TxnResults, TxnFailures> {
        // The clone is cheap, and is discarded together with its changes.
        let result = apply(&mut self.clone(), steps, self, &mut Changes::default());
        result.map_err(|error| match error {
            ApplyError::Rejected(rejection) => rejection,
            ApplyError::Invariant(violation) => TxnFailures(vec![(0, violation.0.to_owned())]),
        })
    }
}

/// Applies every step, even after a failure, so that the caller learns of all failures. If any step
/// fails, `state` is left partly changed, and the store's writer rolls it back.
pub(super) fn apply(
    state: &mut State,
    steps: Vec<Step>,
    published: &State,
    changes: &mut Changes,
) -> Result<TxnResults, ApplyError<TxnFailures>> {
    let (mut results, mut failures) = (Vec::new(), Vec::new());
    for (position, step) in steps.into_iter().enumerate() {
        let applied = match operation_of(&step, state) {
            Ok(Some(operation)) => state.apply(operation, published, changes),
            Ok(None) => Ok(None),
            Err(reason) => {
                failures.push((position, reason));
                continue;
            }
        };
        match applied {
            // Read the result now, because a later step may change the same entry.
            Ok(_) => results.extend(result_of(step, state)),
            Err(ApplyError::Rejected(rejection)) => {
                failures.push((position, rejection.to_string()));
            }
            Err(ApplyError::Invariant(violation)) => return Err(violation.into()),
        }
    }
    if failures.is_empty() {
        let found = Some(results);
        return Ok(TxnResults { found });
    }
    Err(ApplyError::Rejected(TxnFailures(failures)))
}

/// Checks a step's condition and returns the operation to apply, if any. KV operations check their
/// own conditions.
fn operation_of(step: &Step, state: &State) -> Result<Option<Operation>, String> {
    let step = match step {
        Step::Key(operation) => {
            operation.require_session().map_err(|error| error.to_string())?;
            return Ok(Some(operation.clone().into()));
        }
        Step::Catalog(step) => step,
    };
    let node = state.catalog.node(step.entry.node());
    let current_index = node.and_then(|node| modify_index(&step.entry, node));
    let what = || describe(&step.entry);
    let operation = match (step.verb, &step.registration) {
        (Verb::Get, _) if current_index.is_none() => {
            return Err(step.missing_reason());
        }
        // A missing entry has modify index 0, so `cas` with 0 creates it.
        (Verb::Cas, _) if current_index.unwrap_or_default() != step.index => {
            return Err(format!("failed to set {}, index is stale", what()));
        }
        (Verb::DeleteCas, _) if current_index != Some(step.index) => {
            return Err(format!("failed to delete {}, index is stale", what()));
        }
        // The step would otherwise create the missing node, without an address.
        (_, Some(it)) if it.skip_node_update && node.is_none() => {
            return Err(super::session::SessionError::MissingNode.to_string());
        }
        (_, Some(registration)) => registration.clone().into(),
        (Verb::Delete | Verb::DeleteCas, None) => {
            catalog::Operation::Deregister(step.entry.clone())
        }
        (_, None) => return Ok(None),
    };
    Ok(Some(operation.into()))
}

/// Returns the result of a successful step. Removals have none.
fn result_of(step: Step, state: &State) -> Option<StepResult> {
    let entries = &state.kv.entries;
    let kv::Operation { verb, key, .. } = match step {
        Step::Key(operation) => operation,
        Step::Catalog(step) => {
            let node = state.catalog.node(step.entry.node())?;
            // An entry that no longer exists was deleted by this step.
            modify_index(&step.entry, node)?;
            return Some(StepResult::Catalog(step.entry, Arc::clone(node)));
        }
    };
    let row = match (verb, entries.get(&key).cloned()) {
        // Cloning the whole table is cheap. The keys with the prefix are listed only when the
        // response is encoded.
        (Verb::GetTree, _) => return Some(StepResult::Tree(key, entries.clone())),
        (Verb::Get | Verb::GetOrEmpty, row) => row.unwrap_or_default(),
        // As in Consul, only reads return the value.
        (_, row) => {
            let mut row = row?;
            row.value.value = Arc::default();
            row
        }
    };
    Some(StepResult::Key(key, row))
}

/// Returns the modify index of the node, service or check, or `None` if it does not exist.
fn modify_index(entry: &Deregistration, node: &NodeEntry) -> Option<Index> {
    Some(match entry {
        Deregistration::Node(_) => node.modify_index,
        Deregistration::Service(_, id) => node.instance(id)?.modify_index,
        Deregistration::Check(_, id) => node.check(id)?.modify_index,
    })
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
