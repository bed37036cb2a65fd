//! `Internal.*` methods: user events, keyring operations, and the catalog dumps that UIs use.

use std::collections::BTreeSet;
use std::fmt::Display;

use itertools::Either;

use herald_gossip::keyring::Key;
use herald_gossip::serf::KeyOperation;
use herald_rpc::{Call, CallResult, ServiceError};
use herald_store::catalog::{NodeEntry, WatchKey};
use herald_store::{Scope, State};
use herald_types::{Datacenter, NodeName, RequestContext, ServiceName};

use super::redact::read_whole_catalog;
use super::select::{all_catalog_keys, all_instances, node_row_permissions, node_scopes_if_hidden};
use crate::filter::{HealthRow, NodeRow, RowKind};
use crate::method::{Read, Write};
use crate::rpc::{RpcService, decode, token};
use crate::selection::{HealthFilter, Selection, instances_of};
use crate::server::Server;
use crate::wire::{
    self, CheckServiceNode, DatacenterRequest, Encoded, EventFireRequest, KeyringReply,
    KeyringRequest, NodeRequest, QueryMeta, ServiceDumpRequest, encode,
};
use crate::{
    KeyQueryOptions, MethodError, Permission, Permissions, PoolKeys, Resource, Viewer, event,
};

/// The error for a keyring operation from a caller without a verified certificate.
const UNVERIFIED_CALLER_MESSAGE: &str = "keyring operations over RPC are allowed only for callers with a verified \
    certificate (verify_incoming with ca_file, cert_file and key_file): use the keyring command or \
    /v1/operator/keyring on a server";
/// Maximum number of characters of an operation name quoted in an error.
const MAX_OPERATION_CHARS: usize = 64;

/// Broadcasts a user event, as encoded by the originating agent, to all agents of the datacenter.
/// Fails without sending anything if the event has no name or is too large.
#[derive(Debug)]
pub struct EventFire {
    /// The event's name.
    pub name: String,
    /// The encoded event.
    pub payload: Vec<u8>,
}

impl Write for EventFire {
    const METHOD: &'static str = "Internal.EventFire";
    type Request<'a> = EventFireRequest<'a>;
    type Reply = Encoded;

    fn new(request: EventFireRequest<'_>) -> Result<Self, MethodError> {
        Ok(Self { name: request.name.into(), payload: request.payload.into() })
    }

    fn encode_request(&self) -> Vec<u8> {
        let mut request = EventFireRequest {
            name: self.name.as_str().into(),
            payload: &self.payload,
            ..EventFireRequest::default()
        };
        // Without this, a Consul server would wait for a leader.
        request.options.allow_stale = true;
        encode(&request)
    }

    fn required_permissions<'a>(&'a self, _: &'a State) -> Vec<Permission<'a>> {
        vec![Resource::Event.write(&self.name)]
    }

    async fn run(self, server: &Server, _: &RequestContext) -> Result<Encoded, MethodError> {
        let membership = server.membership.as_ref().ok_or(MethodError::NoServers)?;
        let fired = event::fire(&membership.lan, &self.name, &self.payload).await;
        fired.map_err(MethodError::invalid)?;
        // Consul agents expect query metadata in the reply, although no state was read.
        Ok(Encoded(encode(&QueryMeta { known_leader: true, ..QueryMeta::default() })))
    }
}

/// Lists one node with its services and checks. A filter applies to the node.
#[derive(Debug)]
pub struct NodeInfo {
    /// `None` if the requested name is invalid, so that no node matches.
    name: Option<NodeName>,
    selection: Selection,
}

impl Read for NodeInfo {
    const METHOD: &'static str = "Internal.NodeInfo";
    const FIELD: &'static str = "Dump";
    type Request<'a> = NodeRequest<'a>;
    type Row<'a> = wire::NodeInfo<'a>;

    fn new(request: &NodeRequest<'_>) -> Result<Self, MethodError> {
        Ok(Self {
            name: request.node.parse().ok(),
            selection: Selection::new(&request.options, RowKind::Node)?,
        })
    }

    fn row_permissions(&self) -> Vec<Permission<'_>> {
        node_row_permissions(self.name.as_ref())
    }

    fn scopes_if_hidden(&self, permissions: &Permissions) -> Option<Vec<Scope>> {
        node_scopes_if_hidden(self.name.as_ref()?.as_str(), permissions)
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        match self.name.clone() {
            Some(name) => vec![WatchKey::NodeServices(name.clone()), WatchKey::NodeChecks(name)],
            // No node can match, but the response still needs a Raft index.
            None => vec![WatchKey::Nodes],
        }
    }

    fn estimated_rows(&self, _: &State) -> usize {
        1
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        datacenter: &'a Datacenter,
        _: &'a Viewer,
    ) -> impl Iterator<Item = Self::Row<'a>> {
        let node = self.name.iter().filter_map(|name| state.catalog.node(name));
        node.filter_map(|entry| dump(entry, &self.selection, datacenter))
    }
}

/// Lists all nodes with their services and checks. A filter applies to the nodes.
#[derive(Debug)]
pub struct NodeDump(Selection);

impl Read for NodeDump {
    const METHOD: &'static str = "Internal.NodeDump";
    const FIELD: &'static str = "Dump";
    type Request<'a> = DatacenterRequest<'a>;
    type Row<'a> = wire::NodeInfo<'a>;

    fn new(request: &DatacenterRequest<'_>) -> Result<Self, MethodError> {
        Selection::new(&request.options, RowKind::Node).map(Self)
    }

    fn row_permissions(&self) -> Vec<Permission<'_>> {
        read_whole_catalog()
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        all_catalog_keys()
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        datacenter: &'a Datacenter,
        _: &'a Viewer,
    ) -> impl Iterator<Item = Self::Row<'a>> {
        let nodes = state.catalog.nodes();
        nodes.filter_map(|entry| dump(entry, &self.0, datacenter))
    }
}

/// Lists the instances of all services, or of the named ones, with their nodes and checks.
#[derive(Debug)]
pub struct ServiceDump {
    /// `None` means all services. Invalid names are dropped.
    names: Option<BTreeSet<ServiceName>>,
    /// Whether only proxies or gateways are requested, which herald does not have.
    is_mesh_request: bool,
    selection: Selection,
}

impl Read for ServiceDump {
    const METHOD: &'static str = "Internal.ServiceDump";
    const FIELD: &'static str = "Nodes";
    type Request<'a> = ServiceDumpRequest<'a>;
    type Row<'a> = CheckServiceNode<'a>;

    fn new(request: &ServiceDumpRequest<'_>) -> Result<Self, MethodError> {
        let mut selection = Selection::new(&request.options, RowKind::Health)?
            .with_node_options(request.node_meta.as_ref(), &request.source);
        selection.tags = request.service_tags.iter().map(ToString::to_string).collect();
        selection.health = HealthFilter::from_wire(request.health_filter);

        // Test for "no names" before dropping the invalid ones. If every name is invalid, the empty
        // set must match nothing rather than everything.
        let names = if request.service_names.is_empty() {
            None
        } else {
            Some(request.service_names.iter().filter_map(|name| name.parse().ok()).collect())
        };
        Ok(Self { names, is_mesh_request: request.use_kind && !request.kind.is_empty(), selection })
    }

    fn row_permissions(&self) -> Vec<Permission<'_>> {
        read_whole_catalog()
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        all_catalog_keys()
    }

    fn estimated_rows(&self, state: &State) -> usize {
        let catalog = &state.catalog;
        let instance_count = match &self.names {
            Some(names) => {
                let services = names.iter().filter_map(|name| catalog.service(name));
                services.map(|entry| entry.len()).sum()
            }
            None => catalog.instance_count().try_into().unwrap_or(usize::MAX),
        };
        self.selection.estimate_cost(instance_count)
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        datacenter: &'a Datacenter,
        _: &'a Viewer,
    ) -> impl Iterator<Item = Self::Row<'a>> {
        let instances = match &self.names {
            Some(names) => Either::Left(names.iter().flat_map(|name| instances_of(state, name))),
            None => Either::Right(all_instances(state)),
        };
        let rows = instances.filter(|&(node, instance)| {
            let row = HealthRow { node, instance, datacenter };
            !self.is_mesh_request && self.selection.matches_row(&row)
        });
        rows.map(|(node, instance)| CheckServiceNode::new(node, instance, datacenter))
            // Apply the same conditions that a client agent applies to forwarded rows, so that a
            // server and a client agent return the same rows.
            .filter(|row| self.retain_forwarded(row))
    }

    /// Applies the conditions on names, tags, node metadata and health. Consul servers and older
    /// herald servers ignore these and apply only the filter expression.
    fn retain_forwarded(&self, row: &CheckServiceNode<'_>) -> bool {
        let Some(node) = &row.node else {
            return false;
        };
        let Some(service) = &row.service else {
            return false;
        };

        let is_requested = |names: &BTreeSet<_>| {
            let name = service.service.parse::<ServiceName>();
            name.is_ok_and(|name| names.contains(&name))
        };
        let has_tag = |tag: &String| {
            let mut tags = service.tags.iter().flatten();
            tags.any(|candidate| candidate.eq_ignore_ascii_case(tag))
        };
        let has_meta_pair = |(key, value): &(String, String)| {
            let mut pairs = node.meta.iter().flat_map(|meta| &meta.0);
            pairs.any(|candidate| candidate.0 == *key && candidate.1 == *value)
        };

        self.names.as_ref().is_none_or(is_requested)
            && self.selection.tags.iter().all(has_tag)
            && self.selection.node_meta.iter().all(has_meta_pair)
            && self.selection.health.accepts(row.status())
    }
}

/// Returns the row for a node with its services and checks, if the node passes the filter.
fn dump<'a>(
    entry: &'a NodeEntry,
    selection: &Selection,
    datacenter: &Datacenter,
) -> Option<wire::NodeInfo<'a>> {
    let node = &entry.node;
    let is_match = selection.matches_row(&NodeRow { node, datacenter });
    is_match.then(|| wire::NodeInfo::new(entry))
}

/// Serves `Internal.KeyringOperation`: runs `list`, `install`, `use` or `remove` on the members of
/// the LAN and WAN gossip pools.
///
/// Results are ordered with the WAN pool first and remote datacenters last. A request forwarded by
/// another server, or a local-only list, queries only the LAN pool. Failures are reported per pool;
/// the call itself fails only if no member was queried.
///
/// The caller needs a verified certificate, because anyone who holds the keys can read all gossip
/// and join the pool. The `keyring` command on a server is not affected, because it uses the HTTP
/// API rather than this method.
///
/// # Errors
/// Fails if the caller has no verified certificate, the operation is unknown, the key is invalid,
/// the relay factor is too large, or a change is limited to the LAN pool.
pub(super) async fn keyring_operation(service: &RpcService, call: Call<'_>) -> CallResult {
    if !call.verified {
        return Err(invalid_request(UNVERIFIED_CALLER_MESSAGE));
    }
    let request: KeyringRequest<'_> = decode(call)?;
    let operation = parse_operation(&request)?;
    // Changing the keys of only one pool would leave the two keyrings out of step.
    if request.local_only && operation != KeyOperation::List {
        let reason = "argument LocalOnly can only be used for list operations";
        return Err(invalid_request(reason));
    }

    let context = RequestContext::with_token(token(call));
    service.api.authorize_keyring(&context, &operation).await?;
    // For a forwarded request, the server that forwarded it queries the WAN pool and the other
    // datacenters itself.
    let lan_only = request.local_only || request.forwarded;
    let options = KeyQueryOptions::new(request.relay_factor, lan_only).map_err(invalid_request)?;
    let results =
        service.api.query_keyring(&context, &service.membership, &operation, options).await;

    let reply = KeyringReply {
        responses: results.iter().map(PoolKeys::to_response).collect(),
        meta: QueryMeta::default(),
    };
    Ok(encode(&reply).into())
}

/// Parses the requested keyring operation.
fn parse_operation(request: &KeyringRequest<'_>) -> Result<KeyOperation, ServiceError> {
    let parse_key = || match request.key.parse::<Key>() {
        Ok(key) => Ok(key.as_bytes().to_owned()),
        Err(error) => Err(invalid_request(error)),
    };
    match &*request.operation {
        "list" => Ok(KeyOperation::List),
        "install" => Ok(KeyOperation::Install(parse_key()?)),
        "use" => Ok(KeyOperation::Use(parse_key()?)),
        "remove" => Ok(KeyOperation::Remove(parse_key()?)),
        other => {
            // The name comes from the caller, so bound what the error quotes.
            let truncated: String = other.chars().take(MAX_OPERATION_CHARS).collect();
            let reason = format!("unknown keyring operation {truncated:?}");
            Err(invalid_request(reason))
        }
    }
}

fn invalid_request(reason: impl Display) -> ServiceError {
    MethodError::invalid(reason).into()
}

#[cfg(test)]
mod tests;
