//! The requests that execute a prepared query, and its result.

use herald_types::Datacenter;

use crate::wire::stored::query::{PreparedQuery, QueryDns};
use crate::wire::{CheckServiceNode, QueryOptions, QuerySource, Text, record};

// In `record!`, each field starts with its name on the wire. `[rpc_omit_zero]` leaves a field out
// of the msgpack (agent RPC) encoding if it is zero or empty, and `flatten` embeds the fields of
// another record, as a Go struct does.
record! {
    /// A request to execute or explain a query.
    ExecuteRequest<'a> {
        "QueryIDOrName" name: Text<'a>,
        "Limit" limit: i64,
        "Connect" connect: bool,
        // The client's address, and the node from which distances are measured.
        "Source" source: QuerySource<'a>,
        // The agent that received the client's request.
        "Agent" agent: QuerySource<'a>,
        flatten { options: QueryOptions<'a> }
    }

    /// The instances that a query selected, in order.
    QueryResult<'a> {
        "Service" service: Text<'a>,
        // Not an `Option`, unlike other lists: no rows must be encoded as an empty list. For nil,
        // Consul agents would return `null` to their HTTP clients.
        "Nodes" nodes: Vec<CheckServiceNode<'a>>,
        "DNS" dns: QueryDns<'a>,
        "Datacenter" datacenter: Text<'a>,
        "PeerName" peer: Text<'a> [rpc_omit_zero],
        "Failovers" failovers: u64,
    }

    /// A request from another datacenter to execute its query here, because that datacenter has no
    /// eligible instance.
    ExecuteRemoteRequest<'a> {
        "Query" query: PreparedQuery<'a>,
        "Limit" limit: i64,
        "Connect" connect: bool,
        // The node from which distances are measured. Only herald servers use it.
        "Source" source: QuerySource<'a> [rpc_omit_zero],
        flatten { options: QueryOptions<'a> }
    }
}

impl<'a> ExecuteRemoteRequest<'a> {
    pub(super) fn new(query: PreparedQuery<'a>, request: &ExecuteRequest<'a>) -> Self {
        Self {
            query,
            limit: request.limit,
            connect: request.connect,
            source: request.source.clone(),
            options: QueryOptions::default(),
        }
    }
}

impl<'a> QueryResult<'a> {
    /// Creates a result without instances.
    pub(super) fn empty(query: &PreparedQuery<'a>, datacenter: &'a Datacenter) -> Self {
        Self {
            service: query.service.service.clone(),
            dns: query.dns.clone(),
            datacenter: datacenter.as_str().into(),
            ..Self::default()
        }
    }
}
