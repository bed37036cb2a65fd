//! Watches: each observes keys, a catalog view or events, and runs a handler on every change.
//!
//! `subject` describes what is read, and `view` is the polling loop; `herald watch` uses both as
//! well. An agent runs the `definition`s in its configuration files, each with its `handler`.
//!
//! **Invariant**: a watch runs one handler at a time. Changes in the meantime coalesce into one
//! more run.
//! **Invariant**: a reload does not touch a watch whose definition is unchanged.

mod definition;
mod handler;
mod subject;
mod view;

use std::mem;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use tokio_util::sync::{CancellationToken, DropGuard};

use herald_base::metrics::{Metrics, figures, set_count};
use herald_base::task::Tasks;
use herald_client::http::HttpClient;
use herald_health::{Runner, RunnerConfig};

pub use definition::Definition;
pub(crate) use subject::{ReadError, Selection, Subject};
pub(crate) use view::{Change, INDEX_VARIABLE, View};

figures! {
    /// Metrics of an agent's watches.
    struct Counts {
        watches: Gauge = "watches", "Watches that this agent runs";
        runs: Counter[outcome] = "watch_handler_runs", "Watch handler runs, by outcome";
        read_failures: Counter = "watch_read_failures", "Failed watch reads";
    }
}

/// The running watches of an agent.
#[derive(Debug)]
pub struct Watches {
    shared: Arc<Shared>,
    /// Dropping a guard stops its watch.
    running: Mutex<Vec<(Definition, DropGuard)>>,
    tasks: Tasks,
}

#[derive(Debug)]
struct Shared {
    client: HttpClient,
    runner: Runner,
    counts: Counts,
}

/// Starts a watch for each definition. They read through `client` until the tasks stop.
pub fn start(
    definitions: &[Definition],
    client: &HttpClient,
    metrics: &Metrics,
    tasks: &Tasks,
) -> Watches {
    let runner = Runner::new(RunnerConfig::default());
    // Handlers may reach any network, since only the operator's own files define them.
    runner.allow(
        ["0.0.0.0/0", "::/0"]
            .iter()
            .flat_map(|all| all.parse())
            .collect(),
    );
    let watches = Watches {
        shared: Arc::new(Shared {
            client: client.clone(),
            runner,
            counts: Counts::new(metrics),
        }),
        running: Mutex::default(),
        tasks: tasks.clone(),
    };
    watches.load(definitions);
    watches
}

impl Watches {
    /// Starts the new definitions, and stops the watches that are no longer defined.
    pub fn load(&self, definitions: &[Definition]) {
        let mut running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        let mut before = mem::take(&mut *running);
        for definition in definitions {
            running.push(match before.iter().position(|(it, _)| it == definition) {
                Some(at) => before.swap_remove(at),
                None => (definition.clone(), self.spawn(definition.clone())),
            });
        }
        set_count(&self.shared.counts.watches, running.len());
    }

    fn spawn(&self, definition: Definition) -> DropGuard {
        let (shared, end) = (
            Arc::clone(&self.shared),
            self.tasks.stopping().child_token(),
        );
        self.tasks.spawn(follow(definition, shared, end.clone()));
        end.drop_guard()
    }
}

/// Runs one watch until `cancel` fires. A running handler may finish, since it may be what
/// triggered the reload.
async fn follow(definition: Definition, shared: Arc<Shared>, end: CancellationToken) {
    let Definition { subject, handler } = definition;
    let (watch, counts) = (subject.to_string(), &shared.counts);
    let failed = |error: &ReadError, pause: Duration| {
        // A stopping agent aborts the read; that is not a failure.
        if end.is_cancelled() {
            return;
        }
        counts.read_failures.inc();
        tracing::warn!(%watch, "a watch cannot read, and tries again in {pause:?}: {error}");
    };
    let mut view = View::new(shared.client.clone(), subject);
    while let Some(change) = end.run_until_cancelled(view.next(failed)).await {
        let outcome = match handler.run(&change, &shared.runner).await {
            Ok(output) => {
                tracing::debug!(%watch, output, "the handler of a watch has run");
                "success"
            }
            Err(reason) => {
                tracing::error!(%watch, "the handler of a watch has failed: {reason}");
                "failure"
            }
        };
        counts.runs.with([outcome]).inc();
    }
}
