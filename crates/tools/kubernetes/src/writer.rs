//! Writes the difference between the cluster's Services and the catalog.
//!
//! **Invariant**: nothing is written until all kinds have been listed and the catalog has been read.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use herald_runtime::clock;

use crate::annotations::Settings;
use crate::catalog::{Catalog, Change, MAX_CHANGES, WriteError};
use crate::cluster::{Cluster, Objects};
use crate::mapping::{self, Instances, NO_ENDPOINT};
use crate::objects::Key;

/// How long an address must be in no slice before it is removed. When a Service gets another port, its ready
/// pods move between slices, and are in none for a moment.
const GRACE: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a Service that the servers have rejected is left alone.
const REJECTION_DELAY: Duration = Duration::from_secs(30);
/// Each write makes the catalog be read again. The pause before that is this many times as long as a read.
const READ_PAUSE_FACTOR: u32 = 50;
const ABANDONED: &str =
    "has lost its selector: delete its Endpoints and slices, which nothing updates";

/// What the catalog is known to have, and what is waiting to be written.
#[derive(Debug, Default)]
struct State {
    /// `None` if the catalog must be read first.
    written: Option<BTreeMap<Key, Instances>>,
    has_node: bool,
    /// The Services that were written since the read in progress began.
    touched: BTreeSet<Key>,
    /// For each Service, from when each instance that is in no slice may be removed.
    missing: BTreeMap<Key, HashMap<String, Instant>>,
    /// The Services that the servers have rejected, with the reason and the time of the next attempt.
    rejected: BTreeMap<Key, (String, Instant)>,
    /// The current warnings about each Service.
    warnings: BTreeMap<Key, Vec<String>>,
}

impl State {
    /// Logs those of a Service's `warnings` that are new.
    fn warn(&mut self, key: &Key, warnings: Vec<String>) {
        let known = self.warnings.remove(key).unwrap_or_default();
        for warning in warnings.iter().filter(|warning| !known.contains(warning)) {
            tracing::warn!("Service {}/{} {warning}", key.0, key.1);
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
}

/// What the catalog should have for one Service.
#[derive(Default)]
struct Desired {
    /// `None` if the Service is not synced.
    instances: Option<Instances>,
    /// Why the Service cannot be registered, if so.
    reason: Option<String>,
}

/// The sync of the replica that has the lock.
pub(crate) struct Writer<'a> {
    catalog: &'a Catalog,
    cluster: &'a Cluster,
    takes_all: bool,
    state: Mutex<State>,
}

impl<'a> Writer<'a> {
    pub(crate) fn new(catalog: &'a Catalog, cluster: &'a Cluster, takes_all: bool) -> Self {
        Self { catalog, cluster, takes_all, state: Mutex::default() }
    }

    /// Syncs until the lock is lost, or a write has an unknown outcome.
    pub(crate) async fn run(&self) -> WriteError {
        tokio::select! {
            error = self.write_changes() => error,
            never = self.read_changes() => match never {},
        }
    }

    /// Reads the catalog whenever the node changes, which repairs a restore or a removal by hand.
    async fn read_changes(&self) -> Infallible {
        let (mut index, mut is_logged) = (0, false);
        loop {
            let read = async {
                let changed = self.catalog.wait_for_change(index).await?;
                self.state.lock().touched.clear();
                let started = clock::now();
                self.accept(self.catalog.read().await?);
                index = changed;
                Ok::<_, herald_http_client::RequestError>(started.elapsed())
            };
            let read = read.await;
            if let (false, Err(error)) = (std::mem::replace(&mut is_logged, read.is_err()), &read) {
                tracing::warn!("cannot read the catalog, will retry: {error}");
            }
            sleep(
                RETRY_DELAY.max(read.unwrap_or_default() * READ_PAUSE_FACTOR).min(REJECTION_DELAY),
            )
            .await;
        }
    }

    /// Takes what a read has found, except for the Services that were written during it.
    fn accept(&self, found: Option<BTreeMap<Key, Instances>>) {
        let state = &mut *self.state.lock();
        state.has_node = found.is_some();
        let (mut found, mut known) =
            (found.unwrap_or_default(), state.written.take().unwrap_or_default());
        for key in &state.touched {
            found.insert(key.clone(), known.remove(key).unwrap_or_default());
        }
        let mut objects = self.cluster.objects.lock();
        let keys = objects.services.keys().chain(found.keys()).cloned().collect::<Vec<_>>();
        objects.dirty.extend(keys.into_iter().filter(|it| {
            !state.touched.contains(it) && (known.is_empty() || known.get(it) != found.get(it))
        }));
        state.written = Some(found);
        self.cluster.changed.notify_one();
    }

    async fn write_changes(&self) -> WriteError {
        loop {
            let (planned, due) = self.plan();
            if planned.is_empty() {
                tokio::select! {
                    () = self.cluster.changed.notified() => {}
                    () = sleep_until(due.unwrap_or_else(clock::now)), if due.is_some() => {}
                }
                continue;
            }
            let all: Vec<_> = planned.iter().flat_map(|(_, changes)| changes).cloned().collect();
            let result = match self.write(&all).await {
                // One Service must not hold up the others.
                Err(WriteError::Rejected(_)) => self.write_each(planned).await,
                result => result,
            };
            if let Err(error) = result {
                return error;
            }
        }
    }

    async fn write_each(&self, planned: Vec<(Key, Vec<Change>)>) -> Result<(), WriteError> {
        // The cause may be that somebody has just removed the node.
        self.state.lock().has_node = false;
        for (key, changes) in planned {
            match self.write(&changes).await {
                Err(WriteError::Rejected(reason)) => {
                    tracing::warn!(
                        "the servers have rejected the Service {}/{}: {reason}",
                        key.0,
                        key.1
                    );
                    // The next plan reports the rejection in the catalog, unless that is what has failed.
                    if self
                        .state
                        .lock()
                        .rejected
                        .insert(key.clone(), (reason, clock::now() + REJECTION_DELAY))
                        .is_none()
                    {
                        self.cluster.objects.lock().dirty.insert(key);
                    }
                }
                result => result?,
            }
        }
        Ok(())
    }

    async fn write(&self, changes: &[Change]) -> Result<(), WriteError> {
        for changes in changes.chunks(MAX_CHANGES) {
            let touch = |state: &mut State| {
                state.touched.extend(changes.iter().map(|(id, _)| mapping::key_of(id)));
            };
            // A read that overlaps the write in any way may have missed it.
            touch(&mut self.state.lock());
            let creates_node = !self.state.lock().has_node;
            self.catalog.write(changes, creates_node).await?;
            let state = &mut *self.state.lock();
            touch(state);
            state.has_node = true;
            for (id, instance) in changes.iter().cloned() {
                let instances =
                    state.written.get_or_insert_default().entry(mapping::key_of(&id)).or_default();
                match instance {
                    Some(instance) => instances.insert(id, instance),
                    None => instances.remove(&id),
                };
            }
        }
        Ok(())
    }

    /// Returns the changes of some Services, and when more are due without an event.
    fn plan(&self) -> (Vec<(Key, Vec<Change>)>, Option<Instant>) {
        let (state, objects, now) =
            (&mut *self.state.lock(), &mut *self.cluster.objects.lock(), clock::now());
        if state.written.is_none() || !objects.is_complete() {
            return (Vec::new(), None);
        }
        objects.dirty.extend(
            state.rejected.iter().filter(|(_, it)| it.1 <= now).map(|(key, _)| key.clone()),
        );
        state.rejected.retain(|_, (_, until)| now < *until);
        objects.dirty.extend(
            state
                .missing
                .iter()
                .filter(|(_, it)| it.values().any(|it| *it <= now))
                .map(|(key, _)| key.clone()),
        );
        // A round is short, so that it writes nothing that has long been outdated.
        let (mut planned, mut count) = (Vec::new(), 0);
        while count < 8 * MAX_CHANGES
            && let Some(key) = objects.dirty.pop_first()
        {
            let changes = self.plan_service(state, objects, &key, now);
            count += changes.len();
            planned.extend((!changes.is_empty()).then_some((key, changes)));
        }
        let deadlines = state
            .missing
            .values()
            .flat_map(HashMap::values)
            .chain(state.rejected.values().map(|(_, until)| until));
        (planned, deadlines.min().copied())
    }

    /// Maps one Service, and logs what is wrong with it.
    fn desired(&self, state: &mut State, objects: &Objects, key: &Key) -> Desired {
        let Some(service) = objects.services.get(key) else {
            state.warn(key, Vec::new());
            return Desired::default();
        };
        let settings = Settings::read(service, self.takes_all, state.is_registered(key));
        let ignored = settings.ignored.iter();
        let mut warnings: Vec<_> = ignored
            .map(|problem| format!("has an annotation that is ignored: {problem}"))
            .collect();
        let mut desired = Desired::default();
        if settings.is_synced {
            match mapping::instances(service, &settings, objects) {
                Ok(instances) => {
                    desired.instances = Some(instances);
                    desired.reason = state.rejected.get(key).map(|(reason, _)| reason.clone());
                }
                Err(error) => desired.reason = Some(error.to_string()),
            }
            if mapping::has_abandoned_slices(service, objects) {
                warnings.push(ABANDONED.to_owned());
            }
        }
        if let Some(reason) = &desired.reason {
            warnings.push(format!("is not registered: {reason}"));
        }
        state.warn(key, warnings);
        desired
    }

    /// Returns the changes of one Service, additions first.
    fn plan_service(
        &self,
        state: &mut State,
        objects: &Objects,
        key: &Key,
        now: Instant,
    ) -> Vec<Change> {
        let service = objects.services.get(key);
        let Desired { instances, reason } = self.desired(state, objects, key);
        let is_synced = instances.is_some();

        let empty = Instances::new();
        let written = state.written.as_ref().and_then(|it| it.get(key)).unwrap_or(&empty);
        let mut wanted = instances.unwrap_or_default();
        if let (Some(service), Some(reason)) = (service, &reason) {
            // What the servers accepted earlier stays while it lives.
            wanted.retain(|id, it| {
                written.get(id).inspect(|old| it.template = Arc::clone(&old.template)).is_some()
            });
            wanted.extend(mapping::skipped(service, reason));
        }
        let additions = wanted
            .iter()
            .filter(|(id, it)| written.get(*id) != Some(it))
            .map(|(id, it)| (id.clone(), Some(it.clone())));
        let removals =
            written.keys().filter(|id| !wanted.contains_key(*id)).map(|id| (id.clone(), None));
        let (was_missing, mut missing) =
            (state.missing.remove(key).unwrap_or_default(), HashMap::new());
        let changes = additions.chain(removals).filter(|(id, instance)| {
            let is_lost = instance.as_ref().is_none_or(|it| it.health == NO_ENDPOINT);
            let had_endpoint = written.get(id).is_some_and(|it| !it.address.is_empty());
            let from = was_missing.get(id).copied().unwrap_or(now + GRACE);
            let waits = is_synced && is_lost && had_endpoint && now < from;
            missing.extend(waits.then(|| (id.clone(), from)));
            !waits
        });
        let changes = changes.collect();
        state.missing.extend((!missing.is_empty()).then(|| (key.clone(), missing)));
        changes
    }
}

#[cfg(test)]
mod tests;
