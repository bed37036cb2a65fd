//! Executes a prepared query. HTTP, the agent RPC and DNS all select its instances here.
//!
//! Execution does not implement the `Read` trait, because it never blocks and because the query's
//! own token may replace the caller's.

use std::sync::Arc;

use bytes::Bytes;
use rand::seq::SliceRandom as _;

use herald_rpc::{Call, CallResult};
use herald_store::catalog::index::InstanceView;
use herald_store::catalog::{Instance, NodeEntry};
use herald_store::{QueryInstances, State};
use herald_types::{Datacenter, NodeName, RequestContext, RoutingHints, ServiceName, Status};

use super::failover;
use super::lookup::{find, read_permission, resolve};
use super::messages::{ExecuteRemoteRequest, ExecuteRequest, QueryResult};
use crate::call::Route;
use crate::encode_limiter::{EncodeLimiter, TYPICAL_ROW_BYTES};
use crate::error::QueryLookupError;
use crate::methods::redact::{can_read_instance, can_read_node};
use crate::rpc::{self, RpcService};
use crate::selection::{HealthFilter, Selection, instances_of};
use crate::wire::stored::query::template::PatternCache;
use crate::wire::stored::query::{PreparedQuery, ServiceQuery};
use crate::wire::{
    CheckServiceNode, QueryMeta, QuerySource, decode, decode_response, encode, with_header,
};
use crate::{Api, MethodError, ReadMeta, Resource, Viewer};

/// The agent RPC method name.
pub(crate) const EXECUTE: &str = crate::forward::EXECUTE_QUERY;

impl QueryResult<'_> {
    /// Converts the result for DNS, optionally translating addresses to their WAN form.
    pub fn into_instances(self, translate_addresses: bool) -> QueryInstances {
        let mut hints = RoutingHints::default();
        let mut views = Vec::with_capacity(self.nodes.len());
        for row in self.nodes {
            // A critical check can appear here only if the query ignores it, so anything but
            // passing counts as a warning.
            let has_warning =
                row.checks.iter().flatten().any(|check| check.status != Status::Passing.as_str());
            let Some(mut node) = row.node.and_then(|node| node.into_model().ok()) else {
                continue;
            };
            let Some(mut service) = row.service.and_then(|service| service.into_model().ok())
            else {
                continue;
            };
            if translate_addresses {
                node.translate_to_wan();
                service.translate_to_wan();
            }
            hints = hints.merge(RoutingHints::from_meta(&service.meta));
            if let Ok(view) = InstanceView::for_prepared_query(&node, &service, has_warning) {
                views.push(view);
            }
        }

        QueryInstances {
            service: self.service.parse().ok(),
            datacenter: self.datacenter.parse().ok(),
            ttl: self.dns.ttl().unwrap_or_default(),
            views,
            stated_ttl: hints.ttl,
        }
    }
}

impl Api {
    /// Executes a query and passes its result to `encoder`. Encoding a large result first waits for
    /// a permit from `limiter`.
    ///
    /// # Errors
    /// The query cannot be resolved, access is denied, the limiter refuses the work, or a read from
    /// a server fails.
    pub async fn execute_query<T: Send + 'static>(
        &self,
        context: &RequestContext,
        request: &ExecuteRequest<'_>,
        limiter: &EncodeLimiter,
        encoder: impl FnOnce(QueryResult<'_>, ReadMeta) -> T + Send + 'static,
    ) -> Result<T, MethodError> {
        // An execution is never a blocking query, so ignore the caller's `?index`.
        let context = &RequestContext { index: None, ..context.clone() };
        // Forward the execution unless this agent is a server of the requested datacenter. Do so
        // even if there is no route to the datacenter, because a cached result may still be
        // available.
        let Ok(Route::Local(server)) = self.route(context) else {
            let (response, meta) =
                Box::pin(self.forward_execute(context, &encode(request))).await?;
            return encode_forwarded(response, meta, limiter, encoder).await;
        };

        // The empty slice means that the read depends on no part of the state, so this call only
        // ensures the requested consistency.
        let (state, meta) = server.blocking_query(context, &[]).await?;
        let patterns = server.unreplicated_state::<PatternCache>();
        let query = resolve(&state, &request.name, &patterns);
        // Authorize first: an unknown token must not learn which queries exist.
        let permissions = self.query_permissions(context, query.as_ref().ok()).await?;
        let query = query?;

        let can_fail_over = query.service.failover.has_targets();
        // The query is hidden from a token that may read neither the query nor its service. Such a
        // caller gets "not found" instead of an empty result, which would confirm the query's name
        // and reveal the name of its service.
        let is_hidden = if permissions.may_observe(Resource::Service, &query.service.service) {
            false
        } else {
            let needed = read_permission(find(&state, &request.name)?);
            needed.is_some_and(|needed| !permissions.would_allow(needed))
        };

        let execution = Execution::new(&state, &query, request, self.datacenter(), permissions);
        let work = move |result: QueryResult<'_>| {
            if (can_fail_over || is_hidden) && result.nodes.is_empty() {
                // This is no failure: `Err` hands back the unused encoder, so that it can encode
                // the result of the failover.
                return Err(encoder);
            }
            Ok(encoder(result, meta))
        };
        let encoder = match execution.run(limiter, work).await? {
            Ok(output) => return Ok(output),
            Err(unused_encoder) => unused_encoder,
        };
        if !can_fail_over {
            // The result is empty and the query is hidden.
            return Err(QueryLookupError::NotFound.into());
        }

        let remote_request = ExecuteRemoteRequest::new(query, request);
        let bytes = Box::pin(failover::fail_over(server, context, &remote_request, meta)).await?;
        // The token may be allowed to see instances in another datacenter, so a hidden query is
        // "not found" only if the failover finds none either.
        if is_hidden && decode_response::<QueryResult<'_>>(&bytes)?.nodes.is_empty() {
            return Err(QueryLookupError::NotFound.into());
        }
        let remote_meta = decode::<QueryMeta<'_>>(&bytes)?.into();
        encode_forwarded(bytes.into(), remote_meta, limiter, encoder).await
    }

    /// Returns a cached result if the caller's cache policy accepts it, and otherwise forwards the
    /// execution to a server.
    async fn forward_execute(
        &self,
        context: &RequestContext,
        request: &[u8],
    ) -> Result<(Bytes, ReadMeta), MethodError> {
        self.authorize_cached(context).await?;
        let policy = context.cache.unwrap_or_default();
        // An execution cannot be a blocking query, so the cache refreshes its result by polling.
        let is_polled = true;
        let cached = self.read_through_cache(context, EXECUTE, request, is_polled).await?;
        let age = cached.as_ref().and_then(|(_, meta)| meta.cache_age);
        let is_expired =
            policy.max_age.is_some_and(|max_age| age.is_some_and(|age| age >= max_age));
        let expired_result = match cached {
            Some(result) if !is_expired => return Ok(result),
            other => other,
        };

        let output = match self.route(context) {
            Ok(Route::Forward(remote)) => remote.read(context, EXECUTE, request).await,
            Ok(Route::Local(_)) => unreachable!("a server runs its own datacenter's queries"),
            Err(error) => Err(error),
        };
        match output {
            Ok(response) => {
                let meta = decode::<QueryMeta<'_>>(&response)?.into();
                Ok((response.into(), meta))
            }
            // Fall back to the expired result if the caller's `stale-if-error` allows it.
            Err(error) if age.is_some_and(|age| age < policy.stale_if_error) => {
                expired_result.ok_or(error)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the permissions of the query's own token if it has one, or else those of the caller.
    async fn query_permissions(
        &self,
        context: &RequestContext,
        query: Option<&PreparedQuery<'_>>,
    ) -> Result<Viewer, MethodError> {
        let mut query_context = context.clone();
        if let Some(query) = query
            && !query.token.is_empty()
        {
            query_context.token = Some((&*query.token).into());
        }
        Ok(Viewer::new(self.authorize(&query_context, &[]).await?))
    }
}

/// Decodes a result received from another server and passes it to `encoder`.
async fn encode_forwarded<T: Send + 'static>(
    bytes: Bytes,
    meta: ReadMeta,
    limiter: &EncodeLimiter,
    encoder: impl FnOnce(QueryResult<'_>, ReadMeta) -> T + Send + 'static,
) -> Result<T, MethodError> {
    let rows = bytes.len() / TYPICAL_ROW_BYTES;
    // The response counts towards the limiter's backlog until it has been encoded.
    let _reservation = limiter.reserve(bytes.len())?;
    let work = move || Ok(encoder(decode_response(&bytes)?, meta));
    limiter.run_sized(rows, work).await?
}

fn encode_result(result: &QueryResult<'_>, meta: ReadMeta) -> Result<Vec<u8>, MethodError> {
    Ok(with_header(&encode(result), &QueryMeta::from(meta))?)
}

/// Serves `PreparedQuery.Execute`.
pub(crate) async fn serve_execute(service: &RpcService, call: Call<'_>) -> CallResult {
    let request = rpc::decode(call)?;
    let context = service.context(call)?;
    let encoder = |result: QueryResult<'_>, meta| encode_result(&result, meta);
    let response = service.api.execute_query(&context, &request, &service.limiter, encoder).await?;
    Ok(response?.into())
}

/// Serves `PreparedQuery.ExecuteRemote`: executes a query sent by another datacenter, without
/// failover.
pub(crate) async fn serve_execute_remote(service: &RpcService, call: Call<'_>) -> CallResult {
    let request: ExecuteRemoteRequest<'_> = rpc::decode(call)?;
    let mut context = service.context(call)?;
    let api = &service.api;
    // Never forward again: the originating datacenter controls the failover.
    api.require_local(&context)?;
    let permissions = api.query_permissions(&context, Some(&request.query)).await?;
    request.query.validate_size().map_err(MethodError::invalid)?;

    // An execution is never a blocking query, so the call below only ensures the consistency.
    context.index = None;
    let read = api.server()?.blocking_query(&context, &[]).await;
    let (state, meta) = read.map_err(MethodError::from)?;
    let local_request = ExecuteRequest {
        limit: request.limit,
        connect: request.connect,
        source: request.source,
        ..ExecuteRequest::default()
    };
    let execution =
        Execution::new(&state, &request.query, &local_request, api.datacenter(), permissions);
    let encoder = move |result: QueryResult<'_>| encode_result(&result, meta);
    let response = execution.run(&service.limiter, encoder).await?;
    Ok(response?.into())
}

/// One execution of a query in the local datacenter.
struct Execution {
    state: Arc<State>,
    /// The encoded definition, owned because the work may move to another thread.
    definition: Vec<u8>,
    /// Number of instances of the service.
    rows: usize,
    /// The node from which distances are measured, if the instances are sorted by distance.
    near: Option<NodeName>,
    limit: Option<usize>,
    /// Whether mesh proxies are requested, which herald does not have.
    is_mesh_request: bool,
    datacenter: Datacenter,
    permissions: Viewer,
}

impl Execution {
    fn new(
        state: &Arc<State>,
        query: &PreparedQuery<'_>,
        request: &ExecuteRequest<'_>,
        datacenter: &Datacenter,
        permissions: Viewer,
    ) -> Self {
        let service = query.service.service.parse().ok();
        let entry = service.and_then(|name| state.catalog.service(&name));
        Self {
            state: Arc::clone(state),
            definition: encode(query),
            rows: entry.map_or(0, |entry| entry.len()),
            near: near_node(state, &query.service, request, &permissions),
            // Zero or a negative limit means unlimited.
            limit: request.limit.try_into().ok().filter(|limit| *limit > 0),
            is_mesh_request: request.connect,
            datacenter: datacenter.clone(),
            permissions,
        }
    }

    /// Selects the instances and passes the result to `work`. For a large result, first waits for a
    /// permit from `limiter`.
    async fn run<T: Send + 'static>(
        self,
        limiter: &EncodeLimiter,
        work: impl FnOnce(QueryResult<'_>) -> T + Send + 'static,
    ) -> Result<T, MethodError> {
        let rows = self.rows;
        let select_and_work = move || {
            let query: PreparedQuery<'_> = decode(&self.definition)?;
            let nodes = self
                .select(&self.state, &query.service)
                .into_iter()
                .map(|(node, instance)| CheckServiceNode::new(node, instance, &self.datacenter))
                .collect();
            Ok(work(QueryResult { nodes, ..QueryResult::empty(&query, &self.datacenter) }))
        };
        limiter.run_sized(rows, select_and_work).await?
    }

    /// Selects and orders the instances.
    fn select<'a>(
        &self,
        state: &'a State,
        query: &ServiceQuery<'_>,
    ) -> Vec<(&'a NodeEntry, &'a Instance)> {
        // herald has neither a service mesh nor cluster peering, so a query for either matches
        // nothing.
        if self.is_mesh_request || query.connect || !query.peer.is_empty() {
            return Vec::new();
        }

        let mut selection = Selection::default()
            .with_node_options(query.node_meta.as_ref(), &QuerySource::default());
        selection.near.clone_from(&self.near);
        let permissions = &self.permissions;
        let name = query.service.parse::<ServiceName>().ok();
        let mut instances: Vec<_> = name
            .iter()
            .flat_map(|name| instances_of(state, name))
            .filter(|(node, instance)| {
                selection.matches_node(&node.node)
                    && matches_query(query, node, instance)
                    && can_read_instance(permissions, instance)
            })
            .collect();

        // Instances on nodes that the servers cannot reach are returned only if there are no
        // others.
        if instances.iter().any(|(node, _)| !node.unreachable) {
            instances.retain(|(node, _)| !node.unreachable);
        }

        // The sorts are stable, so instances at the same distance stay shuffled.
        instances.shuffle(&mut rand::rng());
        let sorted =
            selection.sort_by_distance(state, permissions, instances.into_iter(), |(node, _)| node);
        let mut instances: Vec<_> = sorted.collect();
        // Move the instances on the `near` node to the front (`false` sorts first). A node is
        // nearest to itself, even before it has a coordinate.
        instances.sort_by_key(|(node, _)| self.near.as_ref() != Some(&node.node.name));
        // Truncate last, so that the nearest instances remain.
        instances.truncate(self.limit.unwrap_or(usize::MAX));
        instances
    }
}

/// Returns whether an instance has the health, metadata and tags that a query requires.
fn matches_query(query: &ServiceQuery<'_>, node: &NodeEntry, instance: &Instance) -> bool {
    let health = if query.only_passing { HealthFilter::Passing } else { HealthFilter::NotCritical };
    let is_ignored = |id: &str| {
        query.ignored_checks.iter().flatten().any(|ignored| ignored.eq_ignore_ascii_case(id))
    };
    let is_healthy = node
        .node_checks()
        .chain(&instance.checks)
        .all(|entry| health.accepts(entry.check.status) || is_ignored(entry.check.id.as_str()));
    if !is_healthy {
        return false;
    }

    let service = &instance.service;
    let mut required_meta = query.service_meta.iter().flat_map(|map| &map.0);
    if !required_meta.all(|(key, value)| service.meta.get(key) == Some(value)) {
        return false;
    }

    // A tag that starts with `!` must be absent.
    query.tags.iter().flatten().all(|tag| match tag.strip_prefix('!') {
        Some(unwanted) => !service.has_tag(unwanted),
        None => service.has_tag(tag),
    })
}

/// Returns the node from which distances are measured. The request overrides the definition.
fn near_node(
    state: &State,
    query: &ServiceQuery<'_>,
    request: &ExecuteRequest<'_>,
    permissions: &Viewer,
) -> Option<NodeName> {
    let near = match &*request.source.node {
        "" => &*query.near,
        requested => requested,
    };
    match near {
        // `_agent` is the agent that received the request; `_ip` is the node that has the client's
        // address.
        "_agent" => request.agent.node.parse().ok(),
        "_ip" => {
            let client_ip = request.source.ip.parse().ok()?;
            let mut nodes = state.catalog.nodes_at(client_ip);
            nodes.find(|name| can_read_node(permissions, name.as_str())).cloned()
        }
        node => node.parse().ok(),
    }
}
