//! The settings and channels that the cache task shares with its watchers. An entry is an agent's
//! cached copy of one name or API response. The cache task manages all entries, and each entry
//! that is not on the subscription has a watcher task that keeps it up to date.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};

use herald_api::MethodError;

use super::config::Config;
use super::key::CacheKey;
use super::source::{CacheSource, EntryUpdate};

/// Number of consecutive regressions (responses whose Raft index is lower than the entry's) after
/// which an entry accepts the lower index. A lagging server causes an occasional regression; servers
/// whose indexes were reset cause one with every response.
pub(super) const MAX_REGRESSIONS: u8 = 3;

/// Timeout of a read that updates an entry, on top of the time for which it may block.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Identifies a fetch: a one-time read of a name.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct FetchKey {
    pub(super) cache_key: CacheKey,
    /// Whether the leader must confirm the result.
    pub(super) needs_fresh: bool,
}

/// The state that all watchers share.
#[derive(Clone, derive_more::Debug)]
pub(super) struct Shared {
    // Requiring `Debug` of the source would link the `Debug` code of the whole store into the
    // binary, through the source's vtable.
    #[debug(skip)]
    pub(super) source: Arc<dyn CacheSource>,
    pub(super) config: Config,
    pub(super) reports: mpsc::Sender<ReadReport>,
    /// Makes all watchers read again soon, because the server to use may have changed.
    pub(super) wakeup: watch::Sender<()>,
}

/// A report from a fetch or a watcher to the cache task.
#[derive(Debug)]
pub(super) enum ReadReport {
    /// A fetch that callers are waiting for has finished.
    Fetched(FetchKey, Result<EntryUpdate, MethodError>),
    /// A watcher has read its entry again.
    Watched {
        key: CacheKey,
        /// Distinguishes this entry from earlier entries of the same key.
        generation: u64,
        /// The time since the server that responded last heard from the leader.
        last_contact: Duration,
        /// `None` if nothing has changed.
        update: Option<EntryUpdate>,
    },
}
