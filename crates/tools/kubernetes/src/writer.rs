//! Writes the difference between the cluster's Services and the catalog.
//!
//! The writer works in *rounds*. A round plans the changes of the *dirty* Services, whose instances
//! may have changed, and writes them. Meanwhile the writer keeps reading the catalog, to notice
//! changes that it has not made itself.
//!
//! **Invariant**: nothing is written until all Services, slices and nodes have been listed and the
//! catalog has been read.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use herald_runtime::clock;
use herald_runtime::retry::{Backoff, Retry};

use crate::annotations::{Settings, SyncContext};
use crate::catalog::{Catalog, Change, MAX_CHANGES, NodeState, WriteError};
use crate::cluster::{Cluster, Objects};
use crate::mapping::{self, Instances, NO_ENDPOINT};
use crate::objects::Key;

/// How long an address must be missing from all slices before its instance is removed. When a
/// Service gets another port, its ready pods move between slices, and are in none for a moment.
const GRACE: Duration = Duration::from_secs(2);
/// The delays after failed reads of the catalog.
const READ_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(15));
/// How long the writer waits before it retries a Service that herald's servers have rejected.
const REJECTION_DELAY: Duration = Duration::from_secs(30);
/// Each write changes the node and so causes another read of the catalog. To limit that load, the
/// pause between two reads is this many times as long as the last read took, but at least
/// [`MIN_READ_PAUSE`] and at most [`MAX_READ_PAUSE`].
const READ_PAUSE_FACTOR: u32 = 50;
const MIN_READ_PAUSE: Duration = Duration::from_secs(1);
const MAX_READ_PAUSE: Duration = Duration::from_secs(30);
/// A round takes no more Services once it has this many changes. In a longer round, the last
/// changes could be long outdated by the time that they are written.
const ROUND_CHANGES: usize = 8 * MAX_CHANGES;
/// The warning about a Service with abandoned slices.
const ABANDONED: &str =
    "has lost its selector: delete its Endpoints and slices, which nothing updates";

/// What the catalog is known to have, and what is waiting to be written.
#[derive(Debug, Default)]
struct State {
    /// The instances in the catalog, or `None` if it must be read first.
    written: Option<BTreeMap<Key, Instances>>,
    node: NodeState,
    /// The Services that were written since the read in progress began.
    touched: BTreeSet<Key>,
    /// When the [`GRACE`] of each instance that is in no slice ends, by Service and instance ID.
    grace_ends: BTreeMap<Key, HashMap<String, Instant>>,
    /// The Services that the servers have rejected.
    rejected: BTreeMap<Key, Rejection>,
    /// The current warnings about each Service.
    warnings: BTreeMap<Key, Vec<String>>,
}

/// Why the servers have rejected a Service, and when it is written again.
#[derive(Debug)]
struct Rejection {
    reason: String,
    retry_at: Instant,
}

impl State {
    /// Logs those of a Service's `warnings` that are new.
    fn warn(&mut self, key: &Key, warnings: Vec<String>) {
        let known = self.warnings.remove(key).unwrap_or_default();
        for warning in warnings.iter().filter(|warning| !known.contains(warning)) {
            tracing::warn!("Service {key} {warning}");
        }
        if !warnings.is_empty() {
            self.warnings.insert(key.clone(), warnings);
        }
    }

    /// Returns whether the catalog has instances of a Service.
    fn is_registered(&self, key: &Key) -> bool {
        let instances = self.written.as_ref().and_then(|all| all.get(key));
        instances.is_some_and(|instances| !instances.is_empty())
    }

    /// Marks the Services of `changes` as written during the read in progress.
    fn touch(&mut self, changes: &[Change]) {
        self.touched.extend(changes.iter().map(|(id, _)| mapping::key_of(id)));
    }

    /// Records a successful write.
    fn record_write(&mut self, changes: &[Change]) {
        self.touch(changes);
        self.node = NodeState::Exists;
        for (id, change) in changes {
            let written = self.written.get_or_insert_default();
            let instances = written.entry(mapping::key_of(id)).or_default();
            match change {
                Some(instance) => instances.insert(id.clone(), instance.clone()),
                None => instances.remove(id),
            };
        }
    }

    /// Adds to `dirty` the Services for which a rejection or a grace period has ended, and forgets
    /// those rejections.
    fn collect_due(&mut self, now: Instant, dirty: &mut BTreeSet<Key>) {
        for (key, rejection) in &self.rejected {
            if rejection.retry_at <= now {
                dirty.insert(key.clone());
            }
        }
        self.rejected.retain(|_, rejection| now < rejection.retry_at);

        for (key, ends) in &self.grace_ends {
            if ends.values().any(|end| *end <= now) {
                dirty.insert(key.clone());
            }
        }
    }

    /// Returns when the next rejection or grace period ends.
    fn next_due(&self) -> Option<Instant> {
        let grace_ends = self.grace_ends.values().flat_map(HashMap::values).copied();
        let retries = self.rejected.values().map(|rejection| rejection.retry_at);
        grace_ends.chain(retries).min()
    }
}

/// What the catalog should have for one Service.
#[derive(Default)]
struct Desired {
    /// `None` if the Service is deleted, is not synced, or cannot be mapped to instances.
    instances: Option<Instances>,
    /// Why the Service cannot be registered, if so.
    skip_reason: Option<String>,
}

/// One round of writes.
#[derive(Debug, Default, PartialEq, Eq)]
struct Plan {
    /// The changes of each Service that has some.
    changes: BTreeMap<Key, Vec<Change>>,
    /// When the next grace period or rejection ends, which needs a round even if the cluster does
    /// not change.
    next_due: Option<Instant>,
}

/// The sync of the replica that has the lock.
pub(crate) struct Writer<'a> {
    catalog: &'a Catalog,
    cluster: &'a Cluster,
    /// Whether a Service is synced even if it has no `sync` annotation.
    sync_all: bool,
    /// Where both locks are needed, this one is taken before that of the cluster's objects.
    state: Mutex<State>,
}

impl<'a> Writer<'a> {
    pub(crate) fn new(catalog: &'a Catalog, cluster: &'a Cluster, sync_all: bool) -> Self {
        Self { catalog, cluster, sync_all, state: Mutex::default() }
    }

    /// Syncs until the lock is lost, or a write has an unknown outcome.
    pub(crate) async fn run(&self) -> WriteError {
        tokio::select! {
            error = self.write_changes() => error,
            never = self.read_changes() => match never {},
        }
    }

    /// Reads the catalog whenever the sync's node changes. That way the writer notices and repairs
    /// what a restored snapshot or an operator has changed.
    async fn read_changes(&self) -> Infallible {
        let mut index = 0;
        let mut retry = Retry::new(READ_BACKOFF);
        loop {
            match self.read_after_change(&mut index).await {
                Ok(read_time) => {
                    retry.succeeded(|| tracing::info!("reading the catalog again"));
                    let pause = read_time * READ_PAUSE_FACTOR;
                    sleep(pause.clamp(MIN_READ_PAUSE, MAX_READ_PAUSE)).await;
                }
                Err(error) => {
                    let log = || tracing::warn!("cannot read the catalog, will retry: {error}");
                    retry.failed(log).await;
                }
            }
        }
    }

    /// Waits until the node changes after `index`, reads the catalog, and advances `index`. Returns
    /// how long the read took.
    async fn read_after_change(
        &self,
        index: &mut u64,
    ) -> Result<Duration, herald_http_client::RequestError> {
        let new_index = self.catalog.wait_for_change(*index).await?;

        // From here on, `touched` collects the Services whose writes overlap this read.
        self.state.lock().touched.clear();
        let started = clock::now();
        let found = self.catalog.read().await?;
        self.apply_read(found);

        *index = new_index;
        Ok(started.elapsed())
    }

    /// Adopts the result of a read, which is `None` if the node is missing. Marks the Services for
    /// which the catalog is not as expected as dirty.
    fn apply_read(&self, read: Option<BTreeMap<Key, Instances>>) {
        let state = &mut *self.state.lock();
        state.node = if read.is_some() { NodeState::Exists } else { NodeState::Missing };
        let mut found = read.unwrap_or_default();
        let mut expected = state.written.take().unwrap_or_default();

        // The read may have missed a write that overlapped it. For those Services, trust what was
        // written instead of what was read.
        for key in &state.touched {
            found.insert(key.clone(), expected.remove(key).unwrap_or_default());
        }

        let objects = &mut *self.cluster.objects.lock();
        for key in objects.services.keys().chain(found.keys()) {
            // A new writer expects nothing, and must plan every Service.
            let needs_plan = expected.is_empty() || expected.get(key) != found.get(key);
            if needs_plan && !state.touched.contains(key) {
                objects.dirty.insert(key.clone());
            }
        }
        state.written = Some(found);
        self.cluster.changed.notify_one();
    }

    /// Plans and writes one round after another, until that fails.
    async fn write_changes(&self) -> WriteError {
        loop {
            let Plan { changes, next_due } = self.plan();
            if changes.is_empty() {
                tokio::select! {
                    () = self.cluster.changed.notified() => {}
                    () = sleep_until(next_due.unwrap_or_else(clock::now)), if next_due.is_some() => {}
                }
                continue;
            }

            let all: Vec<_> = changes.values().flatten().cloned().collect();
            let result = match self.write(&all).await {
                // One rejected Service must not hold up the others.
                Err(WriteError::Rejected(_)) => self.write_each(changes).await,
                result => result,
            };
            if let Err(error) = result {
                return error;
            }
        }
    }

    /// Writes each Service on its own, after the servers have rejected them together.
    async fn write_each(&self, planned: BTreeMap<Key, Vec<Change>>) -> Result<(), WriteError> {
        // The cause may be that somebody has just removed the node, so the next write creates it
        // again.
        self.state.lock().node = NodeState::Missing;
        for (key, changes) in planned {
            match self.write(&changes).await {
                Ok(()) => {}
                Err(WriteError::Rejected(reason)) => self.record_rejection(key, reason),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn record_rejection(&self, key: Key, reason: String) {
        tracing::warn!("the servers have rejected the Service {key}: {reason}");
        let rejection = Rejection { reason, retry_at: clock::now() + REJECTION_DELAY };
        let earlier = self.state.lock().rejected.insert(key.clone(), rejection);
        // Make the Service dirty, so that the next round writes a marker with the reason. If the
        // Service had already been rejected, the write that has just failed was that round, and it
        // is not repeated before the retry is due.
        if earlier.is_none() {
            self.cluster.objects.lock().dirty.insert(key);
        }
    }

    /// Writes `changes`, in as many transactions as they need.
    async fn write(&self, changes: &[Change]) -> Result<(), WriteError> {
        for chunk in changes.chunks(MAX_CHANGES) {
            // A read that overlaps the write in any way may have missed it, so the Services are
            // touched both before and after the write.
            self.state.lock().touch(chunk);
            let node_state = self.state.lock().node;
            self.catalog.write(chunk, node_state).await?;
            self.state.lock().record_write(chunk);
        }
        Ok(())
    }

    /// Plans the next round, from the Services that are dirty.
    fn plan(&self) -> Plan {
        let state = &mut *self.state.lock();
        let objects = &mut *self.cluster.objects.lock();
        let now = clock::now();
        if state.written.is_none() || !objects.is_complete() {
            return Plan::default();
        }
        state.collect_due(now, &mut objects.dirty);

        let mut planned = BTreeMap::new();
        let mut count = 0;
        while count < ROUND_CHANGES
            && let Some(key) = objects.dirty.pop_first()
        {
            let changes = self.plan_service(state, objects, &key, now);
            count += changes.len();
            if !changes.is_empty() {
                planned.insert(key, changes);
            }
        }
        Plan { changes: planned, next_due: state.next_due() }
    }

    /// Returns what the catalog should have for the Service `key`, and logs new warnings about it.
    fn desired(&self, state: &mut State, objects: &Objects, key: &Key) -> Desired {
        let Some(service) = objects.services.get(key) else {
            // The warnings about a deleted Service are forgotten.
            state.warn(key, Vec::new());
            return Desired::default();
        };
        let context =
            SyncContext { sync_all: self.sync_all, is_registered: state.is_registered(key) };
        let settings = Settings::read(service, context);
        let mut warnings: Vec<_> = settings
            .ignored
            .iter()
            .map(|problem| format!("has an annotation that is ignored: {problem}"))
            .collect();

        let mut desired = Desired::default();
        if settings.is_synced {
            match mapping::instances(service, &settings, objects) {
                Ok(instances) => {
                    desired.instances = Some(instances);
                    desired.skip_reason =
                        state.rejected.get(key).map(|rejection| rejection.reason.clone());
                }
                Err(error) => desired.skip_reason = Some(error.to_string()),
            }
            if mapping::has_abandoned_slices(service, objects) {
                warnings.push(ABANDONED.to_owned());
            }
        }

        if let Some(reason) = &desired.skip_reason {
            warnings.push(format!("is not registered: {reason}"));
        }
        state.warn(key, warnings);
        desired
    }

    /// Returns the changes of one Service that are due, additions first.
    fn plan_service(
        &self,
        state: &mut State,
        objects: &Objects,
        key: &Key,
        now: Instant,
    ) -> Vec<Change> {
        let Desired { instances, skip_reason } = self.desired(state, objects, key);
        let is_synced = instances.is_some();
        let mut wanted = instances.unwrap_or_default();
        let empty = Instances::new();
        let written = state.written.as_ref().and_then(|all| all.get(key)).unwrap_or(&empty);

        if let Some(reason) = &skip_reason
            && let Some(service) = objects.services.get(key)
        {
            // Add nothing new for this Service, except the marker that tells operators why.
            keep_accepted(&mut wanted, written);
            wanted.extend(mapping::skipped(service, reason));
        }

        // The loss of an endpoint is written only after its grace period. The periods are collected
        // anew, so an endpoint that has returned no longer has one.
        let earlier_ends = state.grace_ends.remove(key).unwrap_or_default();
        let mut grace_ends = HashMap::new();
        let mut changes = Vec::new();
        for (id, instance) in difference(written, &wanted) {
            // The marker of a skipped Service has no address, and gets no grace period.
            let had_endpoint = written.get(&id).is_some_and(|old| !old.address.is_empty());
            // The instance is to be removed, or it is an address of the whole Service, such as a
            // load balancer, that has lost its last endpoint.
            let is_lost = instance.as_ref().is_none_or(|new| new.health == NO_ENDPOINT);
            let deadline = earlier_ends.get(&id).copied().unwrap_or(now + GRACE);
            if is_synced && had_endpoint && is_lost && now < deadline {
                grace_ends.insert(id, deadline);
            } else {
                changes.push((id, instance));
            }
        }
        if !grace_ends.is_empty() {
            state.grace_ends.insert(key.clone(), grace_ends);
        }
        changes
    }
}

/// Reduces the instances of a rejected Service to those that the servers accepted earlier. These
/// keep their old template, but their health still changes.
fn keep_accepted(wanted: &mut Instances, written: &Instances) {
    wanted.retain(|id, _| written.contains_key(id));
    for (id, instance) in wanted {
        instance.template = Arc::clone(&written[id].template);
    }
}

/// Returns the changes that turn `written` into `wanted`, additions first.
fn difference(written: &Instances, wanted: &Instances) -> Vec<Change> {
    let mut changes = Vec::new();
    for (id, instance) in wanted {
        if written.get(id) != Some(instance) {
            changes.push((id.clone(), Some(instance.clone())));
        }
    }
    for id in written.keys() {
        if !wanted.contains_key(id) {
            changes.push((id.clone(), None));
        }
    }
    changes
}

#[cfg(test)]
mod tests;
