//! The requests that run a prepared query, and its result.

use herald_types::Datacenter;

use super::definition::{PreparedQuery, QueryDns};
use crate::wire::{CheckServiceNode, QueryOptions, QuerySource, Text, record};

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

record! {
    /// Runs the query of another datacenter, which has no instance left.
    RemoteRequest<'a> {
        "Query" query: PreparedQuery<'a>,
        "Limit" limit: i64,
        "Connect" connect: bool,
        // Only servers of herald sort by it.
        "Source" source: QuerySource<'a> [later],
        flatten { options: QueryOptions<'a> }
    }
}

impl<'a> RemoteRequest<'a> {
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
    /// Makes the result of a query without instances.
    pub(super) fn empty(query: &PreparedQuery<'a>, datacenter: &'a Datacenter) -> Self {
        Self {
            service: query.service.service.clone(),
            dns: query.dns.clone(),
            datacenter: datacenter.as_str().into(),
            ..Self::default()
        }
    }
}
