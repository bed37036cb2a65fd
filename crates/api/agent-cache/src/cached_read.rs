//! Serves `?cached` reads from the cache, on client agents and for remote datacenters.
//!
//! The first read creates an entry: a copy of the response that is kept up to date in the background.
//! Later reads are served from memory, even while no server is reachable, and report the response's
//! age.

use std::sync::Arc;

use tokio::sync::watch;
use tokio::time::timeout;

use herald_api::encoding::CachedResponse;
use herald_api::wire::{QueryMeta, decode};
use herald_api::{CacheRequest, CacheResult, FUTURE_INDEX_WAIT, ReadMeta};
use herald_types::Index;

use super::{AgentCache, CacheError, CacheKey};

impl AgentCache {
    /// Returns the cached response to a read, once its Raft index exceeds that of the request or the
    /// wait times out. Returns `None` if the response is not cached and cannot be added to the cache.
    ///
    /// # Errors
    /// Fails if the response was not cached and the read from the servers failed.
    pub async fn read(&self, request: CacheRequest) -> CacheResult {
        let read = Arc::new(request.read);
        let is_hit = self.responses.subscribe(&read).is_some();
        // Index 0 means that the caller does not want to block.
        let min_index = request.index.filter(|index| *index > Index::ZERO);

        // Do not evict a cached response to make space for a blocking query, because the evictions
        // would never end: a query that is blocked on the evicted response would return, be sent
        // again and evict another response in turn.
        if !is_hit && min_index.is_some() && !self.responses.has_capacity() {
            return Ok(None);
        }

        // Only a failed read is reported to the caller. If the entry could not be started for
        // another reason, the subscription below fails and the read bypasses the cache.
        let fetched = self.fetch(CacheKey::Read(Arc::clone(&read))).await;
        if let Err(CacheError::Read(error)) = fetched {
            return Err(error);
        }
        let Some(mut versions) = self.responses.subscribe(&read) else {
            return Ok(None);
        };

        if let Some(min_index) = min_index {
            // A timeout is not an error: a blocking query then returns the unchanged response.
            drop(timeout(request.wait, wait_for_change(&mut versions, min_index)).await);
        }
        // An error means that the entry was removed during the wait, perhaps because its token was
        // deleted.
        if versions.has_changed().is_err() {
            return Ok(None);
        }

        let response = versions.borrow().clone();
        let meta = ReadMeta {
            // Only a cache hit reports an age. A response that was just fetched has none.
            cache_age: is_hit.then(|| self.responses.age(&read, &response)),
            ..ReadMeta::from(decode::<QueryMeta<'_>>(&response.body)?)
        };
        Ok(Some((response.body, meta)))
    }
}

/// Waits until the Raft index of a cached response has reached `min_index` and then differs from
/// it. Returns early if the entry is removed, or does not reach `min_index` within
/// `FUTURE_INDEX_WAIT`.
async fn wait_for_change(versions: &mut watch::Receiver<CachedResponse>, min_index: Index) {
    // The entry may lag behind the caller's index, so give it a moment to catch up. If it does not,
    // the servers' indexes were reset, and the query returns so that the caller notices.
    let caught_up = versions.wait_for(|version| version.index >= min_index);
    if timeout(FUTURE_INDEX_WAIT, caught_up).await.is_ok() {
        let changed = versions.wait_for(|version| version.index != min_index);
        drop(changed.await);
    }
}
