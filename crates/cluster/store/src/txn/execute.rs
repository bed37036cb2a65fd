//! Runs the steps of a transaction against the state.

use std::sync::Arc;

use herald_types::Index;

use super::{ConditionError, Step, StepResult, TxnFailures, TxnResults};
use crate::catalog::{self, Deregistration, NodeEntry};
use crate::change::ApplyError;
use crate::kv::{self, Verb};
use crate::{Changes, Operation, State};

impl State {
    /// Applies `step` to this state, to show what later steps would find. Call it only on a private
    /// copy of the state. A step that fails changes nothing.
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
pub(crate) fn apply(
    state: &mut State,
    steps: Vec<Step>,
    published: &State,
    changes: &mut Changes,
) -> Result<TxnResults, ApplyError<TxnFailures>> {
    let mut results = Vec::new();
    let mut failures = Vec::new();
    for (position, step) in steps.into_iter().enumerate() {
        let applied = match operation_of(&step, state) {
            Ok(Some(operation)) => state.apply(operation, published, changes),
            // The step only reads the catalog.
            Ok(None) => Ok(None),
            Err(error) => {
                failures.push((position, error.to_string()));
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

    if !failures.is_empty() {
        return Err(ApplyError::Rejected(TxnFailures(failures)));
    }
    Ok(TxnResults { found: Some(results) })
}

/// Checks a step's condition and returns the operation to apply, if any. KV operations check their
/// own conditions.
fn operation_of(step: &Step, state: &State) -> Result<Option<Operation>, ConditionError> {
    let step = match step {
        Step::Key(operation) => {
            operation.require_session()?;
            return Ok(Some(operation.clone().into()));
        }
        Step::Catalog(step) => step,
    };

    let node = state.catalog.node(step.entry.node());
    let current_index = node.and_then(|node| modify_index(&step.entry, node));
    let operation = match (step.verb, &step.registration) {
        (Verb::Get, _) if current_index.is_none() => {
            return Err(ConditionError::Missing(step.entry.clone()));
        }
        // A missing entry has modify index 0, so `cas` with 0 creates it.
        (Verb::Cas, _) if current_index.unwrap_or_default() != step.index => {
            return Err(ConditionError::StaleSet(step.entry.clone()));
        }
        (Verb::DeleteCas, _) if current_index != Some(step.index) => {
            return Err(ConditionError::StaleDelete(step.entry.clone()));
        }
        // The step would otherwise create the missing node, without an address.
        (_, Some(registration)) if registration.skip_node_update && node.is_none() => {
            return Err(ConditionError::MissingNode);
        }
        (_, Some(registration)) => registration.clone().into(),
        (Verb::Delete | Verb::DeleteCas, None) => {
            catalog::Operation::Deregister(step.entry.clone())
        }
        // A `get` of an existing entry has nothing to apply.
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

    let row = match verb {
        // Cloning the whole table is cheap. The keys with the prefix are listed only when the
        // response is encoded.
        Verb::GetTree => return Some(StepResult::Tree(key, entries.clone())),
        // Only `GetOrEmpty` gets here with a missing key, and returns an empty row.
        Verb::Get | Verb::GetOrEmpty => entries.get(&key).cloned().unwrap_or_default(),
        // As in Consul, only reads return the value.
        _ => {
            let mut row = entries.get(&key)?.clone();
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
