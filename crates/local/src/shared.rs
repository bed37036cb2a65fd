//! The state shared by the tasks of `local`. Each change of the core is published and wakes the
//! affected tasks.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use arc_swap::ArcSwap;
use rand::RngExt;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use herald_base::clock;
use herald_base::metrics::Metrics;
use herald_types::{Node, NodeName};

use super::config::Config;
use super::core::Core;
use super::gauges::Gauges;
use super::state::LocalState;
use super::turns::Weight;

/// The core behind its lock, and the signals that wake each task.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) core: Mutex<Core>,
    pub(super) published: ArcSwap<LocalState>,
    pub(super) node: ArcSwap<Node>,
    pub(super) node_name: NodeName,
    pub(super) acknowledge_wait: Duration,
    pub(super) sync_wake: Notify,
    pub(super) keep_wake: Notify,
    pub(super) report_wake: Notify,
    pub(super) servers_wake: Notify,
    timer_wake: Notify,
    light_wake: Notify,
    heavy_wake: Notify,
    /// The generation up to which the catalog has been synced.
    pub(super) synced: watch::Sender<u64>,
    /// The number of check state changes that have been persisted.
    pub(super) noted: watch::Sender<u64>,
    /// Counts changes of services.
    pub(super) services_changed: watch::Sender<u64>,
    gauges: Gauges,
}

impl Shared {
    pub(super) fn new(config: &Config, metrics: &Metrics) -> Self {
        Self {
            core: Mutex::new(Core::new(
                config.limits.clone(),
                config.server,
                config.node.name.clone(),
                rand::rng().random(),
            )),
            published: ArcSwap::default(),
            node_name: config.node.name.clone(),
            node: ArcSwap::from_pointee(config.node.clone()),
            acknowledge_wait: config.sync.acknowledge_wait,
            sync_wake: Notify::new(),
            keep_wake: Notify::new(),
            report_wake: Notify::new(),
            servers_wake: Notify::new(),
            timer_wake: Notify::new(),
            light_wake: Notify::new(),
            heavy_wake: Notify::new(),
            synced: watch::Sender::new(0),
            noted: watch::Sender::new(0),
            services_changed: watch::Sender::new(0),
            gauges: Gauges::new(metrics),
        }
    }

    pub(super) fn core(&self) -> MutexGuard<'_, Core> {
        self.core.lock().expect("no holder of this lock panics")
    }

    /// Changes the core and publishes the result. Also returns the generation to wait for if the
    /// catalog must be synced.
    pub(super) fn change<T>(
        &self,
        change: impl FnOnce(&mut Core, Instant) -> T,
    ) -> (T, Option<u64>) {
        let mut core = self.core();
        let (generation, next) = (core.generation(), core.next());
        let result = change(&mut core, clock::now());
        self.publish(&mut core);
        if core.next() != next {
            self.timer_wake.notify_one();
        }
        for weight in [Weight::Light, Weight::Heavy] {
            if core.has_turns(weight) {
                self.turn_wake(weight).notify_one();
            }
        }
        if core.has_changes() {
            self.keep_wake.notify_one();
        }
        let told = core.generation();
        drop(core);
        if told == generation {
            return (result, None);
        }
        self.sync_wake.notify_one();
        (result, Some(told))
    }

    /// Returns the signal that wakes the dispatcher of a run class.
    pub(super) fn turn_wake(&self, weight: Weight) -> &Notify {
        match weight {
            Weight::Light => &self.light_wake,
            Weight::Heavy => &self.heavy_wake,
        }
    }

    pub(super) fn publish(&self, core: &mut Core) {
        self.gauges.show(core);
        let (new, old) = (core.state(), self.published.load());
        // The maps are persistent, so comparing pointers is enough to detect a change.
        let services_differ = !new.services.ptr_eq(&old.services);
        if services_differ || !new.checks.ptr_eq(&old.checks) {
            self.published.store(Arc::new(new.clone()));
        }
        if services_differ {
            self.services_changed.send_modify(|count| *count += 1);
        }
    }

    /// Ticks the core whenever one of its deadlines is reached.
    pub(super) async fn keep_time(&self) {
        loop {
            let next = self.core().next();
            tokio::select! {
                () = self.timer_wake.notified() => {}
                () = sleep_until(next) => drop(self.change(Core::tick)),
            }
        }
    }
}

pub(super) async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
