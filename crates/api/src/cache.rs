//! Answers `?cached` from the views, where the servers that have the state are elsewhere.
//!
//! The first read starts a view of its response. Later ones take that from memory, also while no server
//! can be reached, and learn its age.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use tokio::time::timeout;

use herald_rpc::BoxFuture;
use herald_types::{Datacenter, Index, RequestContext};

use super::config::Config;
use super::error::MethodError;
use super::server::{AHEAD_WAIT, ReadMeta};
use super::views::{CachedRead, ViewKey, Views, WantError};
use super::wire::{QueryMeta, decode};

type FindViews = Box<dyn Fn(Datacenter) -> BoxFuture<'static, Option<Views>> + Send + Sync>;

/// The views that this agent has.
#[derive(Default, derive_more::Debug)]
pub(super) struct Caches {
    /// Those of its own datacenter; a server has none.
    pub(super) local: OnceLock<Views>,
    #[debug(skip)]
    pub(super) foreign: OnceLock<FindViews>,
}

impl Caches {
    /// Gives the cached response to a read, once its index is above that of `context` or the wait is over.
    /// `None` if the cache has none and can get none; the read then takes its usual route.
    ///
    /// # Errors
    /// It was not cached, and the servers failed.
    pub(super) async fn read(
        &self,
        config: &Config,
        context: &RequestContext,
        method: &'static str,
        request: &[u8],
        is_polled: bool,
    ) -> Result<Option<(Bytes, ReadMeta)>, MethodError> {
        let Some(views) = self.views_of(config, context).await else {
            return Ok(None);
        };
        let read = Arc::new(CachedRead {
            method,
            request: request.to_vec(),
            token: context.token.clone(),
            is_polled,
        });
        let is_hit = views.responses.subscribe(&read).is_some();
        let seen = context.index.filter(|index| *index > Index::ZERO);
        // An evicted blocking query returns and is sent again. If it evicted another one, they would never rest.
        if !is_hit && seen.is_some() && !views.responses.has_room() {
            return Ok(None);
        }
        if let Err(WantError::Read(error)) = views.want(ViewKey::Read(Arc::clone(&read))).await {
            return Err(error);
        }
        let Some(mut versions) = views.responses.subscribe(&read) else {
            return Ok(None);
        };
        if let Some(seen) = seen {
            let change = async {
                // The view may lag. If it stays behind, the servers count anew, which the caller must learn.
                if timeout(AHEAD_WAIT, versions.wait_for(|it| it.index >= seen))
                    .await
                    .is_ok()
                {
                    drop(versions.wait_for(|it| it.index != seen).await);
                }
            };
            drop(timeout(config.jittered_wait(context), change).await);
        }
        let response = versions.borrow().clone();
        let meta = ReadMeta {
            cache_age: is_hit.then(|| views.responses.age(&read, &response)),
            ..ReadMeta::from(decode::<QueryMeta<'_>>(&response.body)?)
        };
        Ok(Some((response.body, meta)))
    }

    async fn views_of(&self, config: &Config, context: &RequestContext) -> Option<Views> {
        if context.cache.is_none() || context.peer.is_some() {
            return None;
        }
        match context
            .datacenter
            .clone()
            .filter(|_| config.is_foreign(context))
        {
            Some(datacenter) => {
                let views = self.foreign.get()?(datacenter);
                views.await
            }
            None => self.local.get().cloned(),
        }
    }
}
