//! The services and checks of this node.
//!
//! Owns what was registered at this agent, over HTTP or by configuration files, runs the one timer
//! of all its checks, starts their runs (`runs`) within the bounds of [`Limits`], keeps both on disk
//! (`kept`, through `keeper`), and brings the catalog in line (`sync`). The catalog is changed
//! through `api` alone.
//!
//! **Invariant**: a refused registration changes nothing, and one that was acknowledged survives
//! `kill -9` where there is a data directory.
//! **Invariant**: no lock is held across an await, and readers take none: they load the newest
//! [`LocalState`].
//! **Invariant**: only this node's entries are ever removed from the catalog, and never the
//! servers' own: the service `consul` and the check `serfHealth`.

mod config;
mod core;
mod definition;
mod draft;
mod error;
pub mod events;
mod files;
mod followers;
mod gauges;
mod keeper;
mod kept;
mod node;
mod pending;
mod probe;
mod runs;
mod shared;
mod state;
mod sync;
mod turns;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use herald_api::Api;
use herald_base::clock;
use herald_base::conn_limit::shares::Share;
use herald_base::metrics::Metrics;
use herald_base::task::Tasks;
use herald_health::{Runner, RunnerConfig};
use herald_types::{CheckId, Meta, Node, NodeName, ServiceId};

pub use self::config::{Config, Limits, SyncConfig};
use self::core::Core;
pub use self::core::ServiceMaintenance;
pub use self::definition::{CheckDefinition, ServiceDefinition};
pub use self::draft::DraftError;
#[cfg(any(test, feature = "test-support"))]
pub use self::draft::fixture::CHECK_FIELDS;
pub use self::draft::{CheckDraft, ServiceDraft};
pub use self::error::{
    ChangeError, KeepError, MaintenanceError, RegisterError, ReportError, UnknownCheck,
    UnknownService,
};
pub use self::files::{FileDefinitions, FilesError, Placed};
pub use self::kept::{FileError, OpenError, Storage};
use self::kept::{LocalFiles, Record};
pub use self::node::node_entry;
use self::shared::{Shared, sleep_until};
pub use self::state::{Health, LocalCheck, LocalState};
pub use self::sync::NodeCount;
pub use herald_health::{Mechanism, MechanismError, Report, Settings};

/// How long a report waits for the disk before it is acknowledged all the same.
const REPORT_WAIT: Duration = Duration::from_secs(1);

/// The part cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A duration or number that must not be zero is.
    #[error("{what} is zero, it must be more")]
    Zero {
        /// The setting.
        what: &'static str,
    },
    /// What is kept on the disk cannot be used.
    #[error(transparent)]
    Kept(#[from] OpenError),
}

/// The services and checks of this node. Clones share them.
#[derive(Clone, Debug)]
pub struct Local {
    shared: Arc<Shared>,
    runner: Arc<Runner>,
    /// The queue of the task that writes changes to the disk, where there is one.
    keeper: Option<mpsc::Sender<Box<dyn keeper::Change>>>,
    /// Bounds the bytes in that queue.
    backlog: Share,
}

/// Starts the timer of all checks, and the task that keeps the catalog in line.
///
/// # Errors
/// [`StartError`]: the configuration cannot work.
pub fn start(
    config: Config,
    api: Api,
    metrics: &Metrics,
    tasks: &Tasks,
) -> Result<Local, StartError> {
    let storage = Storage::open(config.data_dir.as_deref())?;
    start_on(storage, config, api, metrics, tasks)
}

/// Starts as [`start`] does, on a storage that is open already.
///
/// # Errors
/// [`StartError::Zero`].
pub fn start_on(
    Storage(kept): Storage,
    config: Config,
    api: Api,
    metrics: &Metrics,
    tasks: &Tasks,
) -> Result<Local, StartError> {
    config.validate()?;
    let shared = Arc::new(Shared::new(&config, metrics));
    let keeper = kept.map(|kept| start_keeper(&shared, kept, metrics, tasks));
    let runner = Arc::new(Runner::new(RunnerConfig::default()));
    runner.allow(config.limits.check_allowed_networks.clone());
    let runs = runs::Runs {
        shared: Arc::clone(&shared),
        api: api.clone(),
        runner: Arc::clone(&runner),
        tasks: tasks.clone(),
        counts: runs::Counts::new(metrics),
    };
    runs.start(&config.limits);
    let sync = sync::Sync {
        shared: Arc::clone(&shared),
        api,
        config: config.sync,
        counts: sync::Counts::new(metrics),
    };
    tasks.spawn(sync.run());
    let timed = Arc::clone(&shared);
    tasks.spawn(async move { timed.keep_time().await });
    Ok(Local {
        shared,
        runner,
        keeper,
        backlog: Share::new(keeper::MAX_BACKLOG_BYTES),
    })
}

/// Checks definitions of files as [`Local::load`] does on an agent that starts with `config`, and
/// changes nothing, on the disk neither.
///
/// # Errors
/// [`FilesError`]: such an agent would not start.
pub fn validate(config: &Config, definitions: &FileDefinitions) -> Result<(), FilesError> {
    let (limits, node) = (config.limits.clone(), config.node.name.clone());
    let mut core = Core::new(limits.clone(), config.server, node, 0);
    // A check may belong to a service that was registered over HTTP.
    let found = config.data_dir.as_deref().map(kept::look);
    let now = clock::now();
    core.restore(now, clock::since_epoch(), found.unwrap_or_default());
    core.load(now, definitions, limits)
}

/// Takes up what was kept, and goes on keeping it.
fn start_keeper(
    shared: &Arc<Shared>,
    (kept, found): (LocalFiles, kept::DiskContent),
    metrics: &Metrics,
    tasks: &Tasks,
) -> mpsc::Sender<Box<dyn keeper::Change>> {
    let wall = clock::since_epoch();
    shared.change(|core, now| core.restore(now, wall, found));
    let (sender, queue) = mpsc::channel(keeper::WAITING_MAX);
    let keeper = keeper::Keeper::new(Arc::clone(shared), kept, keeper::Counts::new(metrics));
    tasks.spawn_draining(keeper.run(queue, tasks.stopping()));
    sender
}

impl Local {
    /// The newest state of everything registered here. Lock-free.
    pub fn state(&self) -> Arc<LocalState> {
        self.shared.published.load_full()
    }

    /// This node's own entry, whose metadata a reload may change.
    pub fn node(&self) -> Arc<Node> {
        self.shared.node.load_full()
    }

    /// The name of this node, constant while the agent runs.
    pub fn node_name(&self) -> &NodeName {
        &self.shared.node_name
    }

    /// Fires with every change of the services (not the checks) of this agent.
    pub fn services_changed(&self) -> watch::Receiver<u64> {
        self.shared.services_changed.subscribe()
    }

    /// Adds or replaces a service. Checks that it has and that are not in `definition` stay, unless
    /// `replace_checks`; those that are in both keep their status and output. A drain ends.
    ///
    /// Returns once it is on the disk, where there is one, and the catalog has it (DNS then answers
    /// it), or after the time that changes wait for the catalog at most; it is then still brought
    /// there.
    ///
    /// # Errors
    /// [`RegisterError`], or it cannot be kept: nothing changed.
    pub async fn register_service(
        &self,
        definition: ServiceDefinition,
        replace_checks: bool,
    ) -> Result<(), ChangeError<RegisterError>> {
        let (planned, bytes) = (definition.clone(), keeper::weigh(&definition));
        self.keep(
            bytes,
            move |core| core.plan_service(&planned, replace_checks),
            move |core, now| core.register_service(now, definition, replace_checks),
        )
        .await
    }

    /// Removes a service and its checks; returns as [`Local::register_service`] does.
    ///
    /// # Errors
    /// There is no such service, or its removal cannot be kept: nothing changed.
    pub async fn deregister_service(
        &self,
        id: &ServiceId,
    ) -> Result<(), ChangeError<UnknownService>> {
        let (planned, id) = (id.clone(), id.clone());
        self.keep(
            0,
            move |core| core.plan_no_service(&planned),
            move |core, _| core.deregister_service(&id),
        )
        .await
    }

    /// Adds or replaces a check of the node or of a service. One that is already there keeps its
    /// status and output. Returns as [`Local::register_service`] does.
    ///
    /// # Errors
    /// [`RegisterError`]: nothing changed.
    pub async fn register_check(
        &self,
        definition: CheckDefinition,
    ) -> Result<(), ChangeError<RegisterError>> {
        let (planned, bytes) = (definition.clone(), keeper::weigh(&definition));
        self.keep(
            bytes,
            move |core| core.plan_check(&planned),
            move |core, now| core.register_check(now, definition),
        )
        .await
    }

    /// Removes a check; returns as [`Local::register_service`] does.
    ///
    /// # Errors
    /// There is no such check, or its removal cannot be kept: nothing changed.
    pub async fn deregister_check(&self, id: &CheckId) -> Result<(), ChangeError<UnknownCheck>> {
        let (planned, id) = (id.clone(), id.clone());
        self.keep(
            0,
            move |core| core.plan_no_check(&planned),
            move |core, _| core.deregister_check(&id),
        )
        .await
    }

    /// Takes a service's report about itself for a TTL check. Another status returns as
    /// [`Local::register_service`] does; another output alone reaches the catalog later. It is in
    /// its file by then, unless the disk takes longer than a second.
    ///
    /// # Errors
    /// [`ReportError`]: nothing changed.
    pub async fn report(&self, id: &CheckId, report: Report) -> Result<(), ReportError> {
        let report = |core: &mut Core, now| {
            let taken = core.report(now, id, report);
            taken.map(|()| core.states_count())
        };
        let (taken, generation) = self.shared.change(report);
        let count = taken?;
        tokio::join!(
            self.wait_until_told(generation),
            self.wait_until_noted(count)
        );
        Ok(())
    }

    /// Puts the node into maintenance with a reason, which may be empty, or takes it out. In
    /// maintenance already, it keeps its reason.
    ///
    /// # Errors
    /// It cannot be kept: nothing changed.
    pub async fn node_maintenance(
        &self,
        reason: Option<&str>,
    ) -> Result<(), ChangeError<Infallible>> {
        let reason = reason.map(str::to_owned);
        let planned = reason.clone();
        self.keep(
            keeper::weigh(&reason),
            move |core| Ok(core.plan_node_maintenance(planned.as_deref())),
            move |core, now| {
                core.node_maintenance(now, reason.as_deref());
                Ok(())
            },
        )
        .await
    }

    /// Puts a service into maintenance with a reason, which may be empty, or takes it out. In
    /// maintenance already, it keeps its reason.
    ///
    /// # Errors
    /// [`MaintenanceError`], or it cannot be kept: nothing changed.
    pub async fn service_maintenance(
        &self,
        id: &ServiceId,
        kind: ServiceMaintenance,
        reason: Option<&str>,
    ) -> Result<(), ChangeError<MaintenanceError>> {
        let (id, reason) = (id.clone(), reason.map(str::to_owned));
        let planned = (id.clone(), reason.clone());
        self.keep(
            keeper::weigh(&reason),
            move |core| core.plan_service_maintenance(&planned.0, kind, planned.1.as_deref()),
            move |core, now| core.service_maintenance(now, &id, kind, reason.as_deref()),
        )
        .await
    }

    /// Registers the services and checks of configuration files and removes those that only the
    /// files before had; what was registered over HTTP stays. `limits` hold from now on. Returns as
    /// [`Local::register_service`] does.
    ///
    /// # Errors
    /// [`FilesError`]: nothing changed.
    pub async fn load(
        &self,
        definitions: &FileDefinitions,
        limits: Limits,
    ) -> Result<(), FilesError> {
        let networks = limits.check_allowed_networks.clone();
        self.change(|core, now| {
            core.load(now, definitions, limits)?;
            // No new check has run yet: no run starts before the core is free.
            self.runner.allow(networks);
            Ok(())
        })
        .await
    }

    /// A server has joined: within 2 s everything is compared with the catalog, and what failed for
    /// want of a server is tried again.
    pub fn servers_changed(&self) {
        self.shared.servers_wake.notify_one();
    }

    /// Gives this node other metadata, and tells the catalog.
    pub async fn set_meta(&self, meta: Meta) {
        let node = self.node();
        if node.meta == meta {
            return;
        }
        let node = Node {
            meta,
            ..Node::clone(&node)
        };
        self.shared.node.store(Arc::new(node));
        self.change(|core, _| core.mark_node()).await;
    }

    /// Changes the core, and waits until the catalog was told if there is something to tell.
    async fn change<T>(&self, change: impl FnOnce(&mut Core, Instant) -> T) -> T {
        let (result, generation) = self.shared.change(change);
        self.wait_until_told(generation).await;
        result
    }

    /// Makes a change that must be on the disk first: `plan` says as what, and refuses it
    /// as `apply` would. It takes about `bytes` while it waits.
    async fn keep<E: Send + 'static>(
        &self,
        bytes: usize,
        plan: impl FnOnce(&Core) -> Result<Vec<Record>, E> + Send + 'static,
        apply: impl FnOnce(&mut Core, Instant) -> Result<(), E> + Send + 'static,
    ) -> Result<(), ChangeError<E>> {
        let Some(keeper) = &self.keeper else {
            return self.change(apply).await.map_err(ChangeError::Refused);
        };
        let backlog = ChangeError::Keep(KeepError::Backlog {
            max_bytes: keeper::MAX_BACKLOG_BYTES,
        });
        let reservation = self.backlog.try_hold(bytes).ok_or(backlog)?;
        // The change stays in the queue if its caller goes, and so must its reservation.
        let (change, told) = keeper::change(plan, move |core: &mut Core, now| {
            drop(reservation);
            apply(core, now)
        });
        keeper.try_send(change).map_err(|error| {
            ChangeError::Keep(match error {
                mpsc::error::TrySendError::Full(_) => KeepError::Busy {
                    limit: keeper::WAITING_MAX,
                },
                mpsc::error::TrySendError::Closed(_) => KeepError::Stopping,
            })
        })?;
        let told = told.await;
        let ((), generation) = told.unwrap_or(Err(ChangeError::Keep(KeepError::Stopping)))?;
        self.wait_until_told(generation).await;
        Ok(())
    }

    /// Waits until what checks have said is in its file.
    async fn wait_until_noted(&self, count: u64) {
        if self.keeper.is_none() {
            return;
        }
        let mut noted = self.shared.noted.subscribe();
        self.shared.report_wake.notify_one();
        let written = noted.wait_for(|noted| *noted >= count);
        // The report holds all the same: a bad disk must not make services critical.
        drop(tokio::time::timeout(REPORT_WAIT, written).await);
    }

    async fn wait_until_told(&self, generation: Option<u64>) {
        let Some(generation) = generation else {
            return;
        };
        let mut synced = self.shared.synced.subscribe();
        let told = synced.wait_for(|synced| *synced >= generation);
        // Past the wait the change stands all the same, and stays on its way.
        drop(tokio::time::timeout(self.shared.acknowledge_wait, told).await);
    }
}
