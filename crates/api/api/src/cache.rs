//! The methods of the API that concern the agent's cache: those that fill the cache, and those
//! that read from it.

use std::collections::BTreeMap;
use std::sync::Arc;

use herald_acl::TokenKind;
use herald_acl::object::Digest;
use herald_types::{
    Consistency, Datacenter, Failover, Index, RequestContext, ServiceName, Timestamp,
};

use super::call::{Api, Route};
use super::error::{MethodError, RemoteError};
use super::forward::CacheClient;
use super::methods::failover::List;
use super::read_cache::{CacheRequest, CacheResult, HealthRead, HealthRequest, ReadCache};
use super::wire::DatacenterRequest;
use crate::encoding::CachedRead;

/// The failover policies of the local datacenter.
#[derive(Debug)]
pub struct FailoverPolicies {
    /// The policies by service name, in lower case.
    pub by_name: BTreeMap<String, Failover>,
    /// The Raft index at which they last changed.
    pub index: Index,
}

/// The token with which an agent caches names, without its secret.
#[derive(Clone, Debug, Default)]
pub struct DnsToken {
    /// A hash of the secret, the datacenter, and whether ACLs are enabled.
    pub digest: String,
    /// When it expires, where zero is never. `None` unless the servers have confirmed the token.
    pub expires: Option<Timestamp>,
}

impl Api {
    /// Describes the DNS token of a client agent.
    pub fn dns_token(&self) -> DnsToken {
        let token = self.access().tokens.get(TokenKind::Dns);
        let has_acls = self.access().config.enabled;
        let expires = if has_acls {
            self.tokens.watched(token.as_ref()).map(|permissions| permissions.expires)
        } else {
            Some(Timestamp::default())
        };
        let secret = token.as_deref().unwrap_or_default();
        let digest = Digest::of(&format!("{} {has_acls} {secret}", self.datacenter()));
        DnsToken { digest: digest.to_string(), expires }
    }

    /// Sets the cache for `?cached` reads. Earlier clones, such as the one that fills the cache, keep
    /// forwarding these reads.
    #[must_use]
    pub fn with_read_cache(mut self, cache: Arc<dyn ReadCache>) -> Self {
        self.read_cache = Some(cache);
        self
    }

    /// Returns a client for filling a cache of the datacenter `remote`, or else of the local one.
    ///
    /// # Errors
    /// Fails on a server that has no route to the datacenter, and on a server of that datacenter,
    /// which needs no cache.
    pub fn cache_client(&self, remote: Option<&Datacenter>) -> Result<CacheClient, MethodError> {
        let context = RequestContext { datacenter: remote.cloned(), ..RequestContext::default() };
        match self.route(&context)? {
            Route::Forward(forwarder) => Ok(CacheClient::new(forwarder, remote.cloned())),
            Route::Local(_) => Err(MethodError::NoServers),
        }
    }

    /// Waits until the failover policies that the DNS token may read are newer than the Raft index
    /// `index`. Returns `None` if the servers do not provide them, or deny access to them.
    ///
    /// # Errors
    /// The read from the servers failed. A retry is safe.
    pub async fn failover_policies(
        &self,
        index: Index,
    ) -> Result<Option<FailoverPolicies>, MethodError> {
        let context = RequestContext {
            consistency: Consistency::Stale,
            index: Some(index),
            ..self.own_context(TokenKind::Dns)
        };
        if self.may_reach_consul(&context) {
            return Ok(None);
        }
        let request = DatacenterRequest::default();
        let response = match self.read::<List>(&context, &request).await {
            Err(MethodError::Remote(RemoteError::Denied(_))) => return Ok(None),
            Err(error) if error.is_unknown_method() => return Ok(None),
            response => response?,
        };
        let by_name = response.encode_now(|rows| {
            // Skip a policy that cannot be parsed rather than losing the whole list.
            rows.filter_map(|row| Some((row.name.into(), row.datacenters.parse().ok()?))).collect()
        })?;
        Ok(Some(FailoverPolicies { by_name, index: response.meta.index }))
    }

    /// Serves a blocking or `?cached` read of `service` from a client agent's subscription.
    pub(super) async fn read_subscribed(
        &self,
        context: &RequestContext,
        service: &ServiceName,
    ) -> HealthRead {
        let Some(cache) = &self.read_cache else {
            return HealthRead::Declined;
        };
        let index = context.index.filter(|index| *index > Index::ZERO);
        let is_cached = context.cache.is_some();
        let may_lag =
            (index.is_some() || is_cached) && context.consistency != Consistency::Consistent;
        // The subscription's server may lag behind the one that did not know the token.
        let was_unknown = context
            .token
            .as_ref()
            .is_some_and(|token| self.access().unknown_tokens.contains(token));
        if !may_lag || was_unknown || self.is_remote(context) || context.peer.is_some() {
            return HealthRead::Declined;
        }

        let request = HealthRequest {
            service: service.clone(),
            token: context.token.clone(),
            index,
            wait: self.wait_time(context),
            is_cached,
        };
        cache.read_health(request).await
    }

    /// Serves a read from the cache. Returns `None` if the caller must forward the read instead.
    ///
    /// `is_polled` is for a method that does not support blocking queries. Its cached response is
    /// refreshed by repeating the read periodically.
    pub(super) async fn read_through_cache(
        &self,
        context: &RequestContext,
        method: &'static str,
        request: &[u8],
        is_polled: bool,
    ) -> CacheResult {
        let Some(cache) = &self.read_cache else {
            return Ok(None);
        };
        // The cache is opt-in (`?cached`), and never holds the rows of a cluster peer.
        if context.cache.is_none() || context.peer.is_some() {
            return Ok(None);
        }
        let read = CachedRead {
            method,
            request: request.to_vec(),
            token: context.token.clone(),
            is_polled,
        };
        let remote = if self.is_remote(context) { context.datacenter.clone() } else { None };
        let wait = self.wait_time(context);
        cache.read(CacheRequest { read, remote, index: context.index, wait }).await
    }
}
