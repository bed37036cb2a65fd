//! The settings and channels that the view task shares with its watchers.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use smart_default::SmartDefault;
use tokio::sync::{Semaphore, mpsc, watch};

use super::{MethodError, ViewKey, ViewSource, ViewUpdate};

/// Number of consecutive regressions (responses whose index is older than the view's) after which a
/// view accepts the older index. A lagging server causes an occasional regression; servers whose
/// indexes were reset cause one with every response.
pub(super) const MAX_REGRESSIONS: u8 = 3;
/// Minimum interval between two reads of one view, which throttles names that change constantly.
pub(crate) const MIN_READ_INTERVAL: Duration = Duration::from_millis(50);

/// Timing of the reads that keep views up to date.
#[derive(Clone, Debug, SmartDefault)]
pub(super) struct WatchTiming {
    /// Maximum number of concurrent blocking queries. It leaves a few connection permits for
    /// `consul`.
    #[default(1_000)]
    pub(super) max_blocking_queries: usize,
    /// How long each query waits for a change, while there are no more views than that limit.
    #[default(Duration::from_secs(60))]
    pub(super) wait: Duration,
    /// With more views, the time in which every view gets one query.
    #[default(Duration::from_secs(20))]
    pub(super) round_time: Duration,
    /// How long reads of `consul` wait: a fraction of the age at which a DNS answer counts as
    /// stale.
    #[default(Duration::from_secs(2))]
    pub(super) heartbeat_interval: Duration,
    /// How long the heartbeat of an agent without other views waits.
    #[default(Duration::from_secs(600))]
    pub(super) idle_wait: Duration,
    /// See [`MIN_READ_INTERVAL`].
    #[default(MIN_READ_INTERVAL)]
    pub(super) min_interval: Duration,
    /// Minimum delay before the next read after a response with an older index.
    #[default(Duration::from_secs(3))]
    pub(super) regression_delay: Duration,
    /// How often a polled view, such as an address, is read again.
    #[default(Duration::from_secs(5))]
    pub(super) poll_interval: Duration,
    /// Timeout of a read, on top of its wait.
    #[default(Duration::from_secs(5))]
    pub(super) timeout: Duration,
    /// Initial backoff after a failure. It doubles with each further failure.
    #[default(Duration::from_millis(100))]
    pub(super) min_backoff: Duration,
    /// Maximum backoff of the `consul` view, which detects when servers are back.
    #[default(Duration::from_secs(5))]
    pub(super) max_heartbeat_backoff: Duration,
    /// Maximum backoff of the other views, which are woken when that happens.
    #[default(Duration::from_secs(60))]
    pub(super) max_backoff: Duration,
    /// Maximum delay after such a wake-up, so that the views do not all restart together.
    #[default(Duration::from_millis(500))]
    pub(super) wakeup_jitter: Duration,
}

/// The state that all watchers share.
#[derive(Clone, Debug)]
pub(super) struct Shared {
    pub(super) source: Arc<dyn ViewSource>,
    pub(super) timing: WatchTiming,
    pub(super) reports: mpsc::Sender<ReadReport>,
    /// Permits for blocking queries.
    pub(super) permits: Arc<Semaphore>,
    /// The current number of views.
    pub(super) view_count: Arc<AtomicUsize>,
    /// Makes all watchers read again soon, because the server to use may have changed.
    pub(super) wakeup: watch::Sender<()>,
}

/// A report from a fetch or a watcher to the view task.
#[derive(Debug)]
pub(super) enum ReadReport {
    /// A fetch that callers are waiting for has finished.
    Fetched {
        key: ViewKey,
        fresh: bool,
        outcome: Result<ViewUpdate, MethodError>,
    },
    /// A watcher has read its view again. There is no update if nothing changed.
    Watched {
        key: ViewKey,
        generation: u64,
        last_contact: Duration,
        update: Option<ViewUpdate>,
    },
    /// A server has responded. Holds the time since that server last heard from the leader.
    Contact(Duration),
}
