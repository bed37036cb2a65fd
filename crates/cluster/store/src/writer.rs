//! Applies the Raft log in batches of commands. After each batch, publishes the state together with
//! the DNS views: the immutable data of each name, from which DNS answers are built.
//!
//! **Invariant**: the `Writer` is not `Clone`. On a server, the Raft state machine owns it.
//!
//! **Invariant**: a command is applied in full or, if it is rejected, not at all.
//!
//! **Invariant**: a batch is published in this order: DNS views, state, wake-ups, outcomes. A
//! caller that has seen an outcome or an index finds at least that state in DNS and HTTP.

use std::collections::HashSet;
use std::sync::Arc;

use arc_swap::ArcSwap;

use herald_types::{Index, Timestamp};

use super::catalog::index::DnsIndex;
use super::catalog::take_over;
use super::change::{ApplyError, InvariantViolation, NameScope};
use super::command::{Command, Outcome};
use super::reader::{Publication, Reader};
use super::{Changes, Operation, Scope, State};

/// An invariant was violated while applying the log. This means a bug or a damaged log, never a
/// user error. Nothing of the batch was published. The caller stops writing and reports the error,
/// while DNS keeps answering from memory.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the state is corrupt at index {index}: {what}")]
pub struct CorruptState {
    /// The log index at which the violation was detected.
    pub index: Index,
    /// The violated invariant.
    pub what: String,
}

/// The single writer of the state.
#[derive(Debug)]
pub struct Writer {
    /// The working state, to which commands are applied.
    state: State,
    /// The state that readers see: `state` as it was before the current batch.
    published: Arc<State>,
    pub(super) shared: Arc<Publication>,
}

/// Opens an empty state.
pub(super) fn open(dns_index: DnsIndex) -> (Writer, Reader) {
    let shared = Arc::new(Publication {
        dns_index,
        state: ArcSwap::default(),
        watches: Arc::default(),
        phase: tokio::sync::watch::Sender::default(),
    });
    let writer = Writer {
        state: State::default(),
        published: shared.state.load_full(),
        shared: Arc::clone(&shared),
    };
    (writer, Reader { shared })
}

impl Writer {
    /// Returns the last applied log index.
    pub fn applied(&self) -> Index {
        self.state.applied
    }

    /// Returns the published state.
    pub fn state(&self) -> Arc<State> {
        Arc::clone(&self.published)
    }

    /// Applies committed commands in log order and publishes once.
    ///
    /// # Errors
    /// [`CorruptState`]: nothing of the batch is published.
    pub fn apply(
        &mut self,
        batch: impl IntoIterator<Item = (Index, Command)>,
    ) -> Result<Vec<Outcome>, CorruptState> {
        let mut changes = Changes::default();
        let mut outcomes = Vec::new();
        for (index, command) in batch {
            match self.apply_one(index, command, &mut changes) {
                Ok(outcome) => outcomes.push(outcome),
                Err(error) => {
                    // Earlier commands of the batch have already modified the working state.
                    self.roll_back();
                    return Err(error);
                }
            }
        }

        if changes.is_restore {
            self.publish_replaced()?;
            return Ok(outcomes);
        }
        let old_state = self.publish(&changes)?;
        // Without watchers, there is nobody to wake. A watcher that registers after this check
        // misses nothing, because it then loads the state that was just published.
        if !self.shared.watches.is_empty() {
            let scopes = changes.catalog.watch_keys.into_iter().map(Scope::Catalog);
            self.wake(&old_state, scopes.chain([Scope::ChangeLog]).collect::<HashSet<_>>());
            self.wake_names(&changes.names);
        }
        Ok(outcomes)
    }

    /// Replaces the state with that of a snapshot, and wakes every blocking query whose scope (the
    /// part of the state that it watches) has changed.
    ///
    /// # Errors
    /// [`CorruptState`] if `state` is older than the applied state, or differs from it at the same
    /// index. Nothing changed.
    pub fn install(&mut self, state: State) -> Result<(), CorruptState> {
        let index = state.applied;
        let applied_index = self.state.applied;
        if index < applied_index {
            let what = InvariantViolation("the snapshot is older than the applied index");
            return Err(corrupt(index, what));
        }
        // There is nothing to install, but a different digest means that the servers have diverged.
        if index == applied_index {
            if state.digest() == self.state.digest() {
                return Ok(());
            }
            let what = InvariantViolation("the snapshot differs from the applied state");
            return Err(corrupt(index, what));
        }

        self.state = state;
        self.state.restart_change_log();
        self.publish_replaced()
    }

    /// Publishes a working state that was not derived from the published one.
    fn publish_replaced(&mut self) -> Result<(), CorruptState> {
        // DNS workers cache slots, the cells that hold each name's view. The new state must
        // therefore reuse the slots of the published one.
        let changes = Changes {
            catalog: take_over(&self.published.catalog, Arc::make_mut(&mut self.state.catalog)),
            ..Changes::default()
        };
        let old_state = self.publish(&changes)?;
        // A snapshot does not say what changed, so compare, for every watched scope, the Raft index
        // that last changed it.
        self.wake(&old_state, self.shared.watches.scopes());
        Ok(())
    }

    /// Starts recovery from the state of a snapshot, or from an empty state.
    ///
    /// # Errors
    /// [`CorruptState`]: another state has already been published.
    pub fn recover(mut self, state: State) -> Result<Recovery, CorruptState> {
        if self.published.applied != Index::ZERO {
            let what = InvariantViolation("recovery started after a state was published");
            return Err(corrupt(state.applied, what));
        }
        self.state = state;
        self.state.restart_change_log();
        Ok(Recovery { writer: self })
    }

    fn apply_one(
        &mut self,
        index: Index,
        command: Command,
        changes: &mut Changes,
    ) -> Result<Outcome, CorruptState> {
        if index <= self.state.applied {
            let what = InvariantViolation("the log entry is not after the applied index");
            return Err(corrupt(index, what));
        }
        // A rejected command still consumes its log index.
        self.state.applied = index;
        // Do not let this command inherit the timestamp and author of the previous one.
        changes.catalog.time = Timestamp::default();
        changes.author = Arc::default();

        let published = &self.published;
        let applied = self.state.with_revision(changes, |state, changes| {
            apply_all(state, command.operations, published, changes)
        });
        let outcome = applied.map_err(|violation| corrupt(index, violation))?;

        // A rejected command has been undone, and nobody follows the changes of a partial catalog.
        let logged = std::mem::take(&mut changes.catalog.logged);
        if matches!(outcome, Outcome::Applied { .. }) && self.shared.dns_index.is_complete() {
            self.state.change_log.append(self.state.latest_index(), logged);
        }
        Ok(outcome)
    }

    /// Publishes the DNS views and then the state. Returns the previously published state.
    fn publish(&mut self, changes: &Changes) -> Result<Arc<State>, CorruptState> {
        let old = &self.published.catalog;
        let new = &self.state.catalog;
        let dns_index = &self.shared.dns_index;
        if let Err(violation) = dns_index.publish_changes(old, new, &changes.catalog) {
            let error = corrupt(self.state.applied, violation);
            self.roll_back();
            return Err(error);
        }
        Ok(self.publish_state())
    }

    /// Publishes the working state, and returns the previously published one.
    fn publish_state(&mut self) -> Arc<State> {
        self.published = Arc::new(self.state.clone());
        self.shared.state.swap(Arc::clone(&self.published))
    }

    fn roll_back(&mut self) {
        self.state = State::clone(&self.published);
    }

    /// Wakes the watchers of those `scopes` that have changed since `before`, judging by the Raft
    /// index of each scope's last change.
    fn wake(&self, before: &State, scopes: impl IntoIterator<Item = Scope>) {
        // Compare indexes, because a command that was rolled back still leaves its scopes in the
        // batch's list of changes.
        let has_changed = |scope: &Scope| before.index_of(scope) != self.published.index_of(scope);
        for scope in scopes {
            self.shared.watches.wake_if(&scope, has_changed);
        }
    }

    /// Wakes the watchers of changed rows outside the catalog, and of the prefixes of their names,
    /// once each. Indexes are not compared, because computing the index of a prefix requires a
    /// scan.
    fn wake_names(&self, changed: &[NameScope]) {
        let watches = &self.shared.watches;
        let shapes = watches.shapes();
        let mut woken = HashSet::new();
        for names in changed.iter().flat_map(|name| name.enclosing(&shapes)) {
            // `insert` returns false for a scope that has been woken already.
            // The closure runs only for scopes that have watchers, so no others are cloned.
            watches.wake_if(&names.into(), |scope| woken.insert(scope.clone()));
        }
    }
}

/// A state being restored at startup. Readers see an empty state until [`Recovery::finish`], so
/// entries are modified in place and the DNS views are built only once.
#[derive(Debug)]
pub struct Recovery {
    writer: Writer,
}

impl Recovery {
    /// Returns the last applied log index.
    pub fn applied(&self) -> Index {
        self.writer.applied()
    }

    /// Replays commands that were committed before startup, in log order.
    ///
    /// # Errors
    /// [`CorruptState`]: the recovered state is unusable.
    pub fn apply(
        &mut self,
        batch: impl IntoIterator<Item = (Index, Command)>,
    ) -> Result<(), CorruptState> {
        // Nothing is published during recovery, so the collected changes are discarded.
        let mut changes = Changes::default();
        for (index, command) in batch {
            self.writer.apply_one(index, command, &mut changes)?;
        }
        Ok(())
    }

    /// Publishes the state.
    pub fn finish(self) -> Writer {
        let mut writer = self.writer;
        writer.shared.dns_index.publish_all(&writer.state.catalog);
        writer.publish_state();
        writer
    }
}

/// Applies the operations of one command atomically.
pub(super) fn apply_all(
    state: &mut State,
    operations: Vec<Operation>,
    published: &State,
    changes: &mut Changes,
) -> Result<Outcome, InvariantViolation> {
    // A single step is rejected before it mutates anything, so only a command with several steps
    // needs a copy of the state to roll back to. Read-only operations count only after the first
    // mutation, because a rejection before it has nothing to undo.
    let from_first_mutation = operations.iter().skip_while(|operation| operation.is_read_only());
    let step_count: usize = from_first_mutation.map(Operation::step_count).sum();
    let rollback_state = (step_count > 1).then(|| state.clone());
    let old_names_len = changes.names.len();

    let mut replies = Vec::new();
    for operation in operations {
        match state.apply(operation, published, changes) {
            Ok(reply) => replies.extend(reply),
            Err(ApplyError::Invariant(violation)) => return Err(violation),
            Err(ApplyError::Rejected(error)) => {
                if let Some(rollback_state) = rollback_state {
                    *state = rollback_state;
                    // The watchers of the rows in `changes.names` are woken without comparing
                    // indexes, so drop the names that the undone steps added.
                    changes.names.truncate(old_names_len);
                }
                return Ok(Outcome::Refused(error));
            }
        }
    }
    Ok(Outcome::Applied { index: state.applied, replies })
}

fn corrupt(index: Index, InvariantViolation(what): InvariantViolation) -> CorruptState {
    CorruptState { index, what: what.to_owned() }
}
