//! Watches: each observes keys, catalog data or events, and runs a handler on every change.
//!
//! The submodule `subject` describes what a watch reads, and `watcher` has the polling loop.
//! The `herald watch` command also uses both. `definition` reads the watches in an agent's
//! configuration files, and `handler` runs their handlers.
//!
//! **Invariant**: a watch runs one handler at a time. Changes in the meantime coalesce into one
//! more run.
//! **Invariant**: a reload does not touch a watch whose definition is unchanged.

mod definition;
mod handler;
mod subject;
mod watcher;

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use tokio_util::sync::{CancellationToken, DropGuard};

use herald_health::{CheckRunner, RunnerConfig};
use herald_http_client::HttpClient;
use herald_runtime::metrics::{Metrics, metrics, set_count};
use herald_runtime::task::Tasks;

pub use definition::WatchDefinition;
pub use subject::{ReadError, Subject, WatchOptions, WatchOptionsError, to_pretty_json};
pub use watcher::{INDEX_ENV_VAR, WatchUpdate, Watcher};

// Each row is `field: Type[labels] = "metric name", "help text"`.
metrics! {
    /// Metrics of an agent's watches.
    struct WatchMetrics {
        watches: Gauge = "watches", "Watches that this agent runs";
        runs: Counter[outcome] = "watch_handler_runs", "Watch handler runs, by outcome";
        read_failures: Counter = "watch_read_failures", "Failed queries for watched data";
    }
}

/// The running watches of an agent.
#[derive(Debug)]
pub struct Watches {
    shared: Arc<Shared>,
    running: Mutex<Vec<RunningWatch>>,
    tasks: Tasks,
}

#[derive(Debug)]
struct RunningWatch {
    definition: WatchDefinition,
    /// Dropping this stops the watch.
    _guard: DropGuard,
}

/// What all watches of an agent share.
#[derive(Debug)]
struct Shared {
    client: HttpClient,
    /// Sends the requests of HTTP handlers, in the same way as those of HTTP checks.
    runner: CheckRunner,
    metrics: WatchMetrics,
}

/// Starts a watch for each definition. The watches read through `client` until the tasks stop.
pub fn start(
    definitions: &[WatchDefinition],
    client: &HttpClient,
    metrics: &Metrics,
    tasks: &Tasks,
) -> Watches {
    let runner = CheckRunner::new(RunnerConfig::default());
    // The runner blocks some networks by default. Handlers may reach any network, since only the
    // operator's own files define them.
    let networks = ["0.0.0.0/0", "::/0"].iter().flat_map(|all| all.parse());
    runner.set_allowed_networks(networks.collect());
    let watches = Watches {
        shared: Arc::new(Shared {
            client: client.clone(),
            runner,
            metrics: WatchMetrics::new(metrics),
        }),
        running: Mutex::default(),
        tasks: tasks.clone(),
    };
    watches.load(definitions);
    watches
}

impl Watches {
    /// Starts the new definitions, and stops the watches that are no longer defined.
    pub fn load(&self, definitions: &[WatchDefinition]) {
        let mut running = self.running.lock();
        // Whatever remains in `unmatched` is dropped on return, which stops those watches.
        let mut unmatched = mem::take(&mut *running);
        for definition in definitions {
            let watch = match unmatched.iter().position(|old| old.definition == *definition) {
                Some(position) => unmatched.swap_remove(position),
                None => self.spawn(definition),
            };
            running.push(watch);
        }
        set_count(&self.shared.metrics.watches, running.len());
    }

    fn spawn(&self, definition: &WatchDefinition) -> RunningWatch {
        let shared = Arc::clone(&self.shared);
        let cancel = self.tasks.stopping().child_token();
        self.tasks.spawn_named("watch", run_watch(definition.clone(), shared, cancel.clone()));
        RunningWatch { definition: definition.clone(), _guard: cancel.drop_guard() }
    }
}

/// Runs one watch until `cancel` fires. A handler that is running at that time is allowed to
/// finish, because the handler itself may have triggered the reload.
async fn run_watch(definition: WatchDefinition, shared: Arc<Shared>, cancel: CancellationToken) {
    let WatchDefinition { subject, handler, token } = definition;
    let description = subject.to_string();
    let watch_metrics = &shared.metrics;
    let on_error = |error: &ReadError, delay: Duration| {
        // A stopping agent aborts the read; that is not a failure.
        if cancel.is_cancelled() {
            return;
        }
        watch_metrics.read_failures.inc();
        tracing::warn!(watch = %description, "watch read failed, retrying in {delay:?}: {error}");
    };
    let mut watcher = Watcher::new(shared.client.with_token(token.as_deref()), subject);
    while let Some(change) = cancel.run_until_cancelled(watcher.next_change(on_error)).await {
        let outcome = match handler.run(&change, &shared.runner).await {
            Ok(output) => {
                tracing::debug!(watch = %description, output, "watch handler succeeded");
                "success"
            }
            Err(reason) => {
                tracing::error!(watch = %description, "watch handler failed: {reason}");
                "failure"
            }
        };
        watch_metrics.runs.with([outcome]).inc();
    }
}
