//! Brings the catalog in line with what this agent has registered.
//!
//! One task gathers what is pending while a write is under way and sends it as one command. Every
//! so often it compares everything the catalog has for this node (anti-entropy), the less often the
//! more nodes there are, and soon after a server has joined, which may know nothing of this node.
//! Failed rounds are repeated with growing pauses; what is pending stays so until the catalog has
//! it. The log says once that rounds fail, and for which reason, and once that they do no more. What
//! a full catalog refuses is tried again by itself (`held`).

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

/// Operations in one command: bounds its size in the log.
const OPERATIONS_MAX: usize = 128;

/// Time that an agent has to find a server before the log says that it knows none.
const JOINS: Duration = Duration::from_secs(10);

/// Time that a new cluster has to get its first leader before the log says that it has none. People start
/// servers by hand, one after the other.
const BOOTSTRAP_GRACE: Duration = Duration::from_secs(300);

/// Whether `error` is normal for an agent of this `age` that has not reached the catalog yet.
fn is_normal_at_start(error: &MethodError, age: Duration) -> bool {
    match error {
        MethodError::NoServers => age < JOINS,
        // A client agent gets this error only as the text of a server.
        _ => age < BOOTSTRAP_GRACE && error.to_string().ends_with("No cluster leader"),
    }
}

/// Sends differences to the catalog.
pub(super) struct Sync {
    pub(super) shared: Arc<Shared>,
    pub(super) api: Api,
    pub(super) config: SyncConfig,
    pub(super) counts: Counts,
}

figures! {
    /// Counts the writes to the catalog.
    pub(super) struct Counts {
        commands: Counter = "local_sync_commands", "Commands sent to the catalog";
        failures: Counter = "local_sync_failures", "Rounds that failed and were repeated";
        refusals: Counter = "local_sync_refusals", "Operations that the catalog refused";
    }
}

/// What the log says of failures: not the same thing again and again.
#[derive(Debug, Default)]
struct LastFailure(Option<MethodError>);

impl LastFailure {
    /// A round has failed. Whether that is to be told: it is the first time, or for another reason.
    fn failure(&mut self, error: &MethodError) -> bool {
        let before = self.0.replace(error.clone());
        before.as_ref() != Some(error)
    }

    /// A round has succeeded. Whether that is to be told: those before have not.
    fn success(&mut self) -> bool {
        self.0.take().is_some()
    }
}

impl Sync {
    /// Runs for as long as the agent does. The first comparison comes at once.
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
                        tracing::info!("the catalog is told again");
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
                        tracing::warn!("telling the catalog failed, will retry: {error}");
                    }
                    self.pause(pause).await;
                    pause = (pause * 2).min(self.config.retry_max);
                    self.shared.sync_wake.notify_one();
                }
            }
        }
    }

    /// Waits after a failure: until then, or until soon after there is another server to ask.
    async fn pause(&self, pause: Duration) {
        tokio::select! {
            () = tokio::time::sleep(pace::staggered(pause)) => {}
            () = self.shared.servers_wake.notified() => {
                tokio::time::sleep(pace::after_server().min(pause)).await;
            }
        }
    }

    /// Compares if it is time to, and tells what is pending. Whether it compared.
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
                    // Most likely the catalog lost the service of a check: a comparison tells.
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

    /// What is to be told, the state to tell it from, and the generation that is complete then.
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

    /// Whether the catalog took all of it. A refusal of one operation must not hold up the others:
    /// they are then sent one by one. What may not be told counts as told until the next
    /// comparison, and what there is no room for is `held`.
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
                    // A change of status must not wait with an entry that needs room.
                    for check in plan::checks_alone(operation) {
                        self.write(&context, &[check]).await?;
                    }
                } else if refusal.is_denied() {
                    denied = Some(refusal);
                } else {
                    tracing::error!("the catalog refused an entry of this node: {refusal}");
                    refused = true;
                }
            }
        }
        if let Some(denied) = denied {
            tracing::warn!("this agent may not tell the catalog all of its entries: {denied}");
        }
        Ok(!refused)
    }

    /// Sends one command, for this machine only. The catalog's reason if it refused it.
    ///
    /// # Errors
    /// It was not sent, or the node belongs to another agent: then nothing else is written either,
    /// until that one has gone.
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
            "the catalog has no room for {count} entries of this node, which are tried again until it \
             has: {first}"
        ),
        Some(News::Taken) => tracing::info!("the catalog has room again for this node's entries"),
        None => {}
    }
}

#[cfg(test)]
mod tests;
