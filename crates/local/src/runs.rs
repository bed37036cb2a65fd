//! Starts check runs and passes their results back to the core.
//!
//! One task per run class waits for a due run and a free permit, and spawns the run as its own
//! task.
//!
//! **Invariant**: a run that ends without a result, because it panicked or the agent is stopping,
//! is still recorded, so that its check is scheduled again.

use std::sync::Arc;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use herald_api::Api;
use herald_base::clock;
use herald_base::metrics::figures;
use herald_base::task::Tasks;
use herald_health::{Mechanism, Report, Runner};
use herald_types::CheckId;

use super::definition::CheckDefinition;
use super::probe::AliasProbe;
use super::turns::{Start, Weight};
use super::{Limits, Shared};

figures! {
    /// Metrics of check runs.
    pub(super) struct Counts {
        in_flight: Gauge = "check_runs_in_flight", "Runs of checks in flight";
        runs: Counter[kind, result] = "check_runs", "Runs of checks by type and result";
        // From 1 ms to 16 s.
        lateness: Histogram = "check_lateness_seconds",
            "Delay between the scheduled and the actual start of a check run",
            Histogram::new(exponential_buckets(0.001, 2.0, 15));
    }
}

/// Starts check runs when they are due.
#[derive(Clone)]
pub(super) struct Runs {
    pub(super) shared: Arc<Shared>,
    pub(super) api: Api,
    pub(super) runner: Arc<Runner>,
    pub(super) tasks: Tasks,
    pub(super) counts: Counts,
}

impl Runs {
    /// Spawns the dispatch task of each run class.
    pub(super) fn start(self, limits: &Limits) {
        let all = Arc::new(Semaphore::new(limits.runs_max));
        for (weight, places) in [
            (Weight::Light, limits.runs_max),
            (Weight::Heavy, limits.programs_max),
        ] {
            let own = Arc::new(Semaphore::new(places));
            let runs = self.clone();
            let all = Arc::clone(&all);
            self.tasks
                .spawn(async move { runs.serve(weight, &own, &all).await });
        }
    }

    async fn serve(&self, weight: Weight, own: &Arc<Semaphore>, all: &Arc<Semaphore>) {
        loop {
            let place = take_place(own).await;
            let start = self.next(weight).await;
            let places = (place, take_place(all).await);
            let landing = RunGuard::new(self, &start);
            let runs = self.clone();
            self.tasks.spawn(async move {
                runs.carry_out(start, landing).await;
                drop(places);
            });
        }
    }

    async fn next(&self, weight: Weight) -> Start {
        loop {
            if let Some(start) = self.shared.core().take_turn(weight) {
                return start;
            }
            self.shared.turn_wake(weight).notified().await;
        }
    }

    /// Resolves a check that only specifies a path against its service's port and address, or else
    /// the node's address.
    fn at_service(&self, definition: &CheckDefinition) -> Option<Mechanism> {
        let state = self.shared.published.load();
        let service = state.service(definition.service_id.as_ref()?)?;
        let node = self.shared.node.load();
        let address = Some(&service.address).filter(|address| !address.is_none());
        let address = address.unwrap_or(&node.address);
        definition.mechanism.at(&address.to_string(), service.port)
    }

    async fn carry_out(&self, start: Start, mut landing: RunGuard) {
        let Start {
            turn,
            definition,
            octets_max,
        } = start;
        let late = clock::now().saturating_duration_since(turn.due);
        self.counts.lateness.observe(late.as_secs_f64());
        let probe = AliasProbe {
            shared: Arc::clone(&self.shared),
            api: self.api.clone(),
            id: turn.id,
        };
        let own = self.at_service(&definition);
        let mechanism = own.as_ref().unwrap_or(&definition.mechanism);
        let run = self.runner.run(mechanism, octets_max, &probe);
        let report = tokio::select! {
            report = run => Some(report),
            () = turn.stop.cancelled() => None,
        };
        landing.report = report;
    }
}

async fn take_place(semaphore: &Arc<Semaphore>) -> OwnedSemaphorePermit {
    let place = Arc::clone(semaphore).acquire_owned().await;
    place.expect("nobody closes the semaphore")
}

/// Reports the result of a run to the core when dropped, however the run ended.
struct RunGuard {
    shared: Arc<Shared>,
    counts: Counts,
    id: CheckId,
    number: u64,
    kind: &'static str,
    report: Option<Report>,
}

impl RunGuard {
    fn new(runs: &Runs, start: &Start) -> Self {
        runs.counts.in_flight.inc();
        Self {
            shared: Arc::clone(&runs.shared),
            counts: runs.counts.clone(),
            id: start.turn.id.clone(),
            number: start.turn.number,
            kind: start.definition.mechanism.check_type().as_str(),
            report: None,
        }
    }
}

impl Drop for RunGuard {
    fn drop(&mut self) {
        self.counts.in_flight.dec();
        let report = self.report.take();
        let result = report.as_ref().map_or("abandoned", |it| it.status.as_str());
        self.counts.runs.with([self.kind, result]).inc();
        let (id, number) = (&self.id, self.number);
        self.shared
            .change(|core, now| core.end_run(now, id, number, report));
    }
}
