//! How far the state machine has applied the log.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use tokio::sync::{Notify, watch};

use herald_runtime::metrics::{Metrics, metrics};
use herald_types::Index;

use super::activity::Activity;
use super::applied_bytes::AppliedBytes;
use crate::problem::Problems;

metrics! {
    /// Metrics for applying commands and taking snapshots.
    pub(super) struct ApplyMetrics {
        pub(super) snapshot_seconds: Histogram = "raft_snapshot_seconds", "Time to take one snapshot",
            Histogram::new(exponential_buckets(0.001, 4.0, 10));
        pub(super) snapshot_failures: Counter = "raft_snapshot_failures",
            "Failed attempts to write or install a snapshot; each is retried";
        pub(super) commands: Counter = "raft_commands_applied", "Commands applied to the catalog";
        pub(super) apply_seconds: Histogram = "raft_apply_seconds",
            "Time to apply one batch of commands and make the result visible to reads",
            Histogram::new(exponential_buckets(0.000_01, 4.0, 10));
    }
}

/// The progress and the metrics of the state machine.
#[derive(Clone, Debug)]
pub(crate) struct ApplyProgress {
    /// The index up to which everything is applied and published.
    pub(crate) applied: watch::Sender<Index>,
    /// Notified when enough has been applied that a snapshot may be due.
    pub(crate) compaction_check: Arc<Notify>,
    pub(crate) activity: Activity,
    pub(super) applied_bytes: Arc<Mutex<AppliedBytes>>,
    pub(super) snapshot_bytes: Arc<AtomicU64>,
    pub(super) metrics: ApplyMetrics,
    pub(super) problems: Problems,
}

impl ApplyProgress {
    pub(crate) fn new(metrics: &Metrics, problems: Problems) -> Self {
        let snapshot_bytes = Arc::<AtomicU64>::default();
        let gauge_value = Arc::clone(&snapshot_bytes);
        #[expect(clippy::cast_precision_loss, reason = "metrics are floats")]
        metrics.register_gauge_fn(
            "raft_snapshot_bytes",
            "Size of the latest snapshot taken by this server",
            move || gauge_value.load(Ordering::Relaxed) as f64,
        );
        Self {
            applied: watch::channel(Index::ZERO).0,
            compaction_check: Arc::default(),
            activity: Activity::default(),
            applied_bytes: Arc::default(),
            snapshot_bytes,
            metrics: ApplyMetrics::new(metrics),
            problems,
        }
    }

    /// Locks the tracker of applied bytes, which says whether a snapshot is due.
    ///
    /// openraft drops a request for a snapshot while it is already taking one. The caller must
    /// therefore consult the tracker at every `compaction_check` notification, and repeat its
    /// request for as long as a snapshot is due.
    pub(crate) fn applied_bytes(&self) -> MutexGuard<'_, AppliedBytes> {
        self.applied_bytes.lock()
    }
}
