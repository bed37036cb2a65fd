//! The responses of read methods, as a caller decodes them. Used only in tests.

use super::{
    CheckServiceNode, HealthCheck, Map, Node, NodeInfo, NodeServiceList, NodeServices, QueryMeta,
    ServiceNode, Text, record,
};

// In `record!`, each field starts with its name on the wire. `flatten` embeds the fields of another
// record, as a Go struct does.
record! {
    /// A response with a list of nodes.
    NodesReply<'a> {
        "Nodes" nodes: Option<Vec<Node<'a>>>,
        flatten { meta: QueryMeta<'a> }
    }
}

record! {
    /// Names of services, with their tags.
    ServicesReply<'a> {
        "Services" services: Option<Map<'a, Vec<Text<'a>>>>,
        flatten { meta: QueryMeta<'a> }
    }
}

record! {
    /// Instances of a service.
    ServiceNodesReply<'a> {
        "ServiceNodes" service_nodes: Option<Vec<ServiceNode<'a>>>,
        flatten { meta: QueryMeta<'a> }
    }
}

record! {
    /// A node and its services by ID.
    NodeServicesReply<'a> {
        "NodeServices" node_services: Option<NodeServices<'a>>,
        flatten { meta: QueryMeta<'a> }
    }
}

record! {
    /// A node and a list of its services.
    NodeServiceListReply<'a> {
        "NodeServices" node_services: NodeServiceList<'a>,
        flatten { meta: QueryMeta<'a> }
    }
}

record! {
    /// A response with a list of health checks.
    HealthChecksReply<'a> {
        "HealthChecks" health_checks: Option<Vec<HealthCheck<'a>>>,
        flatten { meta: QueryMeta<'a> }
    }
}

record! {
    /// Instances with their nodes and checks.
    CheckServiceNodesReply<'a> {
        "Nodes" nodes: Option<Vec<CheckServiceNode<'a>>>,
        flatten { meta: QueryMeta<'a> }
    }
}

record! {
    /// Nodes with their services and checks.
    NodeDumpReply<'a> {
        "Dump" dump: Option<Vec<NodeInfo<'a>>>,
        flatten { meta: QueryMeta<'a> }
    }
}
