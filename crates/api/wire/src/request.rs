//! The requests of the catalog and health RPC methods.

use super::{HealthCheck, Map, NodeService, QueryOptions, QuerySource, Text, record};

// In `record!`, each field starts with its name on the wire. `[rpc_omit_zero]` leaves a field out
// of the msgpack (agent RPC) encoding if it is zero or empty, and `flatten` embeds the fields of
// another record, as a Go struct does.
record! {
    /// A read that names only the datacenter.
    DatacenterRequest<'a> {
        "Datacenter" datacenter: Text<'a>,
        "NodeMetaFilters" node_meta: Option<Map<'a, Text<'a>>>,
        "Source" source: QuerySource<'a>,
        flatten { options: QueryOptions<'a> }
    }

    /// A read of one service.
    ServiceRequest<'a> {
        "Connect" connect: bool,
        "Datacenter" datacenter: Text<'a>,
        "Ingress" ingress: bool,
        "NodeMetaFilters" node_meta: Option<Map<'a, Text<'a>>>,
        "ServiceAddress" service_address: Text<'a>,
        "ServiceName" service_name: Text<'a>,
        "ServiceTag" service_tag: Text<'a>,
        "ServiceTags" service_tags: Option<Vec<Text<'a>>>,
        "Source" source: QuerySource<'a>,
        "TagFilter" tag_filter: bool,
        // Set by herald agents to also get the instances on nodes that the servers cannot reach,
        // which are usually hidden from other callers.
        "Doubted" include_unreachable: bool [rpc_omit_zero],
        "HealthFilterType" health_filter: i64 [rpc_omit_zero],
        flatten { options: QueryOptions<'a> }
    }

    /// A read of one node.
    NodeRequest<'a> {
        "Datacenter" datacenter: Text<'a>,
        "Node" node: Text<'a>,
        flatten { options: QueryOptions<'a> }
    }

    /// A read of checks by their status.
    StateRequest<'a> {
        "Datacenter" datacenter: Text<'a>,
        "NodeMetaFilters" node_meta: Option<Map<'a, Text<'a>>>,
        "Source" source: QuerySource<'a>,
        "State" state: Text<'a>,
        flatten { options: QueryOptions<'a> }
    }

    /// Adds or replaces entries of one node.
    RegisterRequest<'a> {
        "Address" address: Text<'a>,
        "Check" check: Option<HealthCheck<'a>>,
        "Checks" checks: Option<Vec<HealthCheck<'a>>>,
        "CreateIndex" create_index: u64,
        "Datacenter" datacenter: Text<'a>,
        "ID" id: Text<'a>,
        "Locality" locality: Option<super::Locality<'a>> [rpc_omit_zero],
        "ModifyIndex" modify_index: u64,
        "Node" node: Text<'a>,
        "NodeMeta" node_meta: Option<Map<'a, Text<'a>>>,
        "Service" service: Option<NodeService<'a>>,
        "SkipNodeUpdate" skip_node_update: bool,
        "TaggedAddresses" tagged_addresses: Option<Map<'a, Text<'a>>>,
        "Token" token: Text<'a>,
    }

    /// A deregistration from a herald agent, which includes its node ID.
    AgentDeregisterRequest<'a> {
        "NodeID" node_id: Text<'a> [rpc_omit_zero],
        flatten { request: DeregisterRequest<'a> }
    }

    /// Removes a node, a service or a check.
    DeregisterRequest<'a> {
        "CheckID" check_id: Text<'a>,
        "Datacenter" datacenter: Text<'a>,
        "Node" node: Text<'a>,
        "ServiceID" service_id: Text<'a>,
        "Token" token: Text<'a>,
    }
}
