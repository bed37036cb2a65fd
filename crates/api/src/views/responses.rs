//! The responses that views keep for `?cached`, as the servers sent them.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::Instant;

use herald_base::clock;
use herald_types::Index;

/// Most responses of one datacenter: half of the blocking queries that its views may have.
const MAX_RESPONSES: usize = 500;
/// Most bytes of them.
const MAX_BYTES: usize = 64 << 20;
/// Silence up to which a followed response counts as current. A heartbeat takes two seconds.
const HEARTBEAT_GRACE: Duration = Duration::from_secs(3);

/// A read as it is sent to the servers. Callers with different tokens share nothing.
#[derive(derive_more::Debug, PartialEq, Eq, Hash)]
pub struct CachedRead {
    pub(crate) method: &'static str,
    #[debug(skip)]
    pub(crate) request: Vec<u8>,
    #[debug(skip)]
    pub(crate) token: Option<Arc<str>>,
    /// Whether it is repeated every few seconds, since its method cannot block.
    pub(crate) is_polled: bool,
}

/// The newest response to a read.
#[derive(Clone, Debug)]
pub(crate) struct Response {
    /// In msgpack.
    pub(crate) body: Bytes,
    pub(crate) index: Index,
    /// When its server had last heard from the leader.
    pub(super) current_at: Instant,
}

/// The responses of one datacenter. Only the keeper changes them; clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Responses(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    by_read: HashMap<Arc<CachedRead>, watch::Sender<Response>>,
    /// When a server that is in touch with its leader last answered anything.
    contact_at: Option<Instant>,
}

impl Responses {
    /// Gives the response to `read` and its later versions; `None` if it has no view.
    pub(crate) fn subscribe(&self, read: &CachedRead) -> Option<watch::Receiver<Response>> {
        self.lock().by_read.get(read).map(watch::Sender::subscribe)
    }

    /// Gives the time for which a change may have been missed.
    pub(crate) fn age(&self, read: &CachedRead, response: &Response) -> Duration {
        let since = |time| clock::now().saturating_duration_since(time);
        // A blocking query would have returned with any change, for as long as the servers answered.
        match self
            .lock()
            .contact_at
            .filter(|_| !read.is_polled)
            .map(since)
        {
            Some(silence) if silence <= HEARTBEAT_GRACE => Duration::ZERO,
            silence => since(response.current_at).min(silence.unwrap_or(Duration::MAX)),
        }
    }

    pub(super) fn put(&self, read: &Arc<CachedRead>, response: Response) {
        let by_read = &mut self.lock().by_read;
        match by_read.get(read) {
            Some(sender) => drop(sender.send_replace(response)),
            None => drop(by_read.insert(Arc::clone(read), watch::Sender::new(response))),
        }
    }

    pub(super) fn remove(&self, read: &CachedRead) {
        self.lock().by_read.remove(read);
    }

    pub(super) fn note_contact(&self, last_contact: Duration) {
        let contact_at = &mut self.lock().contact_at;
        *contact_at = clock::now().checked_sub(last_contact).max(*contact_at);
    }

    /// Whether there are more responses, or more bytes, than there may be.
    pub(super) fn is_full(&self) -> bool {
        let (count, bytes) = self.size();
        count > MAX_RESPONSES || bytes > MAX_BYTES
    }

    /// Whether another response is likely to evict none.
    pub(crate) fn has_room(&self) -> bool {
        let (count, bytes) = self.size();
        count < MAX_RESPONSES && bytes < MAX_BYTES / 2
    }

    /// Counts the responses and their bytes.
    fn size(&self) -> (usize, usize) {
        let by_read = &self.lock().by_read;
        let sizes = by_read
            .iter()
            .map(|(read, it)| read.request.len() + it.borrow().body.len());
        (by_read.len(), sizes.sum())
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
