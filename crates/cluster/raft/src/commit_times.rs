//! Measures how long commands take, by the table that they change.

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};

use herald_runtime::clock;
use herald_runtime::metrics::Metrics;
use herald_store::{Command, Operation};

type Labels = [(&'static str, &'static str); 1];

/// The histograms, by the value of the label `table`.
#[derive(Clone)]
pub(crate) struct CommitTimes(Family<Labels, Histogram, fn() -> Histogram>);

impl CommitTimes {
    pub(crate) fn new(metrics: &Metrics) -> Self {
        // The buckets double from 0.25 ms to about 8 s.
        let new_histogram: fn() -> Histogram =
            || Histogram::new(exponential_buckets(0.000_25, 2.0, 16));
        let histograms = Family::new_with_constructor(new_histogram);
        let help = "Time from proposing a command on this server to its outcome, by table";
        Self(metrics.register("raft_commit_seconds", help, histograms))
    }

    /// Starts timing `command`. Calling the returned function records the elapsed time.
    pub(crate) fn start(&self, command: &Command) -> impl FnOnce() + use<'_> {
        // The last operation decides the table. Any earlier ones only describe it, or check a
        // condition for it.
        let table = match command.operations.last() {
            Some(Operation::Catalog(_)) => "catalog",
            Some(Operation::Key(_)) => "kv",
            Some(Operation::Session(_)) => "session",
            Some(Operation::Transaction(_)) => "txn",
            _ => "other",
        };
        let start = clock::monotonic();
        move || {
            let elapsed = clock::monotonic().duration_since(start);
            self.0.get_or_create(&[("table", table)]).observe(elapsed.as_secs_f64());
        }
    }
}
