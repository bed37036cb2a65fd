//! Starts check runs and passes their results back to the core, the state machine that holds this
//! agent's services and checks. A run is one execution of a check.
//!
//! There are two classes of runs: heavy ones, which start a program, and light ones, which are all
//! others. For each class, one task waits for a due run and a free permit, and spawns the run as
//! its own task.
//!
//! **Invariant**: a run that ends without a result, because it panicked or the agent is stopping,
//! is still recorded, so that its check is scheduled again.

use std::sync::Arc;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use herald_api::Api;
use herald_health::{CheckKind, CheckOrigin, CheckResult, CheckRunner};
use herald_runtime::clock;
use herald_runtime::metrics::metrics;
use herald_runtime::task::Tasks;
use herald_types::{CheckId, Service};

use super::definition::CheckDefinition;
use super::probe::AliasProbe;
use super::scheduler::{RunClass, RunJob};
use super::{Limits, Shared};

metrics! {
    /// Metrics of check runs.
    pub(super) struct CheckRunMetrics {
        in_flight: Gauge = "check_runs_in_flight", "Number of check runs in flight";
        runs: Counter[kind, result] = "check_runs", "Number of check runs, by type and result";
        // The buckets range from 1 ms to 16 s.
        start_delay: Histogram = "check_start_delay_seconds",
            "Delay between the scheduled and the actual start of a check run",
            Histogram::new(exponential_buckets(0.001, 2.0, 15));
    }
}

/// Starts check runs when they are due.
#[derive(Clone)]
pub(super) struct RunDispatcher {
    pub(super) shared: Arc<Shared>,
    pub(super) api: Api,
    pub(super) runner: Arc<CheckRunner>,
    pub(super) tasks: Tasks,
    pub(super) metrics: CheckRunMetrics,
}

impl RunDispatcher {
    /// Spawns the dispatch task of each run class.
    pub(super) fn start(self, limits: &Limits) {
        let all_permits = Arc::new(Semaphore::new(limits.max_runs));
        for (class, max_runs) in
            [(RunClass::Light, limits.max_runs), (RunClass::Heavy, limits.max_programs)]
        {
            let all_permits = Arc::clone(&all_permits);
            let dispatch = self.clone().dispatch(class, max_runs, all_permits);
            self.tasks.spawn_named("check-dispatch", dispatch);
        }
    }

    /// Starts the runs of one class, with at most `max_runs` of them in flight. `all_permits`
    /// limits the runs of both classes together.
    async fn dispatch(self, class: RunClass, max_runs: usize, all_permits: Arc<Semaphore>) {
        // Each class has its own semaphore, so that slow programs cannot hold up the light checks.
        let class_permits = Arc::new(Semaphore::new(max_runs));
        loop {
            // Take the class permit first, so that runs wait in the queue, where they can still be
            // cancelled.
            let class_permit = acquire_permit(&class_permits).await;
            let job = self.next_due(class).await;
            // Wait for a job before taking a permit of the overall limit, or an idle class would
            // hold such a permit.
            let permits = (class_permit, acquire_permit(&all_permits).await);

            // Create the guard before spawning, so that the run is recorded even if the task never
            // starts.
            let guard = RunGuard::new(&self, &job);
            let dispatcher = self.clone();
            self.tasks.spawn(async move {
                dispatcher.execute(job, guard).await;
                drop(permits);
            });
        }
    }

    async fn next_due(&self, class: RunClass) -> RunJob {
        loop {
            if let Some(job) = self.shared.core().take_run(class) {
                return job;
            }
            // `notify_one` stores the notification, so a run that was queued after `take_run`
            // returned is not missed.
            self.shared.dispatcher_wake(class).notified().await;
        }
    }

    /// For a check whose target is only a path, returns the check with its service's address and
    /// port filled in. If the service has no address, the node's address is used. Returns `None`
    /// for any other check.
    fn resolve_against_service(
        &self,
        definition: &CheckDefinition,
        service: &Service,
    ) -> Option<CheckKind> {
        let node = self.shared.node.load();
        let address = if service.address.is_none() { &node.address } else { &service.address };
        definition.kind.resolve_path(&address.to_string(), service.port)
    }

    async fn execute(&self, job: RunJob, mut guard: RunGuard) {
        let delay = clock::now().saturating_duration_since(job.run.due);
        self.metrics.start_delay.observe(delay.as_secs_f64());

        let service_id = job.definition.service_id.as_ref();
        let service = service_id.and_then(|id| self.shared.published.load().service(id).cloned());
        let resolved = service
            .as_deref()
            .and_then(|service| self.resolve_against_service(&job.definition, service));
        let kind = resolved.as_ref().unwrap_or(&job.definition.kind);
        let origin = if job.is_from_file {
            CheckOrigin::File
        } else {
            let service_address = service.as_deref().map(|service| &service.address);
            CheckOrigin::Api { service_address }
        };

        let probe =
            AliasProbe { shared: Arc::clone(&self.shared), api: self.api.clone(), id: job.run.id };
        let run = self.runner.run(kind, origin, job.max_output_bytes, &probe);
        // If the check is removed or redefined meanwhile, abandon the run.
        let report = tokio::select! {
            report = run => Some(report),
            () = job.run.stop.cancelled() => None,
        };
        guard.report = report;
    }
}

async fn acquire_permit(semaphore: &Arc<Semaphore>) -> OwnedSemaphorePermit {
    let permit = Arc::clone(semaphore).acquire_owned().await;
    permit.expect("the semaphore is never closed")
}

/// Reports the result of a run to the core when dropped, however the run ended.
struct RunGuard {
    shared: Arc<Shared>,
    metrics: CheckRunMetrics,
    id: CheckId,
    /// The run's sequence number. It lets the core ignore the result of an outdated run.
    number: u64,
    /// The check's type, as a metric label.
    kind: &'static str,
    /// The run's result. A run that ends with `None` counts as abandoned.
    report: Option<CheckResult>,
}

impl RunGuard {
    fn new(dispatcher: &RunDispatcher, job: &RunJob) -> Self {
        dispatcher.metrics.in_flight.inc();
        Self {
            shared: Arc::clone(&dispatcher.shared),
            metrics: dispatcher.metrics.clone(),
            id: job.run.id.clone(),
            number: job.run.number,
            kind: job.definition.kind.check_type().as_str(),
            report: None,
        }
    }
}

impl Drop for RunGuard {
    fn drop(&mut self) {
        self.metrics.in_flight.dec();
        let report = self.report.take();
        let result = match &report {
            Some(report) => report.status.as_str(),
            None => "abandoned",
        };
        self.metrics.runs.with([self.kind, result]).inc();
        self.shared.change(|core, now| core.finish_run(now, &self.id, self.number, report));
    }
}
