//! Tests of the `Internal` methods: calls recorded from Consul, node and service dumps with their
//! blocking queries, and user events.

mod keys;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::Poll;

use itertools::Itertools as _;
use proptest::prelude::*;

use herald_msgpack::Reader;
use herald_msgpack::Writer;
use herald_store::catalog::{Operation, Registration};
use herald_types::{Address, Check, CheckType, Meta, Node, Service, Status, Weights};

use super::*;
use crate::methods::fixture::{Fixture, RecordedCall, from_msgpack, recorded_calls, to_msgpack};
use crate::wire::{CheckServiceNodesReply, NodeDumpReply, QueryOptions};

const FILES: [&str; 2] = ["agent_internal.json", "check_internal.json"];

const MSGPACK_NIL: u8 = 0xc0;
const MSGPACK_EMPTY_MAP: u8 = 0x80;

/// Returns the recorded calls of one method that were made with ACLs disabled.
fn calls(method: &str) -> Vec<RecordedCall> {
    let calls = FILES.into_iter().flat_map(recorded_calls);
    calls.filter(|call| call.method == method && !call.acl_enabled).collect()
}

/// Builds a node with one instance and its check, as the test client registered it in the
/// recordings. `suffix` is part of every name, and `id` is the node ID.
fn registration(suffix: &str, id: &str) -> Registration {
    let service = Service {
        id: format!("rcsvc-{suffix}1").parse().unwrap(),
        name: format!("rcsvc-{suffix}").parse().unwrap(),
        tags: ["v1", "Prim"].map(Into::into).into(),
        address: Address::None,
        port: 8080,
        meta: meta("a", "b"),
        weights: Weights::default(),
        enable_tag_override: false,
        tagged_addresses: None,
        passthrough: None,
    };
    let check = Check {
        id: format!("rcsvc-{suffix}c").parse().unwrap(),
        name: "ck".into(),
        status: Status::Passing,
        notes: "".into(),
        output: "o1".into(),
        service_id: Some(service.id.clone()),
        check_type: CheckType::Unknown,
        definition: None,
        passthrough: None,
    };
    let tagged = [("lan", "10.9.8.7"), ("wan", "1.2.3.4")].into_iter();
    Registration {
        node: Node {
            id: Some(id.parse().unwrap()),
            name: format!("rc-a-{suffix}").parse().unwrap(),
            address: Address::from_text("10.9.8.7"),
            tagged_addresses: tagged
                .map(|(label, address)| (label.into(), Address::from_text(address)))
                .collect(),
            meta: meta("rk", "rv"),
            locality: None,
        },
        skip_node_update: false,
        service: Some(service),
        checks: vec![check],
    }
}

fn meta(key: &str, value: &str) -> Meta {
    let pairs = BTreeMap::from([(key.to_owned(), value.to_owned())]);
    Meta::from_pairs(pairs)
}

/// Applies a registration and returns the Raft index of the write.
async fn register(fixture: &Fixture, registration: Registration) -> u64 {
    let operation = Operation::Register(Box::new(registration));
    fixture.write(operation).await.0
}

/// Builds the registration of a node without services or checks.
fn bare_registration(node: &str) -> Registration {
    let mut bare = registration("x", "00000000-0000-4000-8000-000000000001");
    bare.node.id = None;
    bare.node.name = node.parse().unwrap();
    bare.service = None;
    bare.checks = Vec::new();
    bare
}

/// Builds the registration of a node with an instance and a check.
fn full_registration(node: &str) -> Registration {
    let mut full = registration("x", "00000000-0000-4000-8000-000000000001");
    full.node = bare_registration(node).node;
    full
}

/// Like `full_registration`, but the check is critical.
fn failing_registration(node: &str) -> Registration {
    let mut failing = full_registration(node);
    failing.checks[0].status = Status::Critical;
    failing
}

#[tokio::test]
async fn node_info_matches_the_recordings() {
    // Each recording's name suffix, node ID, and the Raft index of its registration.
    let nodes = [
        ("69f624", "e9d59d6a-0000-4000-8000-b6f46cfa9c13", 329),
        ("b06925", "066b383c-0000-4000-8000-ccfaaa2eaa71", 233),
    ];
    for (suffix, id, index) in nodes {
        let fixture = Fixture::new().await;
        // Pad with other writes, so that the Raft indexes match the recorded ones.
        while fixture.service.api.reader().applied().0 < index - 1 {
            register(&fixture, bare_registration("other")).await;
        }
        let write_index = register(&fixture, registration(suffix, id)).await;
        assert_eq!(write_index, index);

        let name = format!("rc-a-{suffix}");
        let calls = calls("Internal.NodeInfo");
        let is_for_node =
            |call: &&RecordedCall| from_msgpack::<NodeRequest<'_>>(&call.request).node == name;
        let call = calls.iter().find(is_for_node).unwrap();
        let response = fixture.call(&call.method, &call.request).await.unwrap();
        // The recorded client sent nil for the service's tagged addresses. Agents send an empty map
        // and compare it with what they read back, so herald returns an empty map.
        let recorded = replace_nil_with_map(&call.response, b"TaggedAddresses\xc0\xa4Tags");
        assert_eq!(response, recorded, "{name}");
    }
}

/// Finds `part`, which must occur exactly once in `bytes`, and replaces the nil in it with an empty
/// map.
fn replace_nil_with_map(bytes: &[u8], part: &[u8]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    let positions: Vec<usize> =
        bytes.windows(part.len()).positions(|window| window == part).collect();
    assert_eq!(positions.len(), 1);
    let nil_offset = part.iter().position(|byte| *byte == MSGPACK_NIL).unwrap();
    bytes[positions[0] + nil_offset] = MSGPACK_EMPTY_MAP;
    bytes
}

/// Builds a request for `node`. Here and in the builders below, a non-zero Raft `index` makes the
/// request a blocking query.
fn node_request(node: &str, index: u64) -> NodeRequest<'_> {
    NodeRequest { datacenter: "dc1".into(), node: node.into(), options: options(index, "") }
}

fn options(index: u64, filter: &str) -> QueryOptions<'_> {
    QueryOptions { min_query_index: index, filter: filter.into(), ..QueryOptions::default() }
}

fn nodes_request(index: u64, filter: &str) -> DatacenterRequest<'_> {
    DatacenterRequest {
        datacenter: "dc1".into(),
        options: options(index, filter),
        ..DatacenterRequest::default()
    }
}

fn services_request(index: u64, filter: &str) -> ServiceDumpRequest<'_> {
    ServiceDumpRequest {
        datacenter: "dc1".into(),
        options: options(index, filter),
        ..ServiceDumpRequest::default()
    }
}

/// A node in a dump, with its numbers of services and checks.
#[derive(Debug, PartialEq)]
struct DumpedNode {
    name: String,
    services: usize,
    checks: usize,
}

/// An instance in a dump, with its number of checks.
#[derive(Debug, PartialEq)]
struct DumpedInstance {
    node: String,
    id: String,
    checks: usize,
}

fn nodes_of(bytes: &[u8]) -> Vec<DumpedNode> {
    let reply: NodeDumpReply<'_> = from_msgpack(bytes);
    let rows = reply.dump.unwrap_or_default().into_iter();
    rows.map(|row| DumpedNode {
        name: row.node.into_owned(),
        services: row.services.unwrap_or_default().len(),
        checks: row.checks.unwrap_or_default().len(),
    })
    .collect()
}

fn instances_of(bytes: &[u8]) -> Vec<DumpedInstance> {
    let reply: CheckServiceNodesReply<'_> = from_msgpack(bytes);
    let rows = reply.nodes.unwrap_or_default().into_iter();
    rows.map(|row| DumpedInstance {
        node: row.node.unwrap().node.into_owned(),
        id: row.service.unwrap().id.into_owned(),
        checks: row.checks.unwrap_or_default().len(),
    })
    .collect()
}

/// Returns how a dump shows the node of `full_registration(name)`.
fn full_node(name: &str) -> DumpedNode {
    DumpedNode { name: name.to_owned(), services: 1, checks: 1 }
}

#[tokio::test]
async fn dumps_list_every_node_and_instance() {
    let fixture = Fixture::new().await;
    register(&fixture, full_registration("b")).await;
    register(&fixture, bare_registration("a")).await;

    let reply = fixture.call_ok("Internal.NodeDump", &nodes_request(0, "")).await;
    let bare_node = DumpedNode { name: "a".to_owned(), services: 0, checks: 0 };
    assert_eq!(nodes_of(&reply), [bare_node, full_node("b")]);

    let reply = fixture.call_ok("Internal.ServiceDump", &services_request(0, "")).await;
    let instance = DumpedInstance { node: "b".to_owned(), id: "rcsvc-x1".to_owned(), checks: 1 };
    assert_eq!(instances_of(&reply), [instance]);

    // Node names are case-insensitive.
    let reply = fixture.call_ok("Internal.NodeInfo", &node_request("B", 0)).await;
    assert_eq!(nodes_of(&reply), [full_node("b")]);
}

#[tokio::test]
async fn empty_dumps_are_nil() {
    let fixture = Fixture::new().await;
    for (method, request) in [
        ("Internal.NodeDump", to_msgpack(&nodes_request(0, ""))),
        ("Internal.ServiceDump", to_msgpack(&services_request(0, ""))),
        ("Internal.NodeInfo", to_msgpack(&node_request("nobody", 0))),
        // This name is invalid, rather than unknown.
        ("Internal.NodeInfo", to_msgpack(&node_request("no name", 0))),
    ] {
        let reply = fixture.call(method, &request).await.unwrap();
        let field_name = if method == "Internal.ServiceDump" { "Nodes" } else { "Dump" };
        let mut nil = Vec::new();
        let mut writer = Writer::old_dialect(&mut nil);
        writer.string(field_name);
        writer.nil();
        assert!(reply.windows(nil.len()).any(|part| part == nil), "{method}");
    }
}

#[tokio::test]
async fn service_dump_for_a_mesh_or_unknown_kind_is_empty() {
    let fixture = Fixture::new().await;
    register(&fixture, full_registration("a")).await;
    // The kind counts only if `use_kind` is set. `count` is the number of instances in the dump.
    for (kind, use_kind, count) in [
        ("", false, 1),
        ("", true, 1),
        ("mesh-gateway", false, 1),
        ("mesh-gateway", true, 0),
        ("nonsense", true, 0),
    ] {
        let request = ServiceDumpRequest { kind: kind.into(), use_kind, ..services_request(0, "") };
        let reply = fixture.call_ok("Internal.ServiceDump", &request).await;
        assert_eq!(instances_of(&reply).len(), count, "{kind} {use_kind}");
    }
}

#[tokio::test]
async fn filters_exclude_rows() {
    let fixture = Fixture::new().await;
    for node in ["a", "b"] {
        register(&fixture, full_registration(node)).await;
    }

    let reply = fixture.call_ok("Internal.NodeDump", &nodes_request(0, "Node == b")).await;
    assert_eq!(nodes_of(&reply), [full_node("b")]);

    let request = services_request(0, "Node.Node == a and Service.Port == 8080");
    let reply = fixture.call_ok("Internal.ServiceDump", &request).await;
    assert_eq!(instances_of(&reply).len(), 1);

    for (method, request) in [
        ("Internal.NodeDump", to_msgpack(&nodes_request(0, "Nope == b"))),
        ("Internal.ServiceDump", to_msgpack(&services_request(0, "=="))),
    ] {
        let error = fixture.call(method, &request).await.unwrap_err();
        assert!(matches!(error, ServiceError::Method(_)), "{error:?}");
    }
}

/// Returns whether `future` is still pending after one poll.
async fn is_pending_after_poll<F: Future>(mut future: Pin<&mut F>) -> bool {
    poll_fn(|context| Poll::Ready(future.as_mut().poll(context).is_pending())).await
}

#[tokio::test]
async fn blocking_dumps_wake_on_changes_to_nodes_services_or_checks() {
    let fixture = Fixture::new().await;
    let changes = [
        bare_registration("a"),
        bare_registration("b"),
        full_registration("b"),
        failing_registration("b"),
    ];
    for change in changes {
        // With the index 0, the reads would not block.
        let index = fixture.service.api.reader().applied().0.max(1);
        let for_nodes = nodes_request(index, "");
        let for_services = services_request(index, "");
        let mut node_dump = pin!(fixture.call_ok("Internal.NodeDump", &for_nodes));
        let mut service_dump = pin!(fixture.call_ok("Internal.ServiceDump", &for_services));
        assert!(is_pending_after_poll(node_dump.as_mut()).await);
        assert!(is_pending_after_poll(service_dump.as_mut()).await);

        let write_index = register(&fixture, change).await;

        let (node_reply, service_reply) = tokio::join!(node_dump, service_dump);
        for reply in [node_reply, service_reply] {
            assert_eq!(from_msgpack::<QueryMeta<'_>>(&reply).index, write_index);
        }
    }
}

#[tokio::test]
async fn node_info_wakes_only_for_its_own_node() {
    let fixture = Fixture::new().await;
    for node in ["a", "b"] {
        register(&fixture, full_registration(node)).await;
    }
    let index = fixture.service.api.reader().applied().0;
    let request = node_request("b", index);
    let mut blocking_query = pin!(fixture.call_ok("Internal.NodeInfo", &request));
    assert!(is_pending_after_poll(blocking_query.as_mut()).await);

    register(&fixture, failing_registration("a")).await;
    assert!(is_pending_after_poll(blocking_query.as_mut()).await);

    let changed = register(&fixture, failing_registration("b")).await;
    let reply = blocking_query.await;
    assert_eq!(from_msgpack::<QueryMeta<'_>>(&reply).index, changed);
}

#[tokio::test]
async fn reads_and_events_require_a_known_datacenter() {
    let fixture = Fixture::new().await;
    for datacenter in ["", "dc2", "a.b"] {
        let request = to_msgpack(&EventFireRequest {
            datacenter: datacenter.into(),
            name: "foo".into(),
            ..EventFireRequest::default()
        });
        for method in ["EventFire", "NodeInfo", "NodeDump", "ServiceDump"] {
            let method = format!("Internal.{method}");
            let error = fixture.call(&method, &request).await.unwrap_err();
            assert_eq!(error, ServiceError::Method("No path to datacenter".to_owned()));
        }
    }
}

#[tokio::test]
async fn event_is_broadcast_unchanged_and_response_matches_recording() {
    let fixture = Fixture::new().await;
    let mut events = fixture.service.membership.lan.subscribe_events();
    let calls = calls("Internal.EventFire");
    assert_eq!(calls.len(), 3);
    for call in &calls {
        let response = fixture.call(&call.method, &call.request).await.unwrap();
        assert_eq!(response, call.response);
        let request: EventFireRequest<'_> = from_msgpack(&call.request);
        let event = events.recv().await.unwrap();
        assert_eq!(event.name, format!("consul:event:{}", request.name));
        assert_eq!(event.payload, request.payload);
        assert!(!event.coalesce);
    }
}

#[tokio::test]
async fn invalid_event_is_rejected() {
    let fixture = Fixture::new().await;
    let fire_error = async |name: &str, payload: &[u8]| {
        let request = EventFireRequest {
            datacenter: "dc1".into(),
            name: name.into(),
            payload,
            ..EventFireRequest::default()
        };
        let body = to_msgpack(&request);
        fixture.call("Internal.EventFire", &body).await.unwrap_err()
    };
    let text = |text: &str| ServiceError::Method(text.to_owned());
    assert_eq!(fire_error("", b"x").await, text("Missing name"));
    let too_long = "1 error occurred:\n\t* error broadcasting event to segment \"\": user event \
                    exceeds configured limit of 512 bytes before encoding\n\n";
    assert_eq!(fire_error("foo", &[0; 513]).await, text(too_long));
    assert_eq!(fire_error(&"x".repeat(600), b"").await, text(too_long));
}

/// The `Internal` methods, without that prefix.
const METHODS: [&str; 5] = ["EventFire", "NodeInfo", "NodeDump", "ServiceDump", "KeyringOperation"];

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn arbitrary_bytes_never_panic(body in proptest::collection::vec(any::<u8>(), 0..200)) {
        with_fixture(async |fixture| {
            for method in METHODS {
                let method = format!("Internal.{method}");
                // Random bytes never name the datacenter, so none of these reads blocks.
                drop(fixture.call(&method, &body).await);
            }
        });
    }

    #[test]
    fn corrupted_recorded_request_responds_or_blocks(
        which in any::<prop::sample::Index>(),
        position in any::<prop::sample::Index>(),
        byte in any::<u8>(),
    ) {
        let calls: Vec<_> = FILES.into_iter().flat_map(recorded_calls).collect();
        let call = which.get(&calls);
        let mut body = call.request.clone();
        *position.get_mut(&mut body) = byte;
        with_fixture(async |fixture| {
            let response = fixture.call(&call.method, &body);
            let wait = std::time::Duration::from_secs(2);
            match tokio::time::timeout(wait, response).await {
                Ok(Ok(response)) => Reader::new(&response).skip().unwrap(),
                Ok(Err(error)) => assert!(error.to_string().len() < 1_000, "{error}"),
                Err(_) => {
                    let options: QueryOptions<'_> = from_msgpack(&body);
                    assert!(options.min_query_index > 0, "{} blocked without an index", call.method);
                }
            }
        });
    }
}

fn with_fixture(test: impl AsyncFnOnce(Fixture)) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { test(Fixture::new().await).await });
}
