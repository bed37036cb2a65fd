//! Serves `?cached` reads from the views, on client agents and for remote datacenters.
//!
//! The first read creates a view: a copy of the response that is kept up to date in the background.
//! Later reads are served from memory, even while no server is reachable, and report the response's
//! age.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use tokio::time::timeout;

use herald_rpc::BoxFuture;
use herald_types::{Datacenter, Index, RequestContext};

use super::config::Config;
use super::error::MethodError;
use super::remote_tokens::TokenWatches;
use super::server::{FUTURE_INDEX_WAIT, ReadMeta};
use super::views::{CachedRead, ViewError, ViewKey, Views};
use super::wire::{QueryMeta, decode};

type RemoteViewsFn = Box<dyn Fn(Datacenter) -> BoxFuture<'static, Option<Views>> + Send + Sync>;

/// The views from which this agent serves cached reads.
#[derive(Default, derive_more::Debug)]
pub(super) struct Caches {
    /// Views of the local datacenter. Unset on a server.
    pub(super) local: OnceLock<Views>,
    #[debug(skip)]
    /// Finds or starts the views of a remote datacenter.
    pub(super) remote: OnceLock<RemoteViewsFn>,
    /// The tokens that a client agent has resolved.
    pub(super) tokens: TokenWatches,
}

impl Caches {
    /// Returns the cached response to a read, once its Raft index exceeds the index in `context` or
    /// the wait times out. Returns `None` if the response is not cached and cannot be added to the
    /// cache; the caller then forwards the read as usual.
    ///
    /// `is_polled` is for a method that does not support blocking queries. Its cached response is
    /// refreshed by repeating the read periodically.
    ///
    /// # Errors
    /// Fails if the response was not cached and the read from the servers failed.
    pub(super) async fn read(
        &self,
        config: &Config,
        context: &RequestContext,
        method: &'static str,
        request: &[u8],
        is_polled: bool,
    ) -> Result<Option<(Bytes, ReadMeta)>, MethodError> {
        let Some(views) = self.views_for(config, context).await else {
            return Ok(None);
        };
        let read = Arc::new(CachedRead {
            method,
            request: request.to_vec(),
            token: context.token.clone(),
            is_polled,
        });
        let is_hit = views.responses.subscribe(&read).is_some();
        // Index 0 means that the caller does not want to block.
        let min_index = context.index.filter(|index| *index > Index::ZERO);
        // Do not evict a cached response to make space for a blocking query. A query that is
        // blocked on the evicted response would return, be sent again and evict another response in
        // turn.
        if !is_hit && min_index.is_some() && !views.responses.has_capacity() {
            return Ok(None);
        }
        // Only a failed read is reported to the caller. If the view could not be started for
        // another reason, the subscription below fails and the read bypasses the cache.
        if let Err(ViewError::Read(error)) = views.fetch(ViewKey::Read(Arc::clone(&read))).await {
            return Err(error);
        }
        let Some(mut versions) = views.responses.subscribe(&read) else {
            return Ok(None);
        };
        if let Some(min_index) = min_index {
            let wait_for_change = async {
                // The view may lag behind the caller's index, so give it a moment to catch up. If
                // it does not, the servers' indexes were reset, and the query returns so that the
                // caller notices.
                let caught_up = versions.wait_for(|version| version.index >= min_index);
                if timeout(FUTURE_INDEX_WAIT, caught_up).await.is_ok() {
                    let changed = versions.wait_for(|version| version.index != min_index);
                    drop(changed.await);
                }
            };
            // A timeout is not an error: a blocking query then returns the unchanged response.
            drop(timeout(config.jittered_wait(context), wait_for_change).await);
        }
        // The view was removed during the wait, perhaps because its token was deleted.
        if versions.has_changed().is_err() {
            return Ok(None);
        }
        let response = versions.borrow().clone();
        let meta = ReadMeta {
            // Only a cache hit reports an age. A response that was just fetched has none.
            cache_age: is_hit.then(|| views.responses.age(&read, &response)),
            ..ReadMeta::from(decode::<QueryMeta<'_>>(&response.body)?)
        };
        Ok(Some((response.body, meta)))
    }

    /// Returns the views of the request's datacenter, or `None` if the request bypasses the cache.
    async fn views_for(&self, config: &Config, context: &RequestContext) -> Option<Views> {
        // The cache is opt-in (`?cached`), and never holds the rows of a cluster peer.
        if context.cache.is_none() || context.peer.is_some() {
            return None;
        }
        let datacenter = context.datacenter.clone();
        match datacenter.filter(|_| config.is_remote(context)) {
            Some(datacenter) => {
                let views = self.remote.get()?(datacenter);
                views.await
            }
            None => self.local.get().cloned(),
        }
    }
}
