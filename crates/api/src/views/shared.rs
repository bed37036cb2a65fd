//! The settings and channels that the view task shares with its watchers.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use smart_default::SmartDefault;
use tokio::sync::{Semaphore, mpsc, watch};

use super::{MethodError, Picture, Source, ViewKey};

/// Number of consecutive responses with an older index after which a view accepts one. A lagging
/// server sends them occasionally; servers whose indexes were reset keep sending them.
pub(super) const REGRESSIONS_MAX: u8 = 3;
/// Minimum interval between two reads of one view, which throttles names that change constantly.
pub(crate) const READ_GAP: Duration = Duration::from_millis(50);

/// Timing of the reads that keep views up to date.
#[derive(Clone, Debug, SmartDefault)]
pub(super) struct Pace {
    /// Maximum number of concurrent blocking queries. It leaves a few connection permits for
    /// `consul`.
    #[default(1_000)]
    pub(super) reads_max: usize,
    /// How long each query waits for a change, while there are no more views than that limit.
    #[default(Duration::from_secs(60))]
    pub(super) wait: Duration,
    /// With more views, the time in which every view gets one query.
    #[default(Duration::from_secs(20))]
    pub(super) round: Duration,
    /// How long reads of `consul` wait: a fraction of the age at which a DNS answer counts as
    /// stale.
    #[default(Duration::from_secs(2))]
    pub(super) beat: Duration,
    /// How long the heartbeat of an agent without other views waits.
    #[default(Duration::from_secs(600))]
    pub(super) idle_wait: Duration,
    /// See [`READ_GAP`].
    #[default(READ_GAP)]
    pub(super) gap: Duration,
    /// Minimum delay before the next read after a response with an older index.
    #[default(Duration::from_secs(3))]
    pub(super) behind: Duration,
    /// How often a polled view, such as an address, is read again.
    #[default(Duration::from_secs(5))]
    pub(super) address: Duration,
    /// Timeout of a read, on top of its wait.
    #[default(Duration::from_secs(5))]
    pub(super) limit: Duration,
    /// Initial backoff after a failure. It doubles with each further failure.
    #[default(Duration::from_millis(100))]
    pub(super) retry_min: Duration,
    /// Maximum backoff of the `consul` view, which detects when servers are back.
    #[default(Duration::from_secs(5))]
    pub(super) beat_retry_max: Duration,
    /// Maximum backoff of the other views, which are woken when that happens.
    #[default(Duration::from_secs(60))]
    pub(super) retry_max: Duration,
    /// Maximum delay after such a wake-up, so that the views do not all restart together.
    #[default(Duration::from_millis(500))]
    pub(super) stagger: Duration,
}

/// The state that all watchers share.
#[derive(Clone, Debug)]
pub(super) struct Shared {
    pub(super) source: Arc<dyn Source>,
    pub(super) pace: Pace,
    pub(super) told: mpsc::Sender<ReadReport>,
    /// Permits for blocking queries.
    pub(super) places: Arc<Semaphore>,
    /// The current number of views.
    pub(super) views: Arc<AtomicUsize>,
    /// Makes all watchers read again soon, because the server to use may have changed.
    pub(super) woken: watch::Sender<()>,
}

/// A report from a fetch or a watcher to the view task.
#[derive(Debug)]
pub(super) enum ReadReport {
    /// A fetch that callers are waiting for has finished.
    Read {
        wanted: ViewKey,
        fresh: bool,
        outcome: Result<Picture, MethodError>,
    },
    /// A watcher has read its view again. There is no update if nothing changed.
    Followed {
        wanted: ViewKey,
        life: u64,
        last_contact: Duration,
        picture: Option<Picture>,
    },
    /// A server responded, and had last heard from the leader this long ago.
    Contact(Duration),
}
