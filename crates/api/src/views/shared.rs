//! The settings and channels that the keeper shares with the tasks that read.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use smart_default::SmartDefault;
use tokio::sync::{Semaphore, mpsc, watch};

use super::{MethodError, Picture, Source, ViewKey};

/// How often in a row a view may be told something older than what it holds before that is believed.
/// Servers that lag behind say so now and then; those that count anew go on doing so.
pub(super) const REGRESSIONS_MAX: u8 = 3;
/// Least time between two reads of one view: what changes all the time is not read all the time.
pub(crate) const READ_GAP: Duration = Duration::from_millis(50);

/// Times of the reads that keep views current.
#[derive(Clone, Debug, SmartDefault)]
pub(super) struct Pace {
    /// Reads that wait at a time. A few more places are left for `consul`.
    #[default(1_000)]
    pub(super) reads_max: usize,
    /// How long each waits for a change, while there are no more views than that.
    #[default(Duration::from_secs(60))]
    pub(super) wait: Duration,
    /// How long a round of all takes where there are more.
    #[default(Duration::from_secs(20))]
    pub(super) round: Duration,
    /// How long the reads of `consul` wait: a fraction of the age from which an answer is stale.
    #[default(Duration::from_secs(2))]
    pub(super) beat: Duration,
    /// How long the heartbeat of an agent without other views waits.
    #[default(Duration::from_secs(600))]
    pub(super) idle_wait: Duration,
    /// See [`READ_GAP`].
    #[default(READ_GAP)]
    pub(super) gap: Duration,
    /// Least time before the next read after a server has answered with an older index.
    #[default(Duration::from_secs(3))]
    pub(super) behind: Duration,
    /// How often an address is looked for again.
    #[default(Duration::from_secs(5))]
    pub(super) address: Duration,
    /// Longest time for an answer besides its wait.
    #[default(Duration::from_secs(5))]
    pub(super) limit: Duration,
    /// First pause after a failure; each further one is twice as long.
    #[default(Duration::from_millis(100))]
    pub(super) retry_min: Duration,
    /// Longest pause of `consul`, which finds out when servers are back.
    #[default(Duration::from_secs(5))]
    pub(super) beat_retry_max: Duration,
    /// Longest pause of the others, which are told that.
    #[default(Duration::from_secs(60))]
    pub(super) retry_max: Duration,
    /// Up to so long after servers are back, so that not all begin together.
    #[default(Duration::from_millis(500))]
    pub(super) stagger: Duration,
}

/// The state that all followers share.
#[derive(Clone, Debug)]
pub(super) struct Shared {
    pub(super) source: Arc<dyn Source>,
    pub(super) pace: Pace,
    pub(super) told: mpsc::Sender<ReadReport>,
    /// Places for reads that wait.
    pub(super) places: Arc<Semaphore>,
    /// Views that there are.
    pub(super) views: Arc<AtomicUsize>,
    /// Has all followers read again soon: another server may be the one to ask.
    pub(super) woken: watch::Sender<()>,
}

/// The report of a reading task to the keeper.
#[derive(Debug)]
pub(super) enum ReadReport {
    /// A read with waiting callers has ended.
    Read {
        wanted: ViewKey,
        fresh: bool,
        outcome: Result<Picture, MethodError>,
    },
    /// A view was read again; nothing has changed if there is no picture.
    Followed {
        wanted: ViewKey,
        life: u64,
        last_contact: Duration,
        picture: Option<Picture>,
    },
    /// A server is there, and heard from the leader so long ago.
    Contact(Duration),
}
