//! Tests of request fields that newer Consul releases send, and that do not occur in the calls
//! recorded from Consul for the other tests.

use herald_rpc::ServiceError;

use crate::methods::fixture::{Fixture, from_msgpack};
use crate::wire::{
    CheckServiceNodesReply, DatacenterRequest, HealthCheck, HealthChecksReply, Map, NodeDumpReply,
    NodeRequest, NodeService, NodeServiceListReply, NodesReply, QueryOptions, RegisterRequest,
    ServiceNodesReply, ServiceRequest, ServicesReply, StateRequest,
};

/// Builds the registration of a node with a `web` instance tagged `tag`, a service check and a node
/// check.
fn instance<'a>(
    node: &'a str,
    tag: &'a str,
    service_status: &'a str,
    node_status: &'a str,
) -> RegisterRequest<'a> {
    let check = |id: &'a str, status: &'a str, service: &'a str| HealthCheck {
        node: node.into(),
        id: id.into(),
        name: id.into(),
        status: status.into(),
        service_id: service.into(),
        ..HealthCheck::default()
    };
    RegisterRequest {
        datacenter: "dc1".into(),
        node: node.into(),
        address: "10.0.0.1".into(),
        node_meta: Some(Map(vec![("on".into(), node.into())])),
        service: Some(NodeService {
            service: "web".into(),
            tags: Some(vec![tag.into()]),
            port: 80,
            ..NodeService::default()
        }),
        checks: Some(vec![check("own", service_status, "web"), check("node", node_status, "")]),
        ..RegisterRequest::default()
    }
}

async fn populated_fixture() -> Fixture {
    let fixture = Fixture::new().await;
    // The node, the instance's tag, and the statuses of the service check and the node check.
    for (node, tag, service_status, node_status) in [
        ("a-well", "v1", "passing", "passing"),
        ("b-warns", "v2", "warning", "passing"),
        ("c-fails", "v3", "critical", "passing"),
        ("d-node-fails", "v4", "passing", "critical"),
    ] {
        let request = instance(node, tag, service_status, node_status);
        fixture.call_ok("Catalog.Register", &request).await;
    }
    fixture
}

/// Builds read options with a peer name and a filter.
fn options<'a>(peer: &'a str, filter: &'a str) -> QueryOptions<'a> {
    QueryOptions { peer_name: peer.into(), filter: filter.into(), ..QueryOptions::default() }
}

#[tokio::test]
async fn server_applies_the_health_filter() {
    let fixture = populated_fixture().await;
    let all = ["a-well", "b-warns", "c-fails", "d-node-fails"];
    // Filter 1 excludes critical instances and 2 keeps only passing ones. Any other value selects
    // all.
    for (number, expected) in
        [(0, &all[..]), (1, &["a-well", "b-warns"]), (2, &["a-well"]), (3, &all), (-1, &all)]
    {
        let request = ServiceRequest {
            datacenter: "dc1".into(),
            service_name: "web".into(),
            health_filter: number,
            ..ServiceRequest::default()
        };
        let reply = fixture.call_ok("Health.ServiceNodes", &request).await;
        let rows = from_msgpack::<CheckServiceNodesReply<'_>>(&reply).nodes.unwrap_or_default();
        let nodes: Vec<_> =
            rows.iter().map(|row| row.node.as_ref().unwrap().node.clone()).collect();
        assert_eq!(nodes, expected, "{number}");
    }
}

#[tokio::test]
async fn reads_for_a_peered_cluster_are_empty() {
    let fixture = populated_fixture().await;
    // herald has no cluster peering, so a read that names a peer returns no rows.
    for (peer, has_rows) in [("", true), ("east", false)] {
        let options = || options(peer, "");
        let service = ServiceRequest {
            datacenter: "dc1".into(),
            service_name: "web".into(),
            options: options(),
            ..ServiceRequest::default()
        };
        let node =
            NodeRequest { datacenter: "dc1".into(), node: "a-well".into(), options: options() };
        let datacenter = DatacenterRequest {
            datacenter: "dc1".into(),
            options: options(),
            ..DatacenterRequest::default()
        };
        let state = StateRequest {
            datacenter: "dc1".into(),
            state: "any".into(),
            options: options(),
            ..StateRequest::default()
        };

        let bytes = fixture.call_ok("Health.ServiceNodes", &service).await;
        let reply = from_msgpack::<CheckServiceNodesReply<'_>>(&bytes);
        assert_eq!(reply.nodes.is_some(), has_rows);
        assert!(reply.meta.index > 1, "the index must be the service's");

        let bytes = fixture.call_ok("Catalog.ServiceNodes", &service).await;
        let reply = from_msgpack::<ServiceNodesReply<'_>>(&bytes);
        assert_eq!(reply.service_nodes.is_some(), has_rows);

        let bytes = fixture.call_ok("Health.ServiceChecks", &service).await;
        let reply = from_msgpack::<HealthChecksReply<'_>>(&bytes);
        assert_eq!(reply.health_checks.is_some(), has_rows);

        let bytes = fixture.call_ok("Health.ChecksInState", &state).await;
        let reply = from_msgpack::<HealthChecksReply<'_>>(&bytes);
        assert_eq!(reply.health_checks.is_some(), has_rows);

        let bytes = fixture.call_ok("Health.NodeChecks", &node).await;
        let reply = from_msgpack::<HealthChecksReply<'_>>(&bytes);
        assert_eq!(reply.health_checks.is_some(), has_rows);

        let bytes = fixture.call_ok("Catalog.NodeServiceList", &node).await;
        let reply = from_msgpack::<NodeServiceListReply<'_>>(&bytes);
        assert_eq!(reply.node_services.node.is_some(), has_rows);

        let bytes = fixture.call_ok("Catalog.ListNodes", &datacenter).await;
        let reply = from_msgpack::<NodesReply<'_>>(&bytes);
        assert_eq!(reply.nodes.is_some(), has_rows);

        let bytes = fixture.call_ok("Internal.NodeDump", &datacenter).await;
        let reply = from_msgpack::<NodeDumpReply<'_>>(&bytes);
        assert_eq!(reply.dump.is_some(), has_rows);

        let bytes = fixture.call_ok("Catalog.ListServices", &datacenter).await;
        let services = from_msgpack::<ServicesReply<'_>>(&bytes).services;
        assert_eq!(!services.unwrap().0.is_empty(), has_rows);
    }
}

#[tokio::test]
async fn filter_on_the_service_list_selects_matching_instances_and_their_tags() {
    let fixture = populated_fixture().await;
    let request = |filter| DatacenterRequest {
        datacenter: "dc1".into(),
        options: options("", filter),
        ..DatacenterRequest::default()
    };
    for (filter, expected) in [
        ("ServiceName == web", &["v1", "v2", "v3", "v4"][..]),
        ("`v2` in ServiceTags", &["v2"]),
        ("NodeMeta.on == `a-well` or Node == `b-warns`", &["v1", "v2"]),
        ("ServiceName == db", &[]),
    ] {
        let reply = fixture.call_ok("Catalog.ListServices", &request(filter)).await;
        let services = from_msgpack::<ServicesReply<'_>>(&reply).services.unwrap().0;
        let tags = services.into_iter().flat_map(|(name, tags)| {
            assert_eq!(name, "web");
            tags
        });
        // The order of the tags changes from write to write, so sort them.
        let mut tags: Vec<_> = tags.collect();
        tags.sort_unstable();
        assert_eq!(tags, expected, "{filter}");
    }
    // A filter with an unknown selector is an error.
    let body = crate::methods::fixture::to_msgpack(&request("Nobody == x"));
    let result = fixture.call("Catalog.ListServices", &body).await;
    assert!(matches!(result, Err(ServiceError::Method(_))), "{result:?}");
}
