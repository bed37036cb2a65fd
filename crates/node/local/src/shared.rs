//! The state shared by the tasks of this crate. Its main part is the core, the state machine that
//! holds this agent's services and checks. Each change of the core is published to readers and
//! wakes the affected tasks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::{Mutex, MutexGuard};
use rand::RngExt;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use herald_runtime::clock;
use herald_runtime::metrics::Metrics;
use herald_types::{Node, NodeName, ServiceId};

use super::config::Config;
use super::core::Core;
use super::metrics::LocalMetrics;
use super::scheduler::RunClass;
use super::state::LocalState;
use super::sync::RefusedEntries;

/// The core behind its lock, and the signals that wake each task.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) core: Mutex<Core>,
    pub(super) published: ArcSwap<LocalState>,
    pub(super) node: ArcSwap<Node>,
    pub(super) node_name: NodeName,
    /// How long a change waits for its catalog sync before it is acknowledged anyway.
    pub(super) ack_timeout: Duration,
    /// Whether the definitions of the configuration files have been loaded.
    pub(super) is_loaded: watch::Sender<bool>,
    /// Signals that entries must be synced to the catalog.
    pub(super) sync_wake: Notify,
    /// Signals that there are changes to write to the journal on disk after a delay.
    pub(super) journal_wake: Notify,
    /// Signals that an update of a TTL check is waiting to be written to the journal.
    pub(super) report_wake: Notify,
    /// Signals that a server has joined.
    pub(super) servers_wake: Notify,
    /// Signals that a failed sync may succeed now.
    pub(super) retry_wake: Notify,
    /// Held during each round of the sync, and while it is paused.
    pub(super) sync_lock: Arc<tokio::sync::Mutex<()>>,
    /// Signals that the core's next deadline has changed.
    timer_wake: Notify,
    /// Signals that check runs are queued. There is one signal per run class, indexed by
    /// `RunClass as usize`.
    dispatcher_wakes: [Notify; 2],
    /// The generation up to which the catalog has been synced. The core increments its generation
    /// for each change that needs a sync.
    pub(super) synced: watch::Sender<u64>,
    /// The services and checks whose latest sync the servers have refused for lack of permission.
    pub(super) refused: Mutex<RefusedEntries>,
    /// The number of changes of a check's status or output that have been persisted.
    pub(super) persisted_states: watch::Sender<u64>,
    /// Counts changes of services.
    pub(super) services_changed: watch::Sender<u64>,
    /// The services whose latest registration the catalog has not accepted yet, each with the
    /// number of that registration.
    ///
    /// If an operator removes an instance from the catalog, a routine sync does not bring it back.
    /// A registration that is listed here does.
    pub(super) new_registrations: Mutex<BTreeMap<ServiceId, u64>>,
    /// Numbers the registrations of services.
    registration_count: AtomicU64,
    metrics: LocalMetrics,
}

/// The outcome of [`Shared::change`].
pub(super) struct Changed<T> {
    /// What the change returned.
    pub(super) result: T,
    /// The generation that `Shared::synced` reaches once the catalog has the change, or `None` if
    /// there is nothing to sync.
    pub(super) generation: Option<u64>,
}

impl Shared {
    pub(super) fn new(config: &Config, metrics: &Metrics) -> Self {
        let limits = config.limits.clone();
        let node_name = config.node.name.clone();
        let seed = rand::rng().random();
        Self {
            core: Mutex::new(Core::new(limits, config.server, node_name.clone(), seed)),
            published: ArcSwap::default(),
            node_name,
            node: ArcSwap::from_pointee(config.node.clone()),
            ack_timeout: config.sync.ack_timeout,
            is_loaded: watch::Sender::new(false),
            sync_wake: Notify::new(),
            journal_wake: Notify::new(),
            report_wake: Notify::new(),
            servers_wake: Notify::new(),
            retry_wake: Notify::new(),
            sync_lock: Arc::default(),
            timer_wake: Notify::new(),
            dispatcher_wakes: [Notify::new(), Notify::new()],
            synced: watch::Sender::new(0),
            refused: Mutex::default(),
            persisted_states: watch::Sender::new(0),
            services_changed: watch::Sender::new(0),
            new_registrations: Mutex::default(),
            registration_count: AtomicU64::new(0),
            metrics: LocalMetrics::new(metrics),
        }
    }

    /// Returns the next number in the sequence of registrations. It is higher than all numbers in
    /// `new_registrations`.
    pub(super) fn next_registration_number(&self) -> u64 {
        self.registration_count.fetch_add(1, Ordering::SeqCst)
    }

    pub(super) async fn wait_until_loaded(&self) {
        let mut is_loaded = self.is_loaded.subscribe();
        // This cannot fail, because `self` holds the sender.
        drop(is_loaded.wait_for(|is_loaded| *is_loaded).await);
    }

    pub(super) fn core(&self) -> MutexGuard<'_, Core> {
        self.core.lock()
    }

    /// Changes the core, publishes its new state, and wakes the tasks that have work to do.
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut Core, Instant) -> T) -> Changed<T> {
        let mut core = self.core();
        let old_generation = core.generation();
        let old_deadline = core.next_deadline();

        let result = change(&mut core, clock::now());
        // Publish under the lock, so that readers see states in the order of the changes.
        self.publish(&mut core);

        if core.next_deadline() != old_deadline {
            self.timer_wake.notify_one();
        }
        for class in [RunClass::Light, RunClass::Heavy] {
            if core.has_queued_runs(class) {
                self.dispatcher_wake(class).notify_one();
            }
        }
        if core.has_unsaved_changes() {
            self.journal_wake.notify_one();
        }
        let new_generation = core.generation();
        drop(core);

        // An unchanged generation means that there is nothing to sync or to wait for.
        if new_generation == old_generation {
            return Changed { result, generation: None };
        }
        self.sync_wake.notify_one();
        Changed { result, generation: Some(new_generation) }
    }

    /// Returns the signal that wakes the dispatcher of a run class.
    pub(super) fn dispatcher_wake(&self, class: RunClass) -> &Notify {
        &self.dispatcher_wakes[class as usize]
    }

    /// Makes the core's state visible to readers, and updates the metrics.
    pub(super) fn publish(&self, core: &mut Core) {
        self.metrics.update(core);

        let new = core.state();
        let old = self.published.load();
        // The maps are copy-on-write (`imbl`), so comparing pointers is enough to detect a change.
        let services_differ = !new.services.ptr_eq(&old.services);
        if services_differ || !new.checks.ptr_eq(&old.checks) {
            self.published.store(Arc::new(new.clone()));
        }
        if services_differ {
            self.services_changed.send_modify(|count| *count += 1);
        }
    }

    /// Ticks the core whenever one of its deadlines is reached.
    pub(super) async fn run_timer(&self) {
        loop {
            let deadline = self.core().next_deadline();
            tokio::select! {
                // The deadline has changed; read it again.
                () = self.timer_wake.notified() => {}
                () = sleep_until(deadline) => {
                    self.change(Core::tick);
                }
            }
        }
    }
}

/// Sleeps until the deadline, or forever if there is none.
pub(super) async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
