//! Connects DNS to the API and to the agent's caches of the catalog, so that DNS need not depend on
//! their crates.

use std::any::Any;
use std::sync::Arc;

use futures_util::future::BoxFuture;

use herald_agent_cache::{AgentCache, CacheError, CacheKey, Failovers};
use herald_api::encode_limiter::EncodeLimiter;
use herald_api::methods::catalog::ListDatacenters;
use herald_api::methods::query::ExecuteRequest;
use herald_api::{
    Api, CacheRequest, CacheResult, HealthRead, HealthRequest, MethodError, ReadCache, TokenKind,
};
use herald_dns::Datacenters;
use herald_dns::upstream::{
    Cluster, FetchMode, NameCache, PreparedQueryCall, RemoteCatalog, UpstreamError, UpstreamFuture,
};
use herald_runtime::task::Tasks;
use herald_store::QueryInstances;
use herald_store::partial::{AbsentNames, CatalogKey, Presence};
use herald_types::{Consistency, Datacenter, RequestContext};

/// Maximum number of instances taken from a prepared query. No DNS message can hold more records.
const MAX_INSTANCES: i64 = 4_096;

/// The API, as DNS calls it.
#[derive(Debug)]
pub(super) struct ApiCluster {
    api: Api,
    /// A client agent's copy of the failover policies. A server has them in its state.
    failovers: Option<Failovers>,
    /// Limits how many large results of prepared queries are converted at once.
    limiter: EncodeLimiter,
}

impl ApiCluster {
    pub(super) fn new(api: Api, failovers: Option<Failovers>) -> Self {
        Self { api, failovers, limiter: EncodeLimiter::default() }
    }

    /// Runs a prepared query with the DNS token, and returns the instances that it selects.
    async fn execute(&self, call: &PreparedQueryCall) -> Result<QueryInstances, MethodError> {
        let api = &self.api;
        let context = RequestContext {
            datacenter: Some(call.datacenter.clone()),
            consistency: if call.fresh { Consistency::Default } else { Consistency::Stale },
            ..api.own_context(TokenKind::Dns)
        };
        let mut request = ExecuteRequest {
            name: call.name.as_str().into(),
            limit: MAX_INSTANCES,
            ..ExecuteRequest::default()
        };
        request.source.ip = call.client.to_string().into();
        request.agent.node = call.agent.as_str().into();
        request.agent.datacenter = api.datacenter().as_str().into();
        let translates_wan = api.translates_wan_addresses();
        let local = api.datacenter().clone();
        let instances = api.execute_query(&context, &request, &self.limiter, move |result, _| {
            // WAN addresses are used only if the instances are outside this agent's datacenter.
            let translates = translates_wan && result.datacenter != local.as_str();
            result.into_instances(translates)
        });
        instances.await
    }
}

impl Cluster for ApiCluster {
    fn datacenter(&self) -> &Datacenter {
        self.api.datacenter()
    }

    fn catch_up(&self) -> UpstreamFuture<'_, ()> {
        Box::pin(async move { self.api.catch_up().await.map_err(|error| call_error(&error)) })
    }

    fn execute_query<'a>(
        &'a self,
        call: &'a PreparedQueryCall,
    ) -> UpstreamFuture<'a, Option<QueryInstances>> {
        Box::pin(async move {
            match self.execute(call).await {
                Ok(instances) => Ok(Some(instances)),
                // The query does not exist, which means NXDOMAIN and not SERVFAIL.
                Err(MethodError::Query(_)) => Ok(None),
                Err(error) => Err(call_error(&error)),
            }
        })
    }

    fn list_datacenters(&self) -> UpstreamFuture<'_, Vec<Datacenter>> {
        Box::pin(async move {
            let context = RequestContext::default();
            match self.api.lookup::<ListDatacenters>(&context).await {
                Ok(names) => Ok(names.iter().filter_map(|name| name.parse().ok()).collect()),
                Err(error) => Err(call_error(&error)),
            }
        })
    }

    fn load_failovers(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(failovers) = &self.failovers {
                failovers.load().await;
            }
        })
    }

    fn start_cache(
        &self,
        datacenter: &Datacenter,
        catalog: RemoteCatalog,
        tasks: &Tasks,
    ) -> Result<Arc<dyn NameCache>, UpstreamError> {
        let RemoteCatalog { writer, reader, on_contact } = catalog;
        match AgentCache::start_remote(&self.api, datacenter, writer, reader, on_contact, tasks) {
            Ok(cache) => Ok(Arc::new(CachedNames(cache))),
            Err(error) => Err(call_error(&error)),
        }
    }
}

/// The cache of one datacenter, as DNS calls it.
#[derive(Debug)]
pub(super) struct CachedNames(pub(super) AgentCache);

impl NameCache for CachedNames {
    fn fetch(&self, key: CatalogKey, mode: FetchMode) -> UpstreamFuture<'_, Presence> {
        let key = CacheKey::from(key);
        Box::pin(async move {
            let presence = match mode {
                FetchMode::Cached => self.0.fetch(key).await,
                FetchMode::Fresh => self.0.fetch_fresh(key).await,
                FetchMode::Watched => self.0.watch(key).await,
            };
            presence.map_err(|error| fetch_error(&error))
        })
    }

    fn count(&self) -> usize {
        self.0.count()
    }

    fn absent(&self) -> &AbsentNames {
        self.0.absent()
    }
}

/// Serves `?cached` reads from the caches that DNS uses.
#[derive(Debug)]
pub(super) struct CachedReads {
    /// The cache of the local datacenter. A server has none.
    pub(super) local: Option<AgentCache>,
    pub(super) datacenters: Datacenters,
}

impl ReadCache for CachedReads {
    fn read(&self, request: CacheRequest) -> BoxFuture<'_, CacheResult> {
        Box::pin(async move {
            let found = match &request.remote {
                Some(datacenter) => remote_cache(&self.datacenters, datacenter).await,
                None => self.local.clone(),
            };
            match found {
                Some(cache) => cache.read(request).await,
                // Without a cache, the API forwards the read as usual.
                None => Ok(None),
            }
        })
    }

    fn read_health(&self, request: HealthRequest) -> BoxFuture<'_, HealthRead> {
        Box::pin(async move {
            match &self.local {
                Some(cache) => cache.read_health(&request).await,
                None => HealthRead::Declined,
            }
        })
    }
}

/// Finds or starts the cache of a remote datacenter.
async fn remote_cache(datacenters: &Datacenters, datacenter: &Datacenter) -> Option<AgentCache> {
    let cache = datacenters.cache(datacenter).await?;
    // The downcast succeeds, because `ApiCluster::start_cache` has created each of these caches.
    let any: &dyn Any = &*cache;
    any.downcast_ref::<CachedNames>().map(|names| names.0.clone())
}

fn fetch_error(error: &CacheError) -> UpstreamError {
    match error {
        CacheError::Busy => UpstreamError::Busy,
        CacheError::Stopping => UpstreamError::Stopping,
        CacheError::InvalidResponse(_) => UpstreamError::InvalidResponse,
        CacheError::Read(cause) => call_error(cause),
    }
}

fn call_error(error: &MethodError) -> UpstreamError {
    match error {
        MethodError::NoPathToDatacenter => UpstreamError::NoPathToDatacenter,
        _ => UpstreamError::CallFailed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_can_tell_why_a_fetch_failed() {
        let cases = [
            (CacheError::Busy, UpstreamError::Busy),
            (CacheError::Stopping, UpstreamError::Stopping),
            (CacheError::InvalidResponse(String::new()), UpstreamError::InvalidResponse),
            (CacheError::Read(MethodError::NoServers), UpstreamError::CallFailed),
            (CacheError::Read(MethodError::NoPathToDatacenter), UpstreamError::NoPathToDatacenter),
        ];
        for (error, expected) in cases {
            assert_eq!(fetch_error(&error), expected, "{error}");
        }
    }
}
