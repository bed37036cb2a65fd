//! Tests of registrations from real agents, and of invalid ones.

use std::net::Ipv4Addr;

use serde_json::{Value, json};

use herald_msgpack::Writer;
use herald_rpc::ServiceError;

use crate::methods::fixture::{Fixture, from_msgpack, recorded_calls, to_msgpack};
use crate::wire::{
    DeregisterRequest, HealthCheck, HealthChecksReply, Map, Node, NodeRequest, NodeService,
    NodeServiceListReply, NodesReply, RegisterRequest, ServiceAddress, ServiceNodesReply,
    ServicePort, ServiceRequest, Text, Weights,
};

/// Builds a registration of node `n1`.
fn request<'a>() -> RegisterRequest<'a> {
    RegisterRequest {
        datacenter: "dc1".into(),
        node: "n1".into(),
        address: "10.0.0.1".into(),
        ..RegisterRequest::default()
    }
}

fn node_request(node: &str) -> NodeRequest<'_> {
    NodeRequest { datacenter: "dc1".into(), node: node.into(), ..NodeRequest::default() }
}

/// Returns the encoded list of the services on `node`.
async fn list_services(fixture: &Fixture, node: &str) -> Vec<u8> {
    let request = node_request(node);
    fixture.call_ok("Catalog.NodeServiceList", &request).await
}

/// Returns the encoded list of the checks on `node`.
async fn list_checks(fixture: &Fixture, node: &str) -> Vec<u8> {
    fixture.call_ok("Health.NodeChecks", &node_request(node)).await
}

/// Returns the error of a registration that must fail.
async fn error(fixture: &Fixture, request: &RegisterRequest<'_>) -> String {
    let response = fixture.call("Catalog.Register", &to_msgpack(request)).await;
    match response {
        Err(ServiceError::Method(text)) => text,
        other => panic!("{request:?}: {other:?}"),
    }
}

/// Asserts that a stored service equals the one that was sent, except for its create and modify
/// indexes.
fn assert_same_service(mut stored: NodeService<'_>, sent: &NodeService<'_>) {
    stored.create_index = 0;
    stored.modify_index = 0;
    assert_eq!(&stored, sent);
}

/// Returns a stored check as it was sent: without its create and modify indexes.
fn without_indexes(stored: HealthCheck<'_>) -> HealthCheck<'_> {
    HealthCheck { create_index: 0, modify_index: 0, ..stored }
}

/// About once a minute, a Consul agent compares the server's copy of a registration with what it
/// sent, and treats nil and empty as different. If anything differs, the agent registers again.
#[tokio::test]
async fn agent_registration_reads_back_unchanged() {
    let fixture = Fixture::new().await;
    let mut nodes_stored = 0;
    let mut services_stored = 0;
    let mut checks_stored = 0;
    for call in recorded_calls("agent_catalog.json") {
        if call.method != "Catalog.Register" || call.acl_enabled {
            continue;
        }
        let sent: RegisterRequest<'_> = from_msgpack(&call.request);
        if sent.service.as_ref().is_some_and(|service| service.weights.is_none()) {
            // The test client sent this request. It omits more fields than agents do.
            continue;
        }
        fixture.call_ok("Catalog.Register", &sent).await;

        let response = list_services(&fixture, &sent.node).await;
        let list = from_msgpack::<NodeServiceListReply<'_>>(&response).node_services;
        let node = list.node.unwrap();
        assert_eq!(node.id, sent.id);
        if !sent.skip_node_update {
            assert_eq!(node.meta, sent.node_meta);
            assert_eq!(node.tagged_addresses, sent.tagged_addresses);
            nodes_stored += 1;
        }
        if let Some(service) = &sent.service {
            let stored = list.services.into_iter().flatten().find(|stored| stored.id == service.id);
            assert_same_service(stored.unwrap(), service);
            services_stored += 1;
        }

        let response = list_checks(&fixture, &sent.node).await;
        let reply: HealthChecksReply<'_> = from_msgpack(&response);
        let stored_checks = reply.health_checks.unwrap_or_default();
        for check in sent.checks.iter().flatten().chain(&sent.check) {
            let stored = stored_checks.iter().find(|stored| stored.id == check.id).unwrap();
            assert_eq!(&without_indexes(stored.clone()), check);
            checks_stored += 1;
        }
    }

    // These are the numbers of nodes, services and checks that the loop has compared.
    assert_eq!((nodes_stored, services_stored, checks_stored), (1, 2, 2));
}

/// Encodes a JSON value as msgpack, as agents do.
fn json_to_msgpack(value: &Value) -> Vec<u8> {
    fn put(value: &Value, writer: &mut Writer<'_>) {
        match value {
            Value::Null => writer.nil(),
            Value::Bool(value) => writer.boolean(*value),
            Value::Number(number) => writer.signed(number.as_i64().unwrap()),
            Value::String(text) => writer.string(text),
            Value::Array(items) => {
                writer.array(items.len());
                for item in items {
                    put(item, writer);
                }
            }
            Value::Object(pairs) => {
                writer.map(pairs.len());
                for (key, value) in pairs {
                    writer.string(key);
                    put(value, writer);
                }
            }
        }
    }
    let mut bytes = Vec::new();
    put(value, &mut Writer::old_dialect(&mut bytes));
    bytes
}

/// A service as Consul 1.16 agents send it: with every field, most of them zero.
fn newer_service() -> Value {
    json!({
        "ID": "web", "Service": "web", "Tags": [], "Meta": {}, "Port": 80, "Address": "",
        "Weights": {"Passing": 1, "Warning": 1}, "TaggedAddresses": {}, "Kind": "",
        "EnableTagOverride": false, "LocallyRegisteredAsSidecar": false, "PeerName": "",
        "SocketPath": "", "Locality": null, "CreateIndex": 0, "ModifyIndex": 0,
        "Connect": {"Native": false, "SidecarService": null, "PeerMeta": null},
        "Proxy": {
            "AccessLogs": {"DisableListenerLogs": false, "Enabled": false, "JSONFormat": "",
                "Path": "", "TextFormat": "", "Type": ""},
            "Config": null, "DestinationServiceID": "", "DestinationServiceName": "",
            "EnvoyExtensions": null, "Expose": {"Checks": false, "Paths": null},
            "LocalServiceAddress": "", "LocalServicePort": 0, "LocalServiceSocketPath": "",
            "MeshGateway": {"Mode": ""}, "Mode": "", "MutualTLSMode": "",
            "TransparentProxy": {"DialedDirectly": false, "OutboundListenerPort": 0},
            "Upstreams": null,
        },
    })
}

#[tokio::test]
async fn fields_from_newer_agents_round_trip_and_reregistration_is_a_no_op() {
    let proxy = json!({"Mode": "transparent", "Config": {"limit": 0}, "EnvoyExtensions": [],
        "TransparentProxy": {"DialedDirectly": true, "OutboundListenerPort": 0}});
    // Each case replaces one field of the service.
    for (field, value) in [
        ("Port", json!(80)),
        ("Tags", json!(null)),
        ("Meta", json!(null)),
        ("Connect", json!({"Native": true, "SidecarService": null, "PeerMeta": null})),
        ("SocketPath", json!("/run/web.sock")),
        ("Locality", json!({"Region": "eu", "Zone": "eu-1"})),
        ("Kind", json!("connect-proxy")),
        ("Proxy", proxy),
    ] {
        let fixture = Fixture::new().await;
        let mut sent = newer_service();
        sent[field] = value;
        let registration = json_to_msgpack(&json!({
            "Datacenter": "dc1", "Node": "n1", "Address": "10.0.0.1", "Service": sent,
            "Check": {
                "Node": "n1", "CheckID": "up", "Name": "up", "Status": "passing", "Output": "",
                "ServiceID": "web", "ServiceName": "web", "ServiceTags": sent["Tags"],
                "Type": "http", "Interval": "10s", "Timeout": "1s", "ExposedPort": 21_500,
                "Definition": {"UDP": "10.0.0.1:53", "TLSServerName": "web", "HTTP": "http://x/"},
            },
        }));
        let sent: RegisterRequest<'_> = from_msgpack(&registration);

        let mut indexes = Vec::new();
        // Register twice. Each round adds the index of the service list and that of the check list.
        for _ in 0..2 {
            let response = fixture.call("Catalog.Register", &registration).await;
            assert!(response.is_ok(), "{response:?}");
            let response = list_services(&fixture, "n1").await;
            let reply: NodeServiceListReply<'_> = from_msgpack(&response);
            let stored = reply.node_services.services.unwrap().remove(0);
            assert_same_service(stored, sent.service.as_ref().unwrap());
            indexes.push(reply.meta.index);
            let response = list_checks(&fixture, "n1").await;
            let reply: HealthChecksReply<'_> = from_msgpack(&response);
            let stored = without_indexes(reply.health_checks.unwrap().remove(0));
            assert_eq!(Some(&stored), sent.check.as_ref(), "{field}");
            indexes.push(reply.meta.index);
        }

        // The second, identical registration must not have changed the Raft index of the service
        // list or of the check list.
        assert_eq!(indexes[..2], indexes[2..], "{field}");
    }
}

/// A service's `passthrough` holds the fields that herald does not interpret, but stores and
/// returns unchanged.
#[tokio::test]
async fn fields_with_zero_values_are_not_stored_as_passthrough() {
    let fixture = Fixture::new().await;
    let mut service = newer_service();
    service["Tags"] = json!(["a"]);
    service["Meta"] = json!({"k": "v"});
    let registration = json!({"Datacenter": "dc1", "Node": "n1", "Address": "10.0.0.1",
        "Service": service});

    let response = fixture.call("Catalog.Register", &json_to_msgpack(&registration)).await;
    assert!(response.is_ok(), "{response:?}");

    let state = fixture.service.api.reader().state();
    let entry = state.catalog.node(&"n1".parse().unwrap()).unwrap();
    assert_eq!(entry.instances().next().unwrap().service.passthrough, None);
}

#[tokio::test]
async fn omitted_tags_and_meta_are_nil_when_read_by_node_and_empty_when_read_by_service() {
    let fixture = Fixture::new().await;
    let service = NodeService { service: "web".into(), ..NodeService::default() };
    let registration = RegisterRequest { service: Some(service), ..request() };
    fixture.call_ok("Catalog.Register", &registration).await;

    let response = list_services(&fixture, "n1").await;
    let reply: NodeServiceListReply<'_> = from_msgpack(&response);
    let expected = NodeService {
        id: "web".into(),
        service: "web".into(),
        weights: Some(Weights { passing: 1, warning: 1 }),
        tagged_addresses: Some(Map(Vec::new())),
        ..NodeService::default()
    };
    let mut stored = reply.node_services.services.unwrap();
    assert_same_service(stored.remove(0), &expected);

    let by_service = ServiceRequest {
        datacenter: "dc1".into(),
        service_name: "web".into(),
        ..ServiceRequest::default()
    };
    let response = fixture.call_ok("Catalog.ServiceNodes", &by_service).await;
    let reply: ServiceNodesReply<'_> = from_msgpack(&response);
    let row = reply.service_nodes.unwrap().remove(0);
    assert_eq!(row.service_tags, Some(Vec::new()));
    assert_eq!(row.service_meta, Some(Map(Vec::new())));
    assert_eq!(row.service_tagged_addresses, None);
}

/// Consul agents do not always send their node ID, so the server tells the two agents apart by IP
/// address.
#[tokio::test]
async fn agent_with_a_conflicting_name_cannot_change_the_node() {
    let other = Ipv4Addr::new(127, 0, 0, 99);
    let fixture =
        Fixture::new().await.with_agent("n1").await.with_conflicting_agent("n1", other).await;
    let web = NodeService { service: "web".into(), ..NodeService::default() };
    let registration = to_msgpack(&RegisterRequest { service: Some(web), ..request() });
    let removal = to_msgpack(&DeregisterRequest {
        datacenter: "dc1".into(),
        node: "n1".into(),
        service_id: "web".into(),
        ..DeregisterRequest::default()
    });
    let owner = Ipv4Addr::LOCALHOST;

    // The caller's address, the method, its request, and whether it is accepted.
    for (ip, method, request, is_accepted) in [
        (other, "Catalog.Register", &registration, false),
        (owner, "Catalog.Register", &registration, true),
        (other, "Catalog.Deregister", &removal, false),
        (owner, "Catalog.Deregister", &removal, true),
    ] {
        let response = fixture.call_from(ip, method, request).await;
        assert_eq!(response.is_ok(), is_accepted, "{method} by {ip}: {response:?}");
    }
}

/// Asserts that each request fails with an error that starts with the paired text, and that the
/// catalog stays empty.
async fn assert_rejected(invalid: &[(RegisterRequest<'_>, &str)]) {
    let fixture = Fixture::new().await;
    for (invalid, expected) in invalid {
        let text = error(&fixture, invalid).await;
        assert!(text.starts_with(expected), "{text}");
    }

    // The request is the msgpack for `{"Datacenter": "dc1"}`.
    let response = fixture.call("Catalog.ListNodes", b"\x81\xaaDatacenter\xa3dc1").await.unwrap();
    let nodes: Option<Vec<Node<'_>>> = from_msgpack::<NodesReply<'_>>(&response).nodes;
    assert_eq!(nodes, None);
}

#[tokio::test]
async fn invalid_node_is_rejected_and_changes_nothing() {
    let request_with = |change: fn(&mut RegisterRequest<'_>)| {
        let mut invalid = request();
        change(&mut invalid);
        invalid
    };
    assert_rejected(&[
        (request_with(|request| request.datacenter = Text::default()), "No path to datacenter"),
        (request_with(|request| request.datacenter = "dc2".into()), "No path to datacenter"),
        (request_with(|request| request.node = Text::default()), "Must provide node"),
        (
            request_with(|request| request.address = Text::default()),
            "Must provide address if SkipNodeUpdate is not set",
        ),
        (
            request_with(|request| request.id = "not-a-uuid".into()),
            "Bad node ID: node id \"not-a-uuid\" is not a UUID",
        ),
    ])
    .await;
}

#[tokio::test]
async fn invalid_service_is_rejected_and_changes_nothing() {
    let service =
        |service: NodeService<'static>| RegisterRequest { service: Some(service), ..request() };
    let port = |port| NodeService { service: "web".into(), port, ..NodeService::default() };
    let tagged = ServiceAddress { address: "10.0.0.2".into(), port: 70_000 };
    let nameless = NodeService { id: "x".into(), ..NodeService::default() };
    let bad_tagged_port =
        NodeService { tagged_addresses: Some(Map(vec![("lan".into(), tagged)])), ..port(80) };
    assert_rejected(&[
        (service(nameless), "Must provide service name with ID"),
        (service(port(-1)), "Invalid port -1: it must be between"),
        (service(port(65_536)), "Invalid port 65536: it must be between"),
        (service(bad_tagged_port), "Invalid port 70000: it must be between"),
    ])
    .await;
}

#[tokio::test]
async fn invalid_check_is_rejected_and_changes_nothing() {
    let request_with = |change: fn(&mut HealthCheck<'_>)| {
        let mut check = HealthCheck { name: "z".into(), ..HealthCheck::default() };
        change(&mut check);
        RegisterRequest { check: Some(check), ..request() }
    };
    assert_rejected(&[
        (
            request_with(|check| check.node = "other".into()),
            "check node \"other\" does not match node \"n1\"",
        ),
        (
            request_with(|check| check.service_id = "nosuch".into()),
            "failed inserting check: Missing service registration on node \"n1\"",
        ),
    ])
    .await;
}

#[tokio::test]
async fn unknown_check_status_is_rejected() {
    let check = HealthCheck { name: "c".into(), status: "unwell".into(), ..HealthCheck::default() };
    let invalid = RegisterRequest { check: Some(check), ..request() };
    let text = error(&Fixture::new().await, &invalid).await;
    assert!(text.contains("unwell"), "{text}");
}

#[tokio::test]
async fn single_check_and_check_list_are_both_registered_with_their_types() {
    let fixture = Fixture::new().await;
    let check = |name: &'static str, kind: &'static str| HealthCheck {
        name: name.into(),
        check_type: kind.into(),
        ..HealthCheck::default()
    };
    let both = RegisterRequest {
        check: Some(check("one", "ttl")),
        checks: Some(vec![check("two", "maintenance"), check("three", "")]),
        ..request()
    };

    fixture.call_ok("Catalog.Register", &both).await;

    let response = list_checks(&fixture, "n1").await;
    let all = from_msgpack::<HealthChecksReply<'_>>(&response).health_checks.unwrap();
    let summary: Vec<_> = all
        .iter()
        .map(|check| (&*check.id, &*check.check_type, &*check.status, &*check.node))
        .collect();
    // Each check's ID, type, status and node, ordered by ID. An ID defaults to the name, and a
    // status to critical.
    let expected = [
        ("one", "ttl", "critical", "n1"),
        ("three", "", "critical", "n1"),
        ("two", "maintenance", "critical", "n1"),
    ];
    assert_eq!(summary, expected);
}

#[tokio::test]
async fn mesh_service_is_registered_like_any_other() {
    let fixture = Fixture::new().await;
    let service = NodeService {
        kind: "connect-proxy".into(),
        service: "web-proxy".into(),
        port: 21_000,
        ..NodeService::default()
    };
    assert!(service.is_in_mesh());
    let registration = RegisterRequest { service: Some(service), ..request() };
    fixture.call_ok("Catalog.Register", &registration).await;
    let response = list_services(&fixture, "n1").await;
    let reply: NodeServiceListReply<'_> = from_msgpack(&response);
    let stored = reply.node_services.services.unwrap().remove(0);
    assert_eq!((&*stored.kind, stored.port), ("connect-proxy", 21_000));
}

/// With `EnableTagOverride`, a Consul agent copies the tags from the server's response, and nil
/// becomes an empty list in its copy. If the server returned nil, the two copies would always
/// differ and the agent would re-register forever.
#[tokio::test]
async fn overridable_tags_are_never_nil() {
    let fixture = Fixture::new().await;
    for (id, enable_tag_override, tags) in [("a", true, Some(Vec::new())), ("b", false, None)] {
        let mut registration = request();
        registration.service = Some(NodeService {
            id: id.into(),
            service: "web".into(),
            enable_tag_override,
            ..NodeService::default()
        });
        fixture.call_ok("Catalog.Register", &registration).await;
        let response = list_services(&fixture, "n1").await;
        let list = from_msgpack::<NodeServiceListReply<'_>>(&response).node_services;
        let all = list.services.unwrap();
        let found = all.iter().find(|service| service.id == id).unwrap();
        assert_eq!(found.tags, tags, "{id}");
    }
}

#[test]
fn port_is_left_out_for_a_consul_server_that_refuses_it_beside_named_ports() {
    let ports = vec![ServicePort { name: "http".into(), port: 80, is_default: true }];
    let mut registration = request();
    registration.service =
        Some(NodeService { service: "web".into(), ports: ports.clone(), ..NodeService::default() });
    let method = <super::Register as crate::Write>::new(registration).unwrap();
    let alternative = |text: &str| {
        let error = crate::RemoteError::Failed(text.to_owned());
        crate::Write::encode_alternative(&method, &error.into())
    };

    assert_eq!(alternative("No cluster leader"), None);
    let bytes = alternative("1 error occurred: * Cannot set both Port and Ports").unwrap();

    let sent: RegisterRequest<'_> = crate::wire::decode(&bytes).unwrap();
    let service = sent.service.unwrap();
    assert_eq!(service.port, 0);
    assert_eq!(service.ports, ports);
}
