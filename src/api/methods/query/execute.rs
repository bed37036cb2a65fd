//! Runs a prepared query: the one selection of its instances, for HTTP, the agent RPC and DNS.
//!
//! This is no `Read`: it never waits for a change, and the query's own token may replace the caller's.

use std::sync::Arc;
use std::time::Duration;

use rand::seq::SliceRandom as _;

use super::definition::{PreparedQuery, QueryDns, ServiceQuery};
use super::template::{self, Patterns};
use crate::api::call::Role;
use crate::api::error::QueryMiss;
use crate::api::rpc::{self, Methods};
use crate::api::selection::{HealthFilter, Selection, instances_of};
use crate::api::turns::{ROW_OCTETS, Turns};
use crate::api::wire::{
    CheckServiceNode, QueryMeta, QueryOptions, QuerySource, Text, decode, decode_answer, encode,
    record, with_header,
};
use crate::api::{Api, Grants, MethodError, ReadMeta, Resource};
use crate::rpc::{Call, CallResult};
use crate::store::State;
use crate::store::catalog::index::InstanceView;
use crate::store::catalog::state::AddressOwner;
use crate::store::catalog::{Instance, NodeEntry};
use crate::store::query::QueryRow;
use crate::types::{Datacenter, NodeName, RequestContext, ServiceName, Status};

/// Name of the method on the agent RPC.
pub(in crate::api) const EXECUTE: &str = "PreparedQuery.Execute";

record! {
    /// Runs or explains a query.
    ExecuteRequest<'a> {
        "QueryIDOrName" name: Text<'a>,
        "Limit" limit: i64,
        "Connect" connect: bool,
        // The client's address, and the node that it wants to be near.
        "Source" source: QuerySource<'a>,
        // The agent that the client asked.
        "Agent" agent: QuerySource<'a>,
        flatten { options: QueryOptions<'a> }
    }
}

record! {
    /// The instances that a query selects, in its order.
    QueryResult<'a> {
        "Service" service: Text<'a>,
        // Never nil: agents of Consul would show `null`.
        "Nodes" nodes: Vec<CheckServiceNode<'a>>,
        "DNS" dns: QueryDns<'a>,
        "Datacenter" datacenter: Text<'a>,
        "PeerName" peer: Text<'a> [later],
        "Failovers" failovers: u64,
    }
}

/// The result of a query, as DNS needs it.
#[derive(Clone, Debug)]
pub(crate) struct QueryInstances {
    /// The service; `None` if the query names one that cannot exist.
    pub(crate) service: Option<ServiceName>,
    /// The query's own TTL.
    pub(crate) ttl: Option<Duration>,
    /// The instances in the query's order, without those that no record can carry.
    pub(crate) views: Vec<Arc<InstanceView>>,
}

impl From<QueryResult<'_>> for QueryInstances {
    fn from(result: QueryResult<'_>) -> Self {
        let view = |row: CheckServiceNode<'_>| {
            let mut checks = row.checks.iter().flatten();
            let warns = checks.any(|check| check.status != Status::Passing.as_str());
            let (node, service) = (
                row.node?.into_model().ok()?,
                row.service?.into_model().ok()?,
            );
            InstanceView::selected(&node, &service, warns).ok()
        };
        Self {
            service: result.service.parse().ok(),
            ttl: result.dns.ttl().unwrap_or_default(),
            views: result.nodes.into_iter().filter_map(view).collect(),
        }
    }
}

impl Api {
    /// Runs a query, and hands its result to `encoder`. A large one waits for one of the `turns`.
    pub(crate) async fn execute<T: Send + 'static>(
        &self,
        context: &RequestContext,
        request: &ExecuteRequest<'_>,
        turns: &Turns,
        encoder: impl FnOnce(QueryResult<'_>, ReadMeta) -> T + Send + 'static,
    ) -> Result<T, MethodError> {
        let context = &RequestContext {
            index: None,
            ..context.clone()
        };
        let server = match self.route(context)? {
            Role::Server(server) => server,
            Role::Client(remote) => {
                let octets = remote.read(context, EXECUTE, &encode(request)).await?;
                let rows = octets.len() / ROW_OCTETS;
                let work = move || {
                    let meta = decode::<QueryMeta<'_>>(&octets)?.into();
                    Ok(encoder(decode_answer(&octets)?, meta))
                };
                return turns.run_for(rows, work).await?;
            }
        };
        let (state, meta) = server.long_poll(context, &[]).await?;
        let query = resolve(&state, &request.name, &server.unreplicated::<Patterns>());
        // Rights come first: an unknown token must not learn which queries exist.
        let mut reader = context.clone();
        if let Some(query) = query.as_ref().ok().filter(|query| !query.token.is_empty()) {
            reader.token = Some((&*query.token).into());
        }
        let grants = self.authorize(&reader, &[])?;
        let query = query?;
        let service = query.service.service.parse().ok();
        let entry = service.and_then(|name| state.catalog.service(&name));
        let rows = entry.map_or(0, |entry| entry.len());
        let execution = Execution {
            near: near(&state, &query.service, request),
            limit: request.limit.try_into().ok().filter(|limit| *limit > 0),
            in_mesh: request.connect,
            datacenter: self.datacenter().clone(),
            grants,
        };
        // The work may go to another thread, so it takes the definition as octets.
        let definition = encode(&query);
        let work = move || {
            Ok(encoder(
                execution.result(&state, decode(&definition)?),
                meta,
            ))
        };
        turns.run_for(rows, work).await?
    }
}

/// Serves `PreparedQuery.Execute`.
pub(in crate::api) async fn serve_execute(methods: &Methods, call: Call<'_>) -> CallResult {
    let (request, context) = (rpc::decode(call)?, methods.context(call)?);
    let answer = methods
        .api
        .execute(&context, &request, &methods.turns, |result, meta| {
            with_header(&encode(&result), &QueryMeta::from(meta))
        });
    Ok(answer.await?.map_err(MethodError::from)?)
}

/// Finds a query by its id, else by its name.
pub(super) fn find<'a>(state: &'a State, name: &str) -> Result<&'a QueryRow, QueryMiss> {
    match state.queries.find(name) {
        Some(row) if row.value.0.is_template => Err(QueryMiss::TemplateById),
        // The empty name would find the template that catches all.
        None if name.is_empty() => Err(QueryMiss::NotFound),
        found => found
            .or_else(|| state.queries.named(name))
            .ok_or(QueryMiss::NotFound),
    }
}

/// Gives the definition that a name or id stands for, with its template filled in.
pub(super) fn resolve<'a>(
    state: &'a State,
    name: &str,
    patterns: &Patterns,
) -> Result<PreparedQuery<'a>, MethodError> {
    let mut query = PreparedQuery::of(find(state, name)?);
    if query.is_template() {
        template::fill(&mut query, name, patterns).map_err(MethodError::invalid)?;
    }
    Ok(query)
}

/// The things that one caller adds to a query.
struct Execution {
    near: Option<NodeName>,
    limit: Option<usize>,
    /// Whether proxies of a mesh are asked for, of which there are none.
    in_mesh: bool,
    datacenter: Datacenter,
    grants: Arc<dyn Grants>,
}

impl Execution {
    fn result<'a>(&'a self, state: &'a State, query: PreparedQuery<'a>) -> QueryResult<'a> {
        let instances = self.select(state, &query.service).into_iter();
        let row = |(node, instance)| CheckServiceNode::new(node, instance, &self.datacenter);
        let mut result = QueryResult {
            service: query.service.service.clone(),
            nodes: instances.map(row).collect(),
            dns: query.dns,
            datacenter: self.datacenter.as_str().into(),
            ..QueryResult::default()
        };
        if result.nodes.is_empty() {
            // A datacenter without a path to it is skipped. A peer counts as asked, and has nothing.
            for target in query
                .service
                .failover
                .targets()
                .filter(|it| !it.peer.is_empty())
            {
                result.failovers += 1;
                (result.datacenter, result.peer) = (Text::default(), target.peer);
            }
        }
        result
    }

    /// Selects the instances, and puts them in order.
    fn select<'a>(
        &self,
        state: &'a State,
        query: &ServiceQuery<'_>,
    ) -> Vec<(&'a NodeEntry, &'a Instance)> {
        let is_here = !(self.in_mesh || query.connect) && query.peer.is_empty();
        let name = query
            .service
            .parse::<ServiceName>()
            .ok()
            .filter(|_| is_here);
        let mut selection =
            Selection::default().on_nodes(query.node_meta.as_ref(), &QuerySource::default());
        selection.near.clone_from(&self.near);
        let instances = name.iter().flat_map(|name| instances_of(state, name));
        let mut instances: Vec<_> = instances
            .filter(|(node, instance)| {
                selection.takes_node(&node.node)
                    && takes(query, node, instance)
                    && self
                        .grants
                        .allow(Resource::NODE.read(node.node.name.as_str()))
                    && self
                        .grants
                        .allow(Resource::SERVICE.read(instance.service.name.as_str()))
            })
            .collect();
        if instances.iter().any(|(node, _)| !node.doubted) {
            instances.retain(|(node, _)| !node.doubted);
        }
        // The sorts are stable: instances at the same distance stay shuffled.
        instances.shuffle(&mut rand::rng());
        let mut instances: Vec<_> = selection
            .in_order(state, instances.into_iter(), |(node, _)| node)
            .collect();
        // A node is nearest to itself, also before its place in the network is known.
        instances.sort_by_key(|(node, _)| self.near.as_ref() != Some(&node.node.name));
        instances.truncate(self.limit.unwrap_or(usize::MAX));
        instances
    }
}

/// Whether an instance has the health, the metadata and the tags that a query asks for.
fn takes(query: &ServiceQuery<'_>, node: &NodeEntry, instance: &Instance) -> bool {
    let health = if query.only_passing {
        HealthFilter::Passing
    } else {
        HealthFilter::NotCritical
    };
    let is_ignored = |id: &str| {
        query
            .ignored_checks
            .iter()
            .flatten()
            .any(|it| it.eq_ignore_ascii_case(id))
    };
    let mut checks = node
        .node_checks()
        .chain(&instance.checks)
        .map(|entry| &entry.check);
    let mut pairs = query.service_meta.iter().flat_map(|map| &map.0);
    let service = &instance.service;
    checks.all(|check| health.takes(check.status) || is_ignored(check.id.as_str()))
        && pairs.all(|(key, value)| service.meta.get(key) == Some(value))
        && query
            .tags
            .iter()
            .flatten()
            .all(|tag| match tag.strip_prefix('!') {
                Some(unwanted) => !service.has_tag(unwanted),
                None => service.has_tag(tag),
            })
}

/// Finds the node from which distances count. The request goes before the definition.
fn near(state: &State, query: &ServiceQuery<'_>, request: &ExecuteRequest<'_>) -> Option<NodeName> {
    let asked = &request.source.node;
    match if asked.is_empty() {
        &*query.near
    } else {
        asked
    } {
        "_agent" => request.agent.node.parse().ok(),
        "_ip" => match state.catalog.owner_of(request.source.ip.parse().ok()?)? {
            AddressOwner::Node(node) => Some(node),
            AddressOwner::Service(_) => None,
        },
        node => node.parse().ok(),
    }
}
