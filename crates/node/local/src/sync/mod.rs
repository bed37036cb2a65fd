//! Syncs this agent's registrations to the catalog.
//!
//! One task sends the entries (the node, its services and its checks) that have changed. Each pass
//! of that task is called a round. Entries that change while a write is in flight are batched into
//! the next Raft command.
//!
//! Periodically the task does a full sync (anti-entropy), comparing everything that the catalog has
//! for this node. Full syncs are less frequent in larger clusters. A full sync also follows soon
//! after a server joins, since that server may know nothing of this node, and a few follow a
//! failure.
//!
//! With ACLs, each entry is sent with one of several tokens, which the module `tokens` lists.
//!
//! Failed rounds are retried with exponential backoff, and entries stay pending until the catalog
//! has them. A failure and the recovery are each logged once. Two kinds of rejected entries are
//! retried separately: *deferred* entries, for which the catalog has no capacity (module
//! `deferred`), and *refused* entries, for which the agent lacks a permission (module `refusals`).

mod compare;
mod deferred;
mod failures;
mod metrics;
mod outcome;
mod plan;
mod problems;
mod refusals;
mod schedule;
mod tokens;
mod write;

use std::sync::Arc;
use std::time::Duration;

use deferred::{DeferredEntries, log_capacity_event};
use failures::is_expected_at_startup;
use outcome::{Rejections, WriteOutcome};
use problems::RejectedEntries;
use refusals::{RefusalReport, RefusalRetry};

use herald_api::{Api, MethodError, ProblemKind, TokenKind};
use herald_runtime::clock;
use herald_runtime::metrics::set_count;
use herald_runtime::retry::{Backoff, FailureLog};
use herald_store::catalog::{Deregistration, Operation};
use herald_types::{Consistency, RequestContext};

use super::core::SyncTokens;
use super::pending::DirtyEntries;
use super::state::LocalState;
use super::{Local, Shared, SyncConfig, sleep_until};
pub(crate) use metrics::SyncMetrics;
pub(crate) use refusals::RefusedEntries;
pub use schedule::NodeCount;

/// Maximum number of operations per command, which bounds the command's size in the Raft log.
const MAX_OPERATIONS: usize = 128;
/// The source of this task's entries in the agent's list of problems.
const PROBLEM_SOURCE: &str = "sync";

/// The task that syncs local changes to the catalog.
pub(super) struct Syncer {
    pub(super) shared: Arc<Shared>,
    pub(super) local: Local,
    pub(super) api: Api,
    pub(super) config: SyncConfig,
    pub(super) metrics: SyncMetrics,
}

/// What one round sends.
struct Round {
    work: DirtyEntries,
    /// The state to read the entries from.
    state: LocalState,
    tokens: SyncTokens,
    /// The sequence number of the latest local change that is synced by this round.
    generation: u64,
    /// Whether `work` includes the differences that a full comparison has found.
    is_full_sync: bool,
}

impl Syncer {
    /// Runs until the agent stops. The first full sync starts immediately.
    pub(super) async fn run(self) {
        let started_at = clock::now();
        let mut full_sync_at = started_at;
        let mut backoff = Backoff::new(self.config.min_backoff, self.config.max_backoff);
        let mut failure_log = FailureLog::default();
        let mut has_synced = false;
        let mut failed_at = None;
        let mut deferred = DeferredEntries::new(&self.config);
        let mut refusals = RefusalRetry::default();
        let mut rejected = RejectedEntries::default();
        let mut agent_tokens = self.api.access().tokens.subscribe();
        loop {
            tokio::select! {
                () = self.shared.sync_wake.notified() => {}
                () = sleep_until(deferred.retry_at()) => {
                    self.shared.core().pending().merge(deferred.take());
                }
                () = tokio::time::sleep_until(full_sync_at) => {}
                () = refusals.retry_due() => full_sync_at = clock::now(),
                // A new token may allow what was refused so far.
                Ok(()) = agent_tokens.changed() => full_sync_at = clock::now(),
                () = self.shared.servers_wake.notified() => {
                    // The random delay keeps all agents from syncing with the new server at the
                    // same moment.
                    full_sync_at = full_sync_at.min(clock::now() + schedule::server_join_delay());
                    continue;
                }
            }

            let is_full_sync =
                full_sync_at <= clock::now() || self.shared.core().pending().needs_full_sync;
            match self.sync_round(is_full_sync, &mut deferred, &mut refusals, &mut rejected).await {
                Ok(()) => {
                    has_synced = true;
                    log_capacity_event(deferred.finish_round(&self.config));
                    // After a rejection, only the full sync that follows shows whether it lasts.
                    let needs_full_sync = self.shared.core().pending().needs_full_sync;
                    if !needs_full_sync {
                        failure_log.succeeded(|| tracing::info!("{}", rejected.recovery_message()));
                    }
                    if is_full_sync {
                        full_sync_at = clock::now() + self.full_sync_delay();
                    }
                    if let Some(failed_at) = failed_at {
                        let age = clock::now().saturating_duration_since(failed_at);
                        let delay = schedule::recheck_delay(age, self.config.nodes.get());
                        full_sync_at = full_sync_at.min(clock::now() + delay);
                    }
                    backoff.reset();
                }
                Err(error) => {
                    self.record_failure(&error);
                    let age = clock::now().saturating_duration_since(started_at);
                    let is_expected = !has_synced && is_expected_at_startup(&error, age);
                    if !is_expected {
                        failed_at = Some(clock::now());
                        failure_log.failed_with(&error, || {
                            tracing::warn!("syncing to the catalog failed, will retry: {error}");
                        });
                    }
                    let has_server_joined = self.back_off(backoff.next_delay()).await;
                    if has_server_joined {
                        full_sync_at = clock::now();
                    }
                    // Retry without waiting for another change.
                    self.shared.sync_wake.notify_one();
                }
            }
        }
    }

    /// Counts a failed round. It is a problem of this agent only if another has its node name. The
    /// other causes, such as a missing leader, are the cluster's.
    fn record_failure(&self, error: &MethodError) {
        self.metrics.failures.inc();
        if error.is_name_taken() {
            let text = format!("the servers refuse all its entries: {error}");
            self.api.problems().set(PROBLEM_SOURCE, [ProblemKind::Registration.problem(&text)]);
        }
    }

    /// Returns a jittered delay between full syncs, for the current size of the cluster.
    fn full_sync_delay(&self) -> Duration {
        schedule::full_sync_delay(self.config.interval, self.config.nodes.get())
    }

    /// Waits out the backoff after a failure, or less if a server joins. Returns whether one has.
    async fn back_off(&self, backoff: Duration) -> bool {
        tokio::select! {
            () = tokio::time::sleep(schedule::with_jitter(backoff)) => false,
            () = self.shared.retry_wake.notified() => false,
            () = self.shared.servers_wake.notified() => {
                tokio::time::sleep(schedule::server_join_delay().min(backoff)).await;
                true
            }
        }
    }

    /// Sends the pending entries. A full sync first compares all entries with the catalog.
    async fn sync_round(
        &self,
        is_full_sync: bool,
        deferred: &mut DeferredEntries,
        refusals: &mut RefusalRetry,
        rejected: &mut RejectedEntries,
    ) -> Result<(), MethodError> {
        let _round = self.shared.sync_lock.lock().await;
        // A service registration with a higher number than this arrives during the round, and will
        // be synced by a later round.
        let number_at_start = self.shared.next_registration_number();
        let round = self.collect_work(is_full_sync).await?;
        let sent = self.send_entries(&round, deferred).await;
        let rejections = match sent {
            Ok(rejections) => rejections,
            Err(error) => {
                self.requeue(round);
                return Err(error);
            }
        };

        if let Some(report) = rejections.refusal_report {
            refusals.record(report, &self.api, self.full_sync_delay());
        } else if is_full_sync {
            refusals.clear();
        }
        self.publish_refused(&round, rejections.refused_entries);
        rejected.update(&round.work, is_full_sync, rejections.lasting);
        self.api.problems().set(PROBLEM_SOURCE, rejected.problems());

        self.shared.core().forget_removed_tokens(&round.work);
        // The services that this round has sent no longer count as newly registered, unless they
        // were registered again or rejected in the meantime.
        self.shared
            .new_registrations
            .lock()
            .retain(|id, number| !round.work.services.contains(id) || *number > number_at_start);
        // Release the callers that wait for this generation (the sequence number of their change),
        // even if some entries were rejected.
        self.shared.synced.send_replace(round.generation);

        if rejections.suggests_full_sync && !is_full_sync {
            // The catalog has probably lost the service that a rejected check belongs to. A full
            // sync will detect that.
            self.shared.core().pending().needs_full_sync = true;
            self.shared.sync_wake.notify_one();
        }
        Ok(())
    }

    /// Makes all entries of a failed round pending again. Resending those that were already
    /// written is harmless.
    fn requeue(&self, round: Round) {
        let mut core = self.shared.core();
        core.pending().merge(round.work);
        core.restore_authors(round.tokens.authors);
        self.shared.publish(&mut core);
    }

    /// Publishes the entries that the servers have refused in `round`, for callers and the metric.
    fn publish_refused(&self, round: &Round, entries: RefusedEntries) {
        let mut refused = self.shared.refused.lock();
        if round.is_full_sync {
            // Every entry that this round has not sent is in sync.
            *refused = entries;
        } else {
            refused.forget(&round.work);
            refused.merge(entries);
        }
        set_count(&self.metrics.refused, refused.len());
    }

    /// Takes the pending entries. For a full sync, adds those that differ in the catalog.
    async fn collect_work(&self, is_full_sync: bool) -> Result<Round, MethodError> {
        let node = self.shared.node.load_full();
        let servers = if self.api.may_reach_consul(&RequestContext::default()) {
            compare::Servers::Consul
        } else {
            compare::Servers::Herald
        };

        // Besides a full sync, a drain needs the catalog: it must not replace an operator's
        // maintenance there. Fetch before taking the pending entries, so that they are not lost if
        // the read fails.
        let needs_catalog = is_full_sync || self.shared.core().pending().has_service_maintenance();
        let stored = if needs_catalog {
            // An outdated response would hide a difference until the next full sync. But Consul's
            // servers would pass a read that is not stale to the leader, so spare them.
            let consistency = match servers {
                compare::Servers::Herald => Consistency::Default,
                compare::Servers::Consul => Consistency::Stale,
            };
            let context = RequestContext { consistency, ..self.api.own_context(TokenKind::Agent) };
            match self.api.fetch_own_node(&context, &node.name).await {
                Ok(state) => Some(state),
                // Treat the catalog as empty: an unusable agent token must not hold back the
                // services that have their own tokens.
                Err(error) if error.is_denied() => Some(Arc::default()),
                Err(error) => return Err(error),
            }
        } else {
            None
        };

        let mut core = self.shared.core();
        let mut work = core.pending().take();
        if let Some(stored) = stored {
            let entry = stored.catalog.node(&node.name);
            if is_full_sync {
                let differences =
                    compare::differences(&mut core, &node, entry.map(AsRef::as_ref), servers);
                work.merge_unbounded(differences);
                work.needs_full_sync = false;
            }
            if let Some(entry) = entry {
                compare::preserve_catalog_maintenance(&mut work, core.state(), entry);
            }
        }
        self.shared.publish(&mut core);
        Ok(Round {
            tokens: core.take_sync_tokens(&work),
            work,
            state: core.state().clone(),
            generation: core.generation(),
            is_full_sync,
        })
    }

    /// Sends the entries.
    ///
    /// If a batch is rejected, its operations are sent one by one, so that one bad operation cannot
    /// block the others.
    async fn send_entries(
        &self,
        round: &Round,
        deferred: &mut DeferredEntries,
    ) -> Result<Rejections, MethodError> {
        let tokens = &round.tokens;
        let operations = plan::operations(&self.shared.node.load(), &round.state, &round.work);
        let mut rejections = Rejections::default();
        for batch in self.split_into_batches(&operations, tokens) {
            let batch_outcome = self.write(batch, self.first_token(&batch[0], tokens)).await?;
            if matches!(batch_outcome, WriteOutcome::Applied) {
                continue;
            }
            for operation in batch {
                let outcome = self.write_alone(operation, tokens).await?;
                if let WriteOutcome::Rejected(error) = outcome {
                    self.handle_rejection(round, operation, error, deferred, &mut rejections)
                        .await?;
                }
            }
        }
        Ok(rejections)
    }

    /// Groups consecutive operations whose first token is the same, up to [`MAX_OPERATIONS`] each.
    fn split_into_batches<'a>(
        &self,
        operations: &'a [Operation],
        tokens: &SyncTokens,
    ) -> Vec<&'a [Operation]> {
        operations
            .chunk_by(|left, right| {
                self.first_token(left, tokens) == self.first_token(right, tokens)
            })
            .flat_map(|group| group.chunks(MAX_OPERATIONS))
            .collect()
    }

    /// Handles an operation that was sent alone and rejected. It is added to `deferred` if the
    /// catalog is full, and to `rejections` if it lacks a permission.
    async fn handle_rejection(
        &self,
        round: &Round,
        operation: &Operation,
        error: MethodError,
        deferred: &mut DeferredEntries,
        rejections: &mut Rejections,
    ) -> Result<(), MethodError> {
        let tokens = &round.tokens;
        if error.is_removed() {
            return self.resolve_removal(operation, tokens).await;
        }
        self.keep_as_new(operation);
        self.metrics.rejections.inc();
        rejections.lasting.add(operation, &error, round.is_full_sync);
        if !(error.is_full() || error.is_denied()) {
            tracing::error!("the catalog rejected an entry of this node: {error}");
            rejections.suggests_full_sync = true;
            return Ok(());
        }

        // Send the checks on their own, so that a status change does not wait for an entry that
        // needs more capacity or another token.
        for check in plan::split_checks(operation) {
            let outcome = self.write_alone(&check, tokens).await?;
            if outcome.is_denied() {
                rejections.refused_entries.add(&check);
            }
        }

        if error.is_full() {
            deferred.defer(operation, error);
            return Ok(());
        }
        rejections.refused_entries.add(operation);
        if let Some(description) = plan::describe(operation, round.is_full_sync) {
            // The report names all refused entries, but has only the last error and token.
            let mut entries = match rejections.refusal_report.take() {
                Some(report) => report.entries,
                None => Vec::new(),
            };
            entries.push(description);
            let token = self.first_token(operation, tokens);
            rejections.refusal_report = Some(RefusalReport { entries, error, token });
        }
        Ok(())
    }

    /// Lets a rejected service remain in `new_registrations`, by giving it a number that is too
    /// high for the cleanup at the end of `sync_round`.
    fn keep_as_new(&self, operation: &Operation) {
        if let Operation::Register(registration) = operation
            && let Some(service) = &registration.service
            && let Some(number) = self.shared.new_registrations.lock().get_mut(&service.id)
        {
            *number = self.shared.next_registration_number();
        }
    }

    /// Handles a registration that the catalog rejected because an operator has removed the instance.
    /// A registration that is newer than the removal wins; otherwise the agent drops the service.
    async fn resolve_removal(
        &self,
        operation: &Operation,
        tokens: &SyncTokens,
    ) -> Result<(), MethodError> {
        let Operation::Register(registration) = operation else {
            return Ok(());
        };
        let Some(service) = &registration.service else {
            return Ok(());
        };
        let id = &service.id;

        if self.shared.new_registrations.lock().contains_key(id) {
            // A deregistration makes the catalog forget the removal.
            let forget = Deregistration::Service(registration.node.name.clone(), id.clone());
            self.write_alone(&Operation::Deregister(forget), tokens).await?;
            let outcome = self.write_alone(operation, tokens).await?;
            if matches!(outcome, WriteOutcome::Rejected(_)) {
                self.keep_as_new(operation);
            }
            return Ok(());
        }

        tracing::warn!(
            "deregistering service {id}, which an operator has removed from the catalog"
        );
        let mut services = self.shared.services_changed.subscribe();
        tokio::select! {
            biased;
            Err(error) = self.local.deregister_service(id) => {
                tracing::warn!("cannot deregister service {id}: {error}");
            }
            // Stop waiting once the service is removed locally. `deregister_service` would go on to
            // wait for the catalog sync, which is this very task.
            _ = services.changed() => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
