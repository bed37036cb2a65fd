//! Requests for names, and the callers that wait for them.

use tokio::sync::oneshot;
use tokio_util::sync::DropGuard;

use herald_store::partial::Presence;

use crate::error::CacheError;
use crate::key::CacheKey;

pub(super) type Reply = oneshot::Sender<Result<Presence, CacheError>>;

/// A request for one name.
#[derive(Debug)]
pub(crate) struct EntryRequest {
    pub(crate) key: CacheKey,
    pub(crate) kind: RequestKind,
    pub(crate) reply: Reply,
}

/// What a caller needs to know about a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestKind {
    /// Whether the name exists; a cached result is enough.
    Cached,
    /// Whether the name exists, as confirmed by the leader.
    Fresh,
    /// Whether the name exists; in either case it gets an entry, which notices when that changes.
    Watched,
}

/// The callers waiting for one fetch.
#[derive(Debug, Default)]
pub(super) struct Waiters {
    /// Callers that the fetch in flight will answer.
    pub(super) current: Vec<Reply>,
    /// Callers that need a fresh result but arrived after the fetch had started. They wait for
    /// another fetch.
    pub(super) next: Vec<Reply>,
    /// Whether the permissions changed after the fetch had started, so that its result is unusable.
    pub(super) is_invalidated: bool,
    /// Cancels the fetch when dropped.
    pub(super) fetch: Option<DropGuard>,
}
