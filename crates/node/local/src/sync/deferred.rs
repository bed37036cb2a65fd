//! Entries (this node, its services and its checks) that the catalog rejected because it is full.
//! They are retried with backoff while other entries keep syncing.

use tokio::time::Instant;

use herald_api::MethodError;
use herald_runtime::clock;
use herald_runtime::retry::{Backoff, FailureLog};
use herald_store::catalog::Operation;

use super::schedule;
use crate::SyncConfig;
use crate::pending::DirtyEntries;

/// The entries that were rejected for lack of capacity.
#[derive(Debug)]
pub(super) struct DeferredEntries {
    entries: DirtyEntries,
    /// The error of the first rejection.
    first_error: Option<MethodError>,
    failure_log: FailureLog,
    retry_at: Option<Instant>,
    backoff: Backoff,
}

/// A change in the catalog's capacity that should be logged.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum CapacityEvent {
    /// The catalog has no capacity for `count` entries of this node.
    Full { count: usize, first_error: MethodError },
    /// The catalog has accepted all deferred entries.
    Recovered,
}

impl DeferredEntries {
    /// Creates an empty set.
    pub(super) fn new(config: &SyncConfig) -> Self {
        Self {
            entries: DirtyEntries::new(usize::MAX),
            first_error: None,
            failure_log: FailureLog::default(),
            retry_at: None,
            backoff: Backoff::new(config.min_backoff, config.max_backoff),
        }
    }

    /// Defers the entries of `operation`, which was rejected with the error `full`.
    pub(super) fn defer(&mut self, operation: &Operation, full: MethodError) {
        // Only registrations need capacity.
        let Operation::Register(registration) = operation else {
            return;
        };
        self.first_error.get_or_insert(full);

        if let Some(service) = &registration.service {
            self.entries.services.insert(service.id.clone());
        } else if registration.checks.is_empty() {
            // A registration without a service or checks is that of the node.
            self.entries.node = true;
        }
        for check in &registration.checks {
            self.entries.checks.insert(check.id.clone());
        }
    }

    /// Returns when to retry the entries.
    pub(super) fn retry_at(&self) -> Option<Instant> {
        self.retry_at
    }

    /// Takes the entries for a retry.
    pub(super) fn take(&mut self) -> DirtyEntries {
        self.retry_at = None;
        self.entries.take()
    }

    /// Schedules the next retry. The sync task calls this after each successful round (one pass of
    /// syncing), whether or not that round retried any deferred entries. Returns an event if there
    /// is something to log.
    pub(super) fn finish_round(&mut self, config: &SyncConfig) -> Option<CapacityEvent> {
        let mut count = self.entries.len();
        if self.entries.node {
            count += 1;
        }
        // `failure_log` calls its closure only on the first failure and on the recovery, so each
        // event is returned once.
        let mut event = None;
        if count == 0 {
            self.failure_log.succeeded(|| event = Some(CapacityEvent::Recovered));
            *self = Self::new(config);
            return event;
        }

        // Back off once per retry, not for each unrelated round in between.
        if self.retry_at.is_none() {
            self.retry_at = Some(clock::now() + schedule::with_jitter(self.backoff.next_delay()));
        }

        let first_error = self.first_error.clone()?;
        self.failure_log.failed(|| event = Some(CapacityEvent::Full { count, first_error }));
        event
    }
}

pub(super) fn log_capacity_event(event: Option<CapacityEvent>) {
    match event {
        Some(CapacityEvent::Full { count, first_error }) => tracing::error!(
            "the catalog is full: {count} entries of this node will be retried until it \
             has capacity: {first_error}"
        ),
        Some(CapacityEvent::Recovered) => {
            tracing::info!("the catalog has capacity again for this node's entries");
        }
        None => {}
    }
}
