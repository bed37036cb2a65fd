//! Builds a state from the rows and commands of another cluster, whose indexes it keeps.
//!
//! Rows do not arrive in the order of their indexes, so the query indexes of the resulting state
//! mean nothing. The state is meant for `cluster::Operation::Import`, which raises all query
//! indexes except those of keys.

use herald_types::Index;

use super::change::ApplyContext;
use super::command::Outcome;
use super::writer::apply_all;
use super::{Changes, Operation, State, StoreError, acl, cluster, kv, query};

/// A state under construction.
#[derive(Debug, Default)]
pub struct Import {
    state: State,
    /// Stands in for the published state, since nothing is published.
    empty: State,
}

/// The indexes at which the other cluster created a row and last changed it.
#[derive(Clone, Copy, Debug)]
pub struct RowIndexes {
    /// The create index.
    pub created: Index,
    /// The modify index.
    pub modified: Index,
}

/// Why a command or a row of the other cluster was not added.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ImportRejection {
    /// A table rejected it. Nothing changed.
    #[error(transparent)]
    Refused(StoreError),
    /// An invariant of the state did not hold. The text describes it.
    #[error("{0}")]
    Invariant(&'static str),
}

impl Import {
    /// Returns the state so far.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Applies a command that the other cluster committed at `index`.
    ///
    /// # Errors
    /// [`ImportRejection`].
    pub fn apply(
        &mut self,
        index: Index,
        operations: Vec<Operation>,
    ) -> Result<(), ImportRejection> {
        self.apply_with(index, operations, Changes::default())
    }

    /// Adds the row that `operation` creates, with its create index and its modify index.
    ///
    /// # Errors
    /// [`ImportRejection`].
    pub fn load(
        &mut self,
        indexes: RowIndexes,
        operation: Operation,
    ) -> Result<(), ImportRejection> {
        let RowIndexes { created, modified } = indexes;
        let mut changes = Changes::default();
        changes.catalog.created = Some(created);
        // Most rows belong to the catalog, which takes the create index from `changes`.
        if matches!(operation, Operation::Catalog(_)) {
            return self.apply_with(modified, vec![operation], changes);
        }

        // The other tables have their create index corrected afterwards.
        self.apply_with(modified, vec![operation.clone()], changes)?;
        match operation {
            Operation::Acl(acl::Operation::Put(kind, object, _)) => {
                self.state.acl.backdate(kind, &object.id, created);
            }
            Operation::Query(query::Operation::Create(query, _)) => {
                self.state.queries.backdate(&query.id, created);
            }
            Operation::Cluster(cluster::Operation::SetAutopilot(..)) => {
                self.state.cluster.backdate_autopilot(created);
            }
            _ => {}
        }
        Ok(())
    }

    /// Adds a key as it is. It stays locked only if its session has been added.
    pub fn load_key(&mut self, key: &str, mut entry: kv::Entry, modified: Index) {
        if let Some(id) = entry.session
            && self.state.sessions.find(id).is_none()
        {
            entry.session = None;
        }
        let ctx = &mut ApplyContext { index: modified.max(Index(1)), changed: &mut Vec::new() };
        self.state.kv.replace(key, Some(entry), ctx);
    }

    /// Returns the state as of `index`, the last one that the other cluster used.
    pub fn finish(mut self, index: Index) -> State {
        self.state.applied = index;
        self.state
    }

    fn apply_with(
        &mut self,
        index: Index,
        operations: Vec<Operation>,
        mut changes: Changes,
    ) -> Result<(), ImportRejection> {
        // To a table, index 0 means that it has never been used.
        self.state.applied = index.max(Index(1));
        let outcome = apply_all(&mut self.state, operations, &self.empty, &mut changes);
        // The other cluster enforced lock-delays before it logged a command, so a lock-delay that
        // this command has started must not reject the next command.
        if self.state.kv.delays.count() > 0 {
            self.state.kv.delays = kv::LockDelays::default();
        }
        match outcome {
            Ok(Outcome::Applied { .. }) => Ok(()),
            Ok(Outcome::Refused(error)) => Err(ImportRejection::Refused(error)),
            Err(violation) => Err(ImportRejection::Invariant(violation.0)),
        }
    }
}
