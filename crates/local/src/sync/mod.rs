//! Syncs this agent's registrations to the catalog.
//!
//! One task collects the entries that change during a write and sends them as one command.
//! Periodically it does a full sync (anti-entropy), comparing everything that the catalog has for
//! this node. Full syncs are less frequent in larger clusters, and one follows soon after a server
//! joins, since that may know nothing of this node. Failed rounds are retried with exponential
//! backoff, and entries stay pending until the catalog has them. A failure and the recovery are
//! each logged once. Entries that a full catalog rejects are retried separately (`held`).

mod compare;
mod held;
mod pace;
mod plan;

use std::sync::Arc;
use std::time::Duration;

use held::{DeferredEntries, News};
use prometheus_client::metrics::counter::Counter;
use tokio::time::Instant;

use herald_api::{Api, Excerpt, MethodError};
use herald_base::clock;
use herald_base::metrics::figures;
use herald_store::catalog::Operation;
use herald_types::{Consistency, RequestContext};

use super::pending::DirtyEntries;
use super::state::LocalState;
use super::{Shared, SyncConfig, sleep_until};
pub use pace::NodeCount;

/// Maximum number of operations per command, which bounds its size in the log.
const OPERATIONS_MAX: usize = 128;

/// How long an agent may take to find a server before a warning is logged.
const JOINS: Duration = Duration::from_secs(10);

/// How long a new cluster may take to elect its first leader before a warning is logged. Operators
/// often start servers by hand, one at a time.
const BOOTSTRAP_GRACE: Duration = Duration::from_secs(300);

/// Returns whether `error` is expected for an agent of this `age` that has not reached the catalog
/// yet.
fn is_normal_at_start(error: &MethodError, age: Duration) -> bool {
    match error {
        MethodError::NoServers => age < JOINS,
        // A client agent only receives this error as a string from a server.
        _ => age < BOOTSTRAP_GRACE && error.to_string().ends_with("No cluster leader"),
    }
}

/// The task that syncs local changes to the catalog.
pub(super) struct Sync {
    pub(super) shared: Arc<Shared>,
    pub(super) api: Api,
    pub(super) config: SyncConfig,
    pub(super) counts: Counts,
}

figures! {
    /// Metrics of catalog syncs.
    pub(super) struct Counts {
        commands: Counter = "local_sync_commands", "Commands sent to the catalog";
        failures: Counter = "local_sync_failures", "Sync rounds that failed and were retried";
        refusals: Counter = "local_sync_refusals", "Operations that the catalog rejected";
    }
}

/// Suppresses repeated log lines for the same failure.
#[derive(Debug, Default)]
struct LastFailure(Option<MethodError>);

impl LastFailure {
    /// Records a failed round. Returns whether to log it: it is the first failure, or has a new
    /// cause.
    fn failure(&mut self, error: &MethodError) -> bool {
        let before = self.0.replace(error.clone());
        before.as_ref() != Some(error)
    }

    /// Records a successful round. Returns whether to log it, because the previous round failed.
    fn success(&mut self) -> bool {
        self.0.take().is_some()
    }
}

impl Sync {
    /// Runs until the agent stops. The first full sync starts immediately.
    pub(super) async fn run(self) {
        let begin = clock::now();
        let mut compare_at = begin;
        let mut pause = self.config.retry_min;
        let mut told = LastFailure::default();
        let mut has_synced = false;
        let mut held = DeferredEntries::new(&self.config);
        loop {
            tokio::select! {
                () = self.shared.sync_wake.notified() => {}
                () = sleep_until(held.retry_at()) => self.shared.core().pending().merge(held.take()),
                () = tokio::time::sleep_until(compare_at) => {}
                () = self.shared.servers_wake.notified() => {
                    compare_at = compare_at.min(clock::now() + pace::after_server());
                    continue;
                }
            }
            match self.round(compare_at, &mut held).await {
                Ok(compared) => {
                    has_synced = true;
                    tell_of(held.settle(&self.config));
                    if told.success() {
                        tracing::info!("syncing to the catalog succeeded again");
                    }
                    if compared {
                        let nodes = self.config.nodes.get();
                        compare_at = clock::now() + pace::next(self.config.interval, nodes);
                    }
                    pause = self.config.retry_min;
                }
                Err(error) => {
                    self.counts.failures.inc();
                    let age = clock::now().saturating_duration_since(begin);
                    if (has_synced || !is_normal_at_start(&error, age)) && told.failure(&error) {
                        tracing::warn!("syncing to the catalog failed, will retry: {error}");
                    }
                    self.pause(pause).await;
                    pause = (pause * 2).min(self.config.retry_max);
                    self.shared.sync_wake.notify_one();
                }
            }
        }
    }

    /// Waits out the backoff after a failure, or less if a server joins.
    async fn pause(&self, pause: Duration) {
        tokio::select! {
            () = tokio::time::sleep(pace::staggered(pause)) => {}
            () = self.shared.servers_wake.notified() => {
                tokio::time::sleep(pace::after_server().min(pause)).await;
            }
        }
    }

    /// Sends the pending entries, after a full comparison if one is due. Returns whether it did a
    /// full sync.
    async fn round(
        &self,
        compare_at: Instant,
        held: &mut DeferredEntries,
    ) -> Result<bool, MethodError> {
        let compare = compare_at <= clock::now() || self.shared.core().pending().compare;
        let (work, state, generation) = self.gather(compare).await?;
        match self.tell(&work, &state, held).await {
            Ok(all) => {
                self.shared.synced.send_replace(generation);
                if !all && !compare {
                    // The catalog has probably lost the service of a check, which a full sync will
                    // find.
                    self.shared.core().pending().compare = true;
                    self.shared.sync_wake.notify_one();
                }
                Ok(compare)
            }
            Err(error) => {
                let mut core = self.shared.core();
                core.pending().merge(work);
                self.shared.publish(&mut core);
                Err(error)
            }
        }
    }

    /// Returns the entries to send, the state to read them from, and the generation that sending
    /// them completes.
    async fn gather(&self, compare: bool) -> Result<(DirtyEntries, LocalState, u64), MethodError> {
        let node = self.shared.node.load_full();
        let catalog = if compare {
            let context = RequestContext {
                consistency: Consistency::Stale,
                ..RequestContext::default()
            };
            Some(
                self.api
                    .excerpt(&context, Excerpt::Node(&node.name))
                    .await?,
            )
        } else {
            None
        };
        let mut core = self.shared.core();
        let mut work = core.pending().take();
        if let Some(catalog) = catalog {
            let entry = catalog.catalog.node(&node.name);
            let found = compare::differences(&mut core, &node, entry.map(AsRef::as_ref));
            work.merge_unbounded(found);
            work.compare = false;
        }
        self.shared.publish(&mut core);
        Ok((work, core.state().clone(), core.generation()))
    }

    /// Sends the entries. Returns `false` if the catalog rejected one for a reason that a full sync
    /// might fix. If a batch is rejected, its operations are sent one by one, so that one cannot
    /// block the others. Entries that lack permission count as synced until the next full sync, and
    /// those that exceed the catalog's capacity are deferred.
    async fn tell(
        &self,
        work: &DirtyEntries,
        state: &LocalState,
        held: &mut DeferredEntries,
    ) -> Result<bool, MethodError> {
        let operations = plan::operations(&self.shared.node.load(), state, work);
        let context = RequestContext::default();
        let mut refused = false;
        let mut denied = None;
        for chunk in operations.chunks(OPERATIONS_MAX) {
            if self.write(&context, chunk).await?.is_none() {
                continue;
            }
            for operation in chunk {
                let one = std::slice::from_ref(operation);
                let Some(refusal) = self.write(&context, one).await? else {
                    continue;
                };
                self.counts.refusals.inc();
                if refusal.is_full() {
                    held.hold(operation, refusal);
                    // A status change must not wait for an entry that needs more capacity.
                    for check in plan::checks_alone(operation) {
                        self.write(&context, &[check]).await?;
                    }
                } else if refusal.is_denied() {
                    denied = Some(refusal);
                } else {
                    tracing::error!("the catalog rejected an entry of this node: {refusal}");
                    refused = true;
                }
            }
        }
        if let Some(denied) = denied {
            tracing::warn!(
                "this agent lacks permission to sync some of its entries to the catalog: {denied}"
            );
        }
        Ok(!refused)
    }

    /// Sends one command, conditional on this machine owning the node. Returns the catalog's error
    /// if it rejected the command.
    ///
    /// # Errors
    /// The command could not be sent, or the node belongs to another agent. In that case nothing
    /// can be written until that agent is gone.
    async fn write(
        &self,
        context: &RequestContext,
        operations: &[Operation],
    ) -> Result<Option<MethodError>, MethodError> {
        self.counts.commands.inc();
        let node = self.shared.node.load();
        let own = node.id.map(|id| Operation::Own(node.name.clone(), id));
        let operations = own.into_iter().chain(operations.iter().cloned());
        match self.api.apply(context, operations.collect()).await {
            Ok(_) => Ok(None),
            Err(error) if error.is_name_taken() => Err(error),
            Err(error) if error.is_refusal() => Ok(Some(error)),
            Err(error) => Err(error),
        }
    }
}

fn tell_of(news: Option<News>) {
    match news {
        Some(News::Full(count, first)) => tracing::error!(
            "the catalog is full: {count} entries of this node will be retried until it \
             has capacity: {first}"
        ),
        Some(News::Taken) => {
            tracing::info!("the catalog has capacity again for this node's entries")
        }
        None => {}
    }
}

#[cfg(test)]
mod tests;
