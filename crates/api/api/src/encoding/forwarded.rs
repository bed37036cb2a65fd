//! The responses cached for `?cached` reads, as the servers sent them. Each response is an entry: a
//! cached copy that the agent keeps up to date, usually with a blocking query.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use herald_runtime::clock;
use herald_types::{Index, TokenSecret};

/// Maximum number of responses per datacenter. Each needs a blocking query.
const MAX_RESPONSES: usize = 500;
/// Maximum total size of the responses, in bytes.
const MAX_BYTES: usize = 64 * 1024 * 1024;
/// A response that a blocking query keeps up to date counts as current if a server has responded
/// within this time. The time is a little longer than the two seconds between heartbeats.
pub const HEARTBEAT_GRACE: Duration = Duration::from_secs(3);

/// A read as it is sent to the servers. Callers with different tokens never share a response.
#[derive(derive_more::Debug, PartialEq, Eq, Hash)]
pub struct CachedRead {
    /// The name of the RPC method.
    pub method: &'static str,
    /// The request, in msgpack.
    #[debug(skip)]
    pub request: Vec<u8>,
    /// The caller's token.
    #[debug(skip)]
    pub token: Option<TokenSecret>,
    /// Whether the read is repeated every few seconds, because its method cannot block.
    pub is_polled: bool,
}

/// The latest response to a read.
#[derive(Clone, Debug)]
pub struct CachedResponse {
    /// The response, in msgpack.
    pub body: Bytes,
    /// Its Raft index.
    pub index: Index,
    /// When the responding server had last heard from the leader.
    pub current_at: Instant,
}

/// The cached responses of one datacenter. Clones share them, but only the task that manages the
/// entries changes them.
#[derive(Clone, Debug, Default)]
pub struct ForwardedResponses(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    by_read: HashMap<Arc<CachedRead>, watch::Sender<CachedResponse>>,
    /// The latest time at which any responding server had heard from the leader.
    contact_at: Option<Instant>,
}

impl ForwardedResponses {
    /// Subscribes to the cached response of `read`, and to its later versions. Returns `None` if
    /// the read has no entry.
    pub fn subscribe(&self, read: &CachedRead) -> Option<watch::Receiver<CachedResponse>> {
        let inner = self.0.lock();
        inner.by_read.get(read).map(watch::Sender::subscribe)
    }

    /// Returns the response's age: the time during which a change may have been missed.
    pub fn age(&self, read: &CachedRead, response: &CachedResponse) -> Duration {
        let time_since = |time| clock::now().saturating_duration_since(time);
        let inner = self.0.lock();
        // While the servers were responding, the blocking query would have reported any change. A
        // polled read has no such query.
        if !read.is_polled
            && let Some(contact_at) = inner.contact_at
        {
            let silence = time_since(contact_at);
            if silence <= HEARTBEAT_GRACE {
                return Duration::ZERO;
            }
            // The response was last known to be current at the contact or at its own time,
            // whichever is later.
            return silence.min(time_since(response.current_at));
        }
        time_since(response.current_at)
    }

    /// Stores the latest response to `read`, and notifies its subscribers.
    pub fn put(&self, read: &Arc<CachedRead>, response: CachedResponse) {
        let by_read = &mut self.0.lock().by_read;
        match by_read.get(read) {
            Some(sender) => drop(sender.send_replace(response)),
            None => drop(by_read.insert(Arc::clone(read), watch::Sender::new(response))),
        }
    }

    /// Forgets the response to `read`.
    pub fn remove(&self, read: &CachedRead) {
        self.0.lock().by_read.remove(read);
    }

    /// Records a response from a server. `last_contact` is how long ago that server last heard from
    /// the leader.
    pub fn record_contact(&self, last_contact: Duration) {
        let contact_at = &mut self.0.lock().contact_at;
        // A late response from a lagging server must not move the time backwards.
        *contact_at = clock::now().checked_sub(last_contact).max(*contact_at);
    }

    /// Returns whether the cache exceeds its count or size limit.
    pub fn is_full(&self) -> bool {
        let inner = self.0.lock();
        inner.by_read.len() > MAX_RESPONSES || inner.total_bytes() > MAX_BYTES
    }

    /// Returns whether another response is likely to fit without an eviction.
    pub fn has_capacity(&self) -> bool {
        let inner = self.0.lock();
        inner.by_read.len() < MAX_RESPONSES && inner.total_bytes() < MAX_BYTES / 2
    }
}

impl Inner {
    /// Returns the size of all requests and responses.
    fn total_bytes(&self) -> usize {
        self.by_read
            .iter()
            .map(|(read, sender)| read.request.len() + sender.borrow().body.len())
            .sum()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns a read whose request has two bytes.
    fn read(number: u16) -> CachedRead {
        let request = number.to_be_bytes().to_vec();
        CachedRead { method: "Catalog.ListNodes", request, token: None, is_polled: false }
    }

    /// Returns a response of `bytes` bytes at `index`, which is current now.
    fn response(index: u64, bytes: usize) -> CachedResponse {
        CachedResponse {
            body: vec![0; bytes].into(),
            index: Index(index),
            current_at: clock::now(),
        }
    }

    #[test]
    fn subscriber_gets_the_current_response_and_later_ones() {
        let responses = ForwardedResponses::default();
        assert!(responses.subscribe(&read(1)).is_none());
        responses.put(&Arc::new(read(1)), response(5, 0));
        let subscriber = responses.subscribe(&read(1)).unwrap();
        assert_eq!(subscriber.borrow().index, Index(5));
        responses.put(&Arc::new(read(1)), response(6, 0));
        assert!(subscriber.has_changed().unwrap());
        assert_eq!(subscriber.borrow().index, Index(6));
    }

    #[test]
    fn removal_ends_the_subscriptions() {
        let responses = ForwardedResponses::default();
        responses.put(&Arc::new(read(1)), response(5, 0));
        let subscriber = responses.subscribe(&read(1)).unwrap();
        responses.remove(&read(1));
        assert!(subscriber.has_changed().is_err());
        assert!(responses.subscribe(&read(1)).is_none());
    }

    #[test]
    fn response_is_not_shared_with_another_token() {
        let responses = ForwardedResponses::default();
        responses.put(&Arc::new(read(1)), response(5, 0));
        let with_token = CachedRead { token: Some("secret".into()), ..read(1) };
        assert!(responses.subscribe(&with_token).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn response_is_current_for_three_seconds_after_a_contact() {
        let responses = ForwardedResponses::default();
        let cached = response(5, 0);
        advance(60 * SECOND).await;
        assert_eq!(responses.age(&read(1), &cached), 60 * SECOND);
        // The server heard from the leader a second ago, so two seconds of the grace are left.
        responses.record_contact(SECOND);
        advance(2 * SECOND).await;
        assert_eq!(responses.age(&read(1), &cached), Duration::ZERO);
        advance(Duration::from_millis(1)).await;
        assert_eq!(responses.age(&read(1), &cached), Duration::from_millis(3_001));
    }

    #[tokio::test(start_paused = true)]
    async fn response_that_is_newer_than_the_last_contact_has_its_own_age() {
        let responses = ForwardedResponses::default();
        responses.record_contact(Duration::ZERO);
        advance(10 * SECOND).await;
        let cached = response(5, 0);
        advance(SECOND).await;
        assert_eq!(responses.age(&read(1), &cached), SECOND);
    }

    #[tokio::test(start_paused = true)]
    async fn polled_response_ages_despite_contact() {
        let responses = ForwardedResponses::default();
        let cached = response(5, 0);
        advance(2 * SECOND).await;
        responses.record_contact(Duration::ZERO);
        let polled = CachedRead { is_polled: true, ..read(1) };
        assert_eq!(responses.age(&polled, &cached), 2 * SECOND);
    }

    #[tokio::test(start_paused = true)]
    async fn lagging_server_does_not_move_the_last_contact_back() {
        let responses = ForwardedResponses::default();
        let cached = response(5, 0);
        advance(60 * SECOND).await;
        responses.record_contact(Duration::ZERO);
        responses.record_contact(30 * SECOND);
        responses.record_contact(Duration::MAX);
        assert_eq!(responses.age(&read(1), &cached), Duration::ZERO);
    }

    #[test]
    fn cache_holds_500_responses() {
        for (count, has_capacity, is_full) in
            [(499, true, false), (500, false, false), (501, false, true)]
        {
            let responses = ForwardedResponses::default();
            for number in 0..count {
                responses.put(&Arc::new(read(number)), response(1, 0));
            }
            assert_eq!(responses.has_capacity(), has_capacity, "{count}");
            assert_eq!(responses.is_full(), is_full, "{count}");
        }
    }

    #[test]
    fn cache_has_capacity_below_32_mebibytes_and_is_full_above_64() {
        for (bytes, has_capacity, is_full) in [
            ((32 << 20) - 1, true, false),
            (32 << 20, false, false),
            (64 << 20, false, false),
            ((64 << 20) + 1, false, true),
        ] {
            let responses = ForwardedResponses::default();
            // The two bytes of the request count too.
            responses.put(&Arc::new(read(1)), response(1, bytes - 2));
            assert_eq!(responses.has_capacity(), has_capacity, "{bytes}");
            assert_eq!(responses.is_full(), is_full, "{bytes}");
        }
    }
}
