//! Restores the local state and starts its tasks, or only validates its definitions.

use std::sync::Arc;

use herald_api::Api;
use herald_health::{CheckRunner, RunnerConfig};
use herald_runtime::clock;
use herald_runtime::conn_limit::quota::Quota;
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;

use crate::config::Config;
use crate::core::Core;
use crate::files::{FileDefinitions, FilesError};
use crate::journal::Storage;
use crate::journal_writer::{JournalWriter, MAX_BACKLOG_BYTES};
use crate::shared::Shared;
use crate::start_error::StartError;
use crate::{Local, dry_run, journal, runs, sync};

/// Starts the check timer and the task that syncs the catalog.
///
/// # Errors
/// [`StartError`] if the configuration is unusable.
pub fn start(
    config: Config,
    api: Api,
    metrics: &Metrics,
    tasks: &Tasks,
) -> Result<Local, StartError> {
    let storage = Storage::open(config.data_dir.as_deref())?;
    let local = start_with_storage(storage, config, api, metrics, tasks)?;
    // Let checks and syncs begin without waiting for `Local::load`.
    local.shared.is_loaded.send_replace(true);
    Ok(local)
}

/// Like [`start`], but with storage that is already open. No check runs and nothing is synced until
/// the first [`Local::load`]. An earlier sync would remove the services of the configuration files
/// from the catalog, since the agent does not know them yet.
///
/// # Errors
/// [`StartError::Zero`].
pub fn start_with_storage(
    Storage(journal): Storage,
    config: Config,
    api: Api,
    metrics: &Metrics,
    tasks: &Tasks,
) -> Result<Local, StartError> {
    config.validate()?;
    let shared = Arc::new(Shared::new(&config, metrics));

    let mut journal_queue = None;
    if let Some((journal_files, content)) = journal {
        let wall_time = clock::since_epoch();
        shared.change(|core, now| core.restore(now, wall_time, content));
        let problems = api.problems().clone();
        journal_queue = Some(JournalWriter::start(
            Arc::clone(&shared),
            journal_files,
            problems,
            metrics,
            tasks,
        ));
    }

    let runner = Arc::new(CheckRunner::new(RunnerConfig::default()));
    config.limits.apply_to(&runner);
    let dispatcher = runs::RunDispatcher {
        shared: Arc::clone(&shared),
        api: api.clone(),
        runner: Arc::clone(&runner),
        tasks: tasks.clone(),
        metrics: runs::CheckRunMetrics::new(metrics),
    };
    dispatcher.start(&config.limits);

    let local = Local {
        shared: Arc::clone(&shared),
        runner,
        journal_queue,
        backlog: Quota::new(MAX_BACKLOG_BYTES),
        author: None,
    };
    if api.access().is_dry_run() {
        tasks.spawn_named("local-dry-run", dry_run::run(Arc::clone(&shared), api.clone()));
    }

    let syncer = sync::Syncer {
        shared: Arc::clone(&shared),
        local: local.clone(),
        api,
        config: config.sync,
        metrics: sync::SyncMetrics::new(metrics),
    };
    tasks.spawn_named("sync", async move {
        syncer.shared.wait_until_loaded().await;
        syncer.run().await;
    });
    tasks.spawn_named("check-timer", async move {
        shared.wait_until_loaded().await;
        shared.run_timer().await;
    });
    Ok(local)
}

/// Validates definitions from files as [`Local::load`] would on an agent started with `config`.
/// Changes nothing, in memory or on disk.
///
/// # Errors
/// [`FilesError`] if such an agent would fail to start.
pub fn validate(config: &Config, definitions: &FileDefinitions) -> Result<(), FilesError> {
    let limits = config.limits.clone();
    let node = config.node.name.clone();
    // The last argument seeds the schedule of check runs, which does not matter here.
    let mut core = Core::new(limits.clone(), config.server, node, 0);
    // Restore the journal first, because a check in the files may belong to a service that was
    // registered over HTTP.
    let content = config.data_dir.as_deref().map(journal::peek);
    let now = clock::now();
    core.restore(now, clock::since_epoch(), content.unwrap_or_default());
    core.load(now, definitions, limits)
}
