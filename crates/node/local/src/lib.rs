//! The services and checks registered at this agent, over HTTP or in configuration files.
//!
//! `Local` is the handle. `Core` is a state machine without I/O behind one mutex. Each change
//! publishes an immutable `LocalState` for readers. The catalog is changed only through
//! `herald_api`.
//!
//! An entry is a service, a check, or the node itself. An entry is dirty while it has a change that
//! has yet to be synced to the catalog. The journal is the agent's record, on disk, of its HTTP
//! registrations and check results.
//!
//! # A registration
//!
//! 1. `RawService` or `RawCheck` parses and validates it into a definition.
//! 2. `Local::register_service` queues a `Change::RegisterService` for the `JournalWriter`, which
//!    appends its records to the journal and syncs the file. Only then is the change applied.
//! 3. `Core` stores it, schedules its checks and marks its IDs as dirty.
//! 4. The `Syncer` sends dirty entries to the catalog, with backoff after failures. The caller
//!    waits for that up to `ack_timeout` (250 ms) and is then acknowledged anyway.
//! 5. A periodic full sync (anti-entropy) repairs any other difference.
//!
//! # A check
//!
//! All checks share one timer. When a check is due, the `RunDispatcher` starts its run within the
//! concurrency `Limits`. A status change is synced immediately; a change of the output alone waits
//! for `check_update_interval`.
//!
//! Maintenance mode and drains are implemented as critical checks. A drain is a maintenance that
//! ends when the instance registers again. A drained instance may register again with a new
//! address. The catalog sync sends that address before it removes the drain's check, so the old
//! address never becomes healthy again.
//!
//! `Local::load` reconciles the definitions from configuration files, all or nothing, and leaves
//! HTTP registrations alone. `events` retains the latest user events whose filters match this node.
//!
//! # Invariants
//!
//! - A rejected registration changes nothing. With a data directory, an acknowledged one survives
//!   `kill -9`.
//! - The results of checks and the deadlines of TTLs survive a restart, but not a reboot.
//! - No lock is held across an await, and readers take none.
//! - A check has at most one run in flight, and a result for an earlier definition is ignored.
//! - Only this node's entries are ever removed from the catalog, and never those that the servers
//!   manage: the service `consul` and the check `serfHealth`.

mod aliases;
mod change;
mod config;
mod core;
mod definition;
mod dry_run;
mod error;
pub mod events;
mod files;
mod journal;
mod journal_writer;
mod metrics;
mod node;
mod parse;
mod pending;
mod probe;
mod restart;
mod runs;
mod scheduler;
mod shared;
mod start_error;
mod startup;
mod state;
mod sync;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use herald_health::CheckRunner;
use herald_runtime::conn_limit::quota::Quota;
use herald_types::{CheckId, Locality, Meta, Node, NodeName, ServiceId, TokenSecret};

use self::change::{Change, Rejection};
pub use self::config::{Config, Limits, SyncConfig};
use self::core::Core;
pub use self::core::ServiceMaintenance;
pub use self::definition::{CheckDefinition, ServiceDefinition};
pub use self::error::{
    ChangeError, MaintenanceError, PersistError, RegisterError, ReportError, SyncRefused,
    UnknownCheck, UnknownService,
};
pub use self::files::{FileDefinitions, FilesError, Located};
pub use self::journal::{FileError, OpenError, Registrations, Storage, TtlResult, boot_id};
use self::journal_writer::{MAX_BACKLOG_BYTES, MAX_QUEUED_CHANGES, QueuedChange};
pub use self::node::node_entry;
pub use self::parse::DefinitionError;
#[cfg(any(test, feature = "test-support"))]
pub use self::parse::fixture::CHECK_FIELDS;
pub use self::parse::{RawCheck, RawService};
pub use self::restart::RestartReporter;
use self::shared::{Changed, Shared, sleep_until};
pub use self::start_error::StartError;
pub use self::startup::{start, start_with_storage, validate};
use self::state::catalog_id;
pub use self::state::{Health, LocalCheck, LocalState};
pub use self::sync::NodeCount;
pub use herald_health::{CheckKind, CheckKindError, CheckResult, CheckSettings};

/// How long a TTL update waits for the disk before it is acknowledged anyway.
const REPORT_WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// A handle to the services and checks of this node. Clones share the same state.
#[derive(Clone, Debug)]
pub struct Local {
    shared: Arc<Shared>,
    runner: Arc<CheckRunner>,
    /// The queue of the journal writer; `None` without a data directory.
    journal_queue: Option<mpsc::Sender<QueuedChange>>,
    /// Bounds the total size, in bytes, of the changes in `journal_queue`.
    backlog: Quota,
    /// The token of the caller for whom this handle makes changes.
    author: Option<TokenSecret>,
}

impl Local {
    /// Returns a handle that acts for a caller who has been authorized with `token`. Its changes to
    /// existing entries are synced with that token.
    #[must_use]
    pub fn on_behalf_of(&self, token: Option<TokenSecret>) -> Self {
        Self { author: token, ..self.clone() }
    }

    /// Returns the latest state of the local services and checks. Lock-free.
    pub fn state(&self) -> Arc<LocalState> {
        self.shared.published.load_full()
    }

    /// Returns this node's entry. A reload may change its metadata.
    pub fn node(&self) -> Arc<Node> {
        self.shared.node.load_full()
    }

    /// Returns the name of this node, which is constant while the agent runs.
    pub fn node_name(&self) -> &NodeName {
        &self.shared.node_name
    }

    /// Subscribes to changes of this agent's services, but not of its checks. The value is a
    /// counter that each change increments.
    pub fn services_changed(&self) -> watch::Receiver<u64> {
        self.shared.services_changed.subscribe()
    }

    /// Adds or replaces a service, and ends its drain if it has one. Existing checks that are not
    /// in `definition` are retained unless `replace_checks` is set. Existing checks that are in
    /// `definition` keep their status and output.
    ///
    /// Returns once the change is in the journal, if there is one, and in the catalog, so that DNS
    /// answers include it. The wait for the catalog is bounded; after a timeout the sync continues
    /// in the background.
    ///
    /// # Errors
    /// [`RegisterError`], or the change cannot be persisted. Nothing changed.
    pub async fn register_service(
        &self,
        definition: ServiceDefinition,
        replace_checks: bool,
    ) -> Result<(), ChangeError<RegisterError>> {
        let id = definition.service.id.clone();
        // Mark the service as newly registered, so that it overrides an operator's removal from the
        // catalog. This comes first, because the sync starts as soon as the change is applied.
        let number = self.shared.next_registration_number();
        let earlier_number = self.shared.new_registrations.lock().insert(id.clone(), number);

        let change = Change::RegisterService { definition: Box::new(definition), replace_checks };
        let result = self.commit(change).await;
        // Undo the mark after a failure, unless an earlier registration of the service still awaits
        // its sync and needs it.
        if result.is_err() && earlier_number.is_none() {
            self.shared.new_registrations.lock().remove(&id);
        }
        result
    }

    /// Removes a service and its checks. Waits like [`Local::register_service`].
    ///
    /// # Errors
    /// The service does not exist, or the removal cannot be persisted. Nothing changed.
    pub async fn deregister_service(
        &self,
        id: &ServiceId,
    ) -> Result<(), ChangeError<UnknownService>> {
        self.commit(Change::DeregisterService(id.clone())).await
    }

    /// Adds or replaces a node or service check. An existing check keeps its status and output.
    /// Waits like [`Local::register_service`].
    ///
    /// # Errors
    /// [`RegisterError`]: nothing changed.
    pub async fn register_check(
        &self,
        definition: CheckDefinition,
    ) -> Result<(), ChangeError<RegisterError>> {
        let change = Change::RegisterCheck(Box::new(definition));
        self.commit(change).await
    }

    /// Removes a check. Waits like [`Local::register_service`].
    ///
    /// # Errors
    /// The check does not exist, or the removal cannot be persisted. Nothing changed.
    pub async fn deregister_check(&self, id: &CheckId) -> Result<(), ChangeError<UnknownCheck>> {
        self.commit(Change::DeregisterCheck(id.clone())).await
    }

    /// Updates a TTL check. A status change waits like [`Local::register_service`]; a change of the
    /// output alone is synced to the catalog later. Also waits up to a second for the report to be
    /// persisted.
    ///
    /// # Errors
    /// [`ReportError`]: nothing changed.
    pub async fn update_ttl(&self, id: &CheckId, report: CheckResult) -> Result<(), ReportError> {
        let apply_report = |core: &mut Core, now| {
            let result =
                core.with_author(self.author.clone(), |core| core.update_ttl(now, id, report));
            result.map(|()| core.state_change_count())
        };
        let Changed { result, generation } = self.shared.change(apply_report);
        let state_changes = result?;

        tokio::join!(self.wait_until_synced(generation), self.wait_until_persisted(state_changes));
        Ok(())
    }

    /// Enables node maintenance with a reason, which may be empty, or disables it with `None`.
    /// Enabling it again keeps the first reason.
    ///
    /// # Errors
    /// The change cannot be persisted. Nothing changed.
    pub async fn set_node_maintenance(
        &self,
        reason: Option<&str>,
    ) -> Result<(), ChangeError<Infallible>> {
        let reason = reason.map(str::to_owned);
        self.commit(Change::NodeMaintenance { reason }).await
    }

    /// Enables service maintenance with a reason, which may be empty, or disables it with `None`.
    /// Enabling it again keeps the first reason.
    ///
    /// # Errors
    /// [`MaintenanceError`], or the change cannot be persisted. Nothing changed.
    pub async fn set_service_maintenance(
        &self,
        id: &ServiceId,
        kind: ServiceMaintenance,
        reason: Option<&str>,
    ) -> Result<(), ChangeError<MaintenanceError>> {
        let change =
            Change::ServiceMaintenance { id: id.clone(), kind, reason: reason.map(str::to_owned) };
        self.commit(change).await
    }

    /// Registers the services and checks of the configuration files, and removes those that only
    /// the previous files defined. Registrations made over HTTP are retained. `limits` apply from
    /// now on. Waits like [`Local::register_service`].
    ///
    /// # Errors
    /// [`FilesError`]: nothing changed.
    pub async fn load(
        &self,
        definitions: &FileDefinitions,
        limits: Limits,
    ) -> Result<(), FilesError> {
        self.change(|core, now| {
            core.load(now, definitions, limits.clone())?;
            // No new check can have run yet, because runs cannot start while the core is locked.
            limits.apply_to(&self.runner);
            self.shared.is_loaded.send_replace(true);
            Ok(())
        })
        .await
    }

    /// Reports that a server has joined. This triggers a full sync within 2 s, which retries
    /// the syncs that failed for lack of a server.
    pub fn servers_changed(&self) {
        self.shared.servers_wake.notify_one();
    }

    /// Ends the backoff of a sync that has failed, without a full sync.
    pub fn retry_sync(&self) {
        self.shared.retry_wake.notify_one();
    }

    /// Waits for the sync in flight, and sends nothing to the catalog until the guard is dropped.
    pub async fn pause_sync(&self) -> tokio::sync::OwnedMutexGuard<()> {
        Arc::clone(&self.shared.sync_lock).lock_owned().await
    }

    /// Replaces this node's metadata and locality, and syncs them to the catalog.
    pub async fn set_meta(&self, meta: Meta, locality: Option<Box<Locality>>) {
        let node = self.node();
        if node.meta == meta && node.locality == locality {
            return;
        }
        let node = Node { meta, locality, ..Node::clone(&node) };
        self.shared.node.store(Arc::new(node));
        self.change(|core, _| core.mark_node_dirty()).await;
    }

    /// Checks that the servers have not refused the latest change of a service, such as its
    /// removal, for lack of permission.
    ///
    /// # Errors
    /// [`SyncRefused`].
    pub fn ensure_service_not_refused(&self, id: &ServiceId) -> Result<(), SyncRefused> {
        if self.shared.refused.lock().services.contains(id) {
            return Err(SyncRefused);
        }
        Ok(())
    }

    /// Resends a check whose latest change the servers have refused, with this handle's token, and
    /// fails if they still refuse it. Does nothing for any other check.
    ///
    /// The resend is needed because enabling a maintenance again changes nothing, and therefore
    /// causes no sync.
    ///
    /// # Errors
    /// [`SyncRefused`].
    pub async fn resend_check_if_refused(&self, id: &CheckId) -> Result<(), SyncRefused> {
        let id = catalog_id(id);
        if !self.is_check_refused(&id) {
            return Ok(());
        }

        self.resend_check(&id).await;
        if self.is_check_refused(&id) {
            return Err(SyncRefused);
        }
        Ok(())
    }

    /// Returns whether the servers have refused the check that has this ID in the catalog.
    fn is_check_refused(&self, id: &CheckId) -> bool {
        self.shared.refused.lock().checks.contains(id)
    }

    /// Syncs a check again with this handle's token, and waits for that sync.
    async fn resend_check(&self, id: &CheckId) {
        let author = self.author.clone();
        self.change(|core, _| core.with_author(author, |core| core.mark_check_dirty(id.clone())))
            .await;
    }

    /// Changes the core, and waits for the resulting catalog sync, if any.
    async fn change<T>(&self, change: impl FnOnce(&mut Core, Instant) -> T) -> T {
        let Changed { result, generation } = self.shared.change(change);
        self.wait_until_synced(generation).await;
        result
    }

    /// Persists and applies a change. `E` must be the error type with which this variant of
    /// `Change` is rejected; any other type causes a panic.
    async fn commit<E: TryFrom<Rejection>>(&self, change: Change) -> Result<(), ChangeError<E>> {
        let result = self.persist_and_apply(change).await;
        result.map_err(|error| match error {
            ChangeError::Persist(error) => ChangeError::Persist(error),
            ChangeError::Rejected(rejection) => {
                let error = rejection.try_into().ok();
                ChangeError::Rejected(error.expect("each kind of change has one type of error"))
            }
        })
    }

    /// Has the journal writer persist and apply a change, then waits for the catalog sync. Without
    /// a journal, the change is applied directly.
    async fn persist_and_apply(&self, change: Change) -> Result<(), ChangeError<Rejection>> {
        let Some(queue) = &self.journal_queue else {
            let apply = |core: &mut Core, now| {
                core.with_author(self.author.clone(), |core| change.apply(core, now))
            };
            return self.change(apply).await.map_err(ChangeError::Rejected);
        };

        let Some(reservation) = self.backlog.try_reserve(change.estimate_bytes()) else {
            let error = PersistError::Backlog { max_bytes: MAX_BACKLOG_BYTES };
            return Err(ChangeError::Persist(error));
        };
        let (reply, response) = oneshot::channel();
        let queued = QueuedChange { change, author: self.author.clone(), reservation, reply };
        let enqueued = queue.try_send(queued).map_err(|error| match error {
            TrySendError::Full(_) => PersistError::Busy { limit: MAX_QUEUED_CHANGES },
            TrySendError::Closed(_) => PersistError::Stopping,
        });
        enqueued.map_err(ChangeError::Persist)?;

        // The journal writer drops its queue without replying when the agent stops.
        let Ok(outcome) = response.await else {
            return Err(ChangeError::Persist(PersistError::Stopping));
        };
        let generation = outcome?;
        self.wait_until_synced(generation).await;
        Ok(())
    }

    /// Waits until the journal has persisted `count` changes of check states (status or output),
    /// counted since startup.
    async fn wait_until_persisted(&self, count: u64) {
        if self.journal_queue.is_none() {
            return;
        }
        let mut persisted = self.shared.persisted_states.subscribe();
        self.shared.report_wake.notify_one();
        let written = persisted.wait_for(|persisted| *persisted >= count);
        // Accept the report even on timeout: a slow disk must not make services critical.
        drop(tokio::time::timeout(REPORT_WRITE_TIMEOUT, written).await);
    }

    /// Waits until the catalog sync has reached `generation`, the sequence number of a change, or
    /// until `ack_timeout` has passed. `None` means that there is nothing to sync.
    async fn wait_until_synced(&self, generation: Option<u64>) {
        let Some(generation) = generation else {
            return;
        };
        let mut synced = self.shared.synced.subscribe();
        let sync_done = synced.wait_for(|synced| *synced >= generation);
        // On timeout the change remains in effect, and its sync continues in the background.
        drop(tokio::time::timeout(self.shared.ack_timeout, sync_done).await);
    }
}
