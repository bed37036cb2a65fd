//! Syncs this agent's registrations to the catalog.
//!
//! One task sends the entries (the node, its services and its checks) that have changed. Each pass
//! of that task is called a round. Entries that change while a write is in flight are batched into
//! the next Raft command.
//!
//! Periodically the task does a full sync (anti-entropy), comparing everything that the catalog has
//! for this node. Full syncs are less frequent in larger clusters. A full sync also follows soon
//! after a server joins, since that server may know nothing of this node.
//!
//! With ACLs, each entry is sent with one of several tokens, which the module `tokens` lists.
//!
//! Failed rounds are retried with exponential backoff, and entries stay pending until the catalog
//! has them. A failure and the recovery are each logged once. Entries that the catalog rejects
//! because it has reached its size limit are retried separately, by the module `deferred`, and those
//! that lack a permission by the module `refusals`.

mod compare;
mod deferred;
mod failures;
mod plan;
mod refusals;
mod schedule;
mod tokens;

use std::sync::Arc;
use std::time::Duration;

use deferred::{DeferredEntries, log_capacity_event};
use failures::{LastFailure, is_expected_at_startup};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use refusals::{RefusalReport, RefusalRetry};
use tokio::time::Instant;

use herald_api::{Api, MethodError, TokenKind};
use herald_runtime::clock;
use herald_runtime::metrics::{metrics, set_count};
use herald_store::catalog::{Deregistration, Operation};
use herald_types::{Consistency, RequestContext, TokenSecret};

use super::core::SyncTokens;
use super::pending::DirtyEntries;
use super::state::LocalState;
use super::{Local, Shared, SyncConfig, sleep_until};
pub(crate) use refusals::RefusedEntries;
pub use schedule::NodeCount;

/// Maximum number of operations per command, which bounds the command's size in the Raft log.
const MAX_OPERATIONS: usize = 128;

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
}

/// What the catalog did not take in one round.
#[derive(Default)]
struct Rejections {
    /// Whether it rejected an entry for a reason that a full sync might fix.
    any_rejected: bool,
    refused: Option<RefusalReport>,
    refused_entries: RefusedEntries,
}

metrics! {
    /// Metrics of catalog syncs.
    pub(super) struct SyncMetrics {
        commands: Counter = "local_sync_commands",
            "Number of writes that this agent sent to sync its registrations to the catalog";
        failures: Counter = "local_sync_failures",
            "Number of attempts to sync to the catalog that failed and were retried";
        rejections: Counter = "local_sync_rejections",
            "Number of this agent's changes that the catalog rejected";
        refused: Gauge = "local_sync_refused",
            "Number of services and checks that this agent lacks permission to sync to the catalog";
    }
}

impl Syncer {
    /// Runs until the agent stops. The first full sync starts immediately.
    pub(super) async fn run(self) {
        let started_at = clock::now();
        let mut full_sync_at = started_at;
        let mut backoff = self.config.min_backoff;
        let mut last_failure = LastFailure::default();
        let mut has_synced = false;
        let mut deferred = DeferredEntries::new(&self.config);
        let mut refusals = RefusalRetry::default();
        let mut tokens = self.api.access().tokens.subscribe();
        loop {
            tokio::select! {
                () = self.shared.sync_wake.notified() => {}
                () = sleep_until(deferred.retry_at()) => self.shared.core().pending().merge(deferred.take()),
                () = tokio::time::sleep_until(full_sync_at) => {}
                () = refusals.retry_due() => full_sync_at = clock::now(),
                // A new token may allow what was refused so far.
                Ok(()) = tokens.changed() => full_sync_at = clock::now(),
                () = self.shared.servers_wake.notified() => {
                    // The random delay keeps all agents from syncing with the new server at the
                    // same moment.
                    full_sync_at = full_sync_at.min(clock::now() + schedule::server_join_delay());
                    continue;
                }
            }
            match self.sync_round(full_sync_at, &mut deferred, &mut refusals).await {
                Ok(did_full_sync) => {
                    has_synced = true;
                    log_capacity_event(deferred.finish_round(&self.config));
                    if last_failure.record_success() {
                        tracing::info!("syncing to the catalog succeeded again");
                    }
                    if did_full_sync {
                        let nodes = self.config.nodes.get();
                        full_sync_at =
                            clock::now() + schedule::full_sync_delay(self.config.interval, nodes);
                    }
                    backoff = self.config.min_backoff;
                }
                Err(error) => {
                    self.metrics.failures.inc();
                    let age = clock::now().saturating_duration_since(started_at);
                    if (has_synced || !is_expected_at_startup(&error, age))
                        && last_failure.record_failure(&error)
                    {
                        tracing::warn!("syncing to the catalog failed, will retry: {error}");
                    }
                    self.back_off(backoff).await;
                    backoff = (backoff * 2).min(self.config.max_backoff);
                    // Retry without waiting for another change.
                    self.shared.sync_wake.notify_one();
                }
            }
        }
    }

    /// Waits out the backoff after a failure, or less if a server joins.
    async fn back_off(&self, backoff: Duration) {
        tokio::select! {
            () = tokio::time::sleep(schedule::with_jitter(backoff)) => {}
            () = self.shared.servers_wake.notified() => {
                tokio::time::sleep(schedule::server_join_delay().min(backoff)).await;
            }
        }
    }

    /// Sends the pending entries, after a full comparison if one is due. Returns whether it did a
    /// full sync.
    async fn sync_round(
        &self,
        full_sync_at: Instant,
        deferred: &mut DeferredEntries,
        refusals: &mut RefusalRetry,
    ) -> Result<bool, MethodError> {
        let is_full_sync =
            full_sync_at <= clock::now() || self.shared.core().pending().needs_full_sync;
        // A registration that arrives during this round still has its own sync ahead.
        let round_start = self.shared.next_registration_number();
        let round = self.collect_work(is_full_sync).await?;
        let sent = self.send_entries(&round, is_full_sync, deferred).await;
        let Round { work, tokens, generation, .. } = round;
        match sent {
            Ok(sent) => {
                match sent.refused {
                    Some(refused) => {
                        let max_backoff = schedule::full_sync_delay(
                            self.config.interval,
                            self.config.nodes.get(),
                        );
                        refusals.record(refused, &self.api, max_backoff);
                    }
                    None if is_full_sync => refusals.clear(),
                    None => {}
                }
                self.publish_refused(&work, sent.refused_entries, is_full_sync);
                self.shared.core().forget_removed_tokens(&work);
                self.shared
                    .new_registrations
                    .lock()
                    .retain(|id, number| !work.services.contains(id) || *number > round_start);
                // Release the callers that wait for this generation (the sequence number of their
                // change), even if some entries were rejected.
                self.shared.synced.send_replace(generation);
                if sent.any_rejected && !is_full_sync {
                    // The catalog has probably lost the service that a rejected check belongs to. A
                    // full sync will detect that.
                    self.shared.core().pending().needs_full_sync = true;
                    self.shared.sync_wake.notify_one();
                }
                Ok(is_full_sync)
            }
            Err(error) => {
                let mut core = self.shared.core();
                // Put everything back. Resending what was already written is harmless.
                core.pending().merge(work);
                core.restore_authors(tokens.authors);
                self.shared.publish(&mut core);
                Err(error)
            }
        }
    }

    /// Tells callers and the metric that, of `work`, the servers have refused `entries`.
    fn publish_refused(&self, work: &DirtyEntries, entries: RefusedEntries, is_full_sync: bool) {
        let mut refused = self.shared.refused.lock();
        if is_full_sync {
            // Whatever this round has not sent is in sync.
            *refused = entries;
        } else {
            refused.forget(work);
            refused.merge(entries);
        }
        set_count(&self.metrics.refused, refused.len());
    }

    /// Takes the pending entries. For a full sync, adds those that differ in the catalog.
    async fn collect_work(&self, full_sync: bool) -> Result<Round, MethodError> {
        let node = self.shared.node.load_full();
        // Fetch before taking the pending entries, so that they are not lost if the read fails.
        let catalog = if full_sync || self.shared.core().pending().has_service_maintenance() {
            // A stale read spares the leader; an outdated response is corrected by a later sync.
            let context = RequestContext {
                consistency: Consistency::Stale,
                ..self.api.own_context(TokenKind::Agent)
            };
            Some(match self.api.fetch_own_node(&context, &node.name).await {
                // An unusable agent token must not hold back the services that have their own.
                Err(error) if error.is_denied() => Arc::default(),
                catalog => catalog?,
            })
        } else {
            None
        };
        let servers = if self.api.may_reach_consul(&RequestContext::default()) {
            compare::Servers::Consul
        } else {
            compare::Servers::Herald
        };
        let mut core = self.shared.core();
        let mut work = core.pending().take();
        if let Some(catalog) = catalog {
            let entry = catalog.catalog.node(&node.name);
            if full_sync {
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
        })
    }

    /// Sends the entries.
    ///
    /// If a batch is rejected, its operations are sent one by one, so that one bad operation cannot
    /// block the others. Entries that exceed the catalog's capacity are deferred.
    async fn send_entries(
        &self,
        round: &Round,
        is_full_sync: bool,
        deferred: &mut DeferredEntries,
    ) -> Result<Rejections, MethodError> {
        let tokens = &round.tokens;
        let operations = plan::operations(&self.shared.node.load(), &round.state, &round.work);
        let first_token = |operation: &Operation| self.tokens_for(operation, tokens).swap_remove(0);
        let runs = operations.chunk_by(|left, right| first_token(left) == first_token(right));
        let chunks: Vec<_> = runs.flat_map(|run| run.chunks(MAX_OPERATIONS)).collect();
        let mut sent = Rejections::default();
        for chunk in chunks {
            if self.write(chunk, first_token(&chunk[0])).await?.is_none() {
                continue;
            }
            for operation in chunk {
                let Some(rejection) = self.write_alone(operation, tokens).await? else {
                    continue;
                };
                if rejection.is_removed() {
                    self.resolve_removal(operation, tokens).await?;
                    continue;
                }
                self.keep_as_new(operation);
                self.metrics.rejections.inc();
                if !(rejection.is_full() || rejection.is_denied()) {
                    tracing::error!("the catalog rejected an entry of this node: {rejection}");
                    sent.any_rejected = true;
                    continue;
                }
                // Send the checks on their own, so that a status change does not wait for an entry
                // that needs more capacity or another token.
                for check in plan::split_checks(operation) {
                    let rejection = self.write_alone(&check, tokens).await?;
                    if rejection.is_some_and(|rejection| rejection.is_denied()) {
                        sent.refused_entries.add(&check);
                    }
                }
                if rejection.is_full() {
                    deferred.defer(operation, rejection);
                    continue;
                }
                sent.refused_entries.add(operation);
                if let Some(entry) = plan::describe(operation, is_full_sync) {
                    let mut entries = sent.refused.map_or_else(Vec::new, |refused| refused.entries);
                    entries.push(entry);
                    sent.refused = Some(RefusalReport {
                        entries,
                        error: rejection,
                        token: first_token(operation),
                    });
                }
            }
        }
        Ok(sent)
    }

    /// Makes a rejected registration count as new beyond this round, if it does now.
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
        let Some(id) = registration.service.as_ref().map(|it| &it.id) else {
            return Ok(());
        };
        if self.shared.new_registrations.lock().contains_key(id) {
            // A deregistration makes the catalog forget the removal.
            let forget = Deregistration::Service(registration.node.name.clone(), id.clone());
            self.write_alone(&Operation::Deregister(forget), tokens).await?;
            if self.write_alone(operation, tokens).await?.is_some() {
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
            Err(error) = self.local.deregister_service(id) => tracing::warn!("cannot deregister service {id}: {error}"),
            // The call would go on to wait for its sync, which is this very task.
            _ = services.changed() => {}
        }
        Ok(())
    }

    /// Returns the tokens to try for an operation, in order. There is at least one.
    fn tokens_for(&self, operation: &Operation, tokens: &SyncTokens) -> Vec<Option<TokenSecret>> {
        let candidates = tokens::candidates(operation, tokens).into_iter();
        let mut secrets: Vec<_> = candidates.map(|token| token.secret(&self.api)).collect();
        secrets.dedup();
        secrets
    }

    /// Sends one operation with each of its tokens, until one is not refused.
    async fn write_alone(
        &self,
        operation: &Operation,
        tokens: &SyncTokens,
    ) -> Result<Option<MethodError>, MethodError> {
        let mut rejection = None;
        for token in self.tokens_for(operation, tokens) {
            rejection = self.write(std::slice::from_ref(operation), token).await?;
            if !rejection.as_ref().is_some_and(MethodError::is_denied) {
                break;
            }
        }
        Ok(rejection)
    }

    /// Sends one command, which takes effect only if the catalog's node of this name belongs to
    /// this agent. Returns the catalog's error if it rejected the command.
    ///
    /// # Errors
    /// The command could not be sent, or the node belongs to another agent. In the latter case
    /// nothing can be written until that agent is gone.
    async fn write(
        &self,
        operations: &[Operation],
        token: Option<TokenSecret>,
    ) -> Result<Option<MethodError>, MethodError> {
        self.metrics.commands.inc();
        let node = self.shared.node.load();
        // Deregistrations and registrations with `skip_node_update` do not verify the node ID.
        // Without `CheckOwnership`, they could change another machine's node of the same name.
        let check_ownership = |id| Operation::CheckOwnership(node.name.clone(), id);
        let ownership = node.id.map(check_ownership);
        let operations = ownership.into_iter().chain(operations.iter().cloned());
        let context = RequestContext::own(token);
        match self.api.apply(&context, operations.collect()).await {
            Ok(_) => Ok(None),
            Err(error) if error.is_name_taken() => Err(error),
            Err(error) if error.is_rejection() => Ok(Some(error)),
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests;
