//! Tests of the `Coordinate` methods, with calls recorded from Consul and with invalid requests.

use proptest::prelude::*;

use herald_rpc::ServiceError;
use herald_store::catalog::{Operation, Registration};
use herald_store::coordinate::NodeCoordinate;
use herald_types::{Address, Coordinate, Meta, Node};

use super::*;
use crate::methods::fixture::{Fixture, from_msgpack, recorded_calls, to_msgpack};

async fn register(fixture: &Fixture, node: &str) {
    let node = Node {
        id: None,
        name: node.parse().unwrap(),
        address: Address::None,
        tagged_addresses: std::collections::BTreeMap::new(),
        meta: Meta::default(),
        locality: None,
    };
    let registration =
        Registration { node, skip_node_update: false, service: None, checks: Vec::new() };
    let operation = Operation::Register(Box::new(registration));
    fixture.write(operation).await;
}

async fn set_coordinate(fixture: &Fixture, node: &str, record: &CoordinateRecord) {
    let coordinate =
        Coordinate::new(record.vector.as_slice(), record.error, record.adjustment, record.height);
    let location = NodeCoordinate { node: node.parse().unwrap(), coordinate: coordinate.unwrap() };
    fixture.write(herald_store::Operation::Coordinate(vec![location])).await;
}

/// The recordings, in `tests/vectors/rpc`.
const FILES: [&str; 2] = ["agent_coordinate.json", "check_coordinate.json"];

#[tokio::test]
async fn updates_match_the_recordings() {
    let fixture = Fixture::new().await;
    let mut compared = 0;
    for call in FILES.into_iter().flat_map(recorded_calls) {
        if call.method != "Coordinate.Update" {
            continue;
        }
        match fixture.call(&call.method, &call.request).await {
            // The recording of a successful call has an empty error.
            Ok(response) => assert_eq!((response, ""), (call.response, &*call.error)),
            Err(error) => assert_eq!(error, ServiceError::Method(call.error)),
        }
        compared += 1;
    }
    assert_eq!(compared, 8);
}

#[tokio::test]
async fn reads_match_the_recordings() {
    let mut compared = 0;
    for call in FILES.into_iter().flat_map(recorded_calls) {
        if !matches!(&*call.method, "Coordinate.Node" | "Coordinate.ListNodes") {
            continue;
        }
        let fixture = Fixture::new().await;
        let expected: LocationsReply<'_> = from_msgpack(&call.response);
        for location in expected.locations.iter().flatten() {
            register(&fixture, &location.node).await;
            set_coordinate(&fixture, &location.node, &location.coordinate).await;
        }
        // A node without a coordinate must not appear in the response.
        register(&fixture, "nobody-knows-where").await;
        let response = fixture.call(&call.method, &call.request).await.unwrap();
        // The recorded Raft index comes from Consul's log, so it differs. Everything else must
        // match.
        let mut actual: LocationsReply<'_> = from_msgpack(&response);
        assert!(actual.meta.index > 0);
        actual.meta.index = expected.meta.index;
        assert_eq!(to_msgpack(&actual), call.response, "{}", call.method);
        compared += 1;
    }
    assert_eq!(compared, 8);
}

#[tokio::test]
async fn datacenter_list_matches_the_recordings() {
    let fixture = Fixture::new().await;
    let mut compared = 0;
    for call in FILES.into_iter().flat_map(recorded_calls) {
        if call.method == "Coordinate.ListDatacenters" {
            let response = fixture.call(&call.method, &call.request).await.unwrap();
            assert_eq!(response, call.response);
            compared += 1;
        }
    }
    assert_eq!(compared, 2);
}

#[tokio::test]
async fn recorded_requests_round_trip() {
    let mut compared = 0;
    // Only requests that have all five keys re-encode to the same bytes. Agents write every key,
    // but the client that made the other recorded calls does not. `0x85` is the header of a msgpack
    // map with five keys.
    for call in recorded_calls("agent_coordinate.json") {
        let request: CoordinateUpdate<'_> = match &*call.method {
            "Coordinate.Update" => from_msgpack(&call.request),
            _ => continue,
        };
        if call.request.first() == Some(&0x85) {
            assert_eq!(to_msgpack(&request), call.request);
            compared += 1;
        }
    }
    assert_eq!(compared, 2);
}

#[tokio::test]
async fn update_is_visible_after_the_next_batch_write() {
    let fixture = Fixture::new().await;
    let api = &fixture.service.api;
    api.start_coordinate_writer(
        std::time::Duration::from_millis(10),
        &herald_runtime::metrics::Metrics::new(),
        &herald_runtime::task::Tasks::new(),
    );
    register(&fixture, "n1").await;
    let mut watcher =
        api.reader().watch(&Scope::from(Coordinates::scope_of(&"n1".parse().unwrap())));

    let request = update_request("n1", Some(&Coordinate::ORIGIN));
    // `0x80` is an empty map, the reply of a write that returns nothing.
    assert_eq!(fixture.call_ok("Coordinate.Update", &request).await, [0x80]);
    watcher.changed().await;

    // Node names are case-insensitive, so `N1` finds `n1`.
    let read_request =
        NodeRequest { datacenter: "dc1".into(), node: "N1".into(), ..NodeRequest::default() };
    let bytes = fixture.call_ok("Coordinate.Node", &read_request).await;
    let reply: LocationsReply<'_> = from_msgpack(&bytes);
    let expected = LocationRecord::new("n1", &Coordinate::ORIGIN);
    assert_eq!(reply.locations, Some(vec![expected]));
}

fn update_request<'a>(node: &'a str, coordinate: Option<&Coordinate>) -> CoordinateUpdate<'a> {
    CoordinateUpdate {
        coordinate: coordinate.map(CoordinateRecord::from),
        datacenter: "dc1".into(),
        node: node.into(),
        ..CoordinateUpdate::default()
    }
}

async fn update_error(fixture: &Fixture, request: &impl Encode) -> ServiceError {
    let body = to_msgpack(request);
    fixture.call("Coordinate.Update", &body).await.unwrap_err()
}

#[tokio::test]
async fn invalid_update_is_rejected() {
    let fixture = Fixture::new().await;
    let origin = Coordinate::ORIGIN;
    let not_a_number = Coordinate { error: f64::NAN, ..origin };
    let no_datacenter =
        CoordinateUpdate { datacenter: Text::default(), ..update_request("n1", Some(&origin)) };
    let remote =
        CoordinateUpdate { datacenter: "dc2".into(), ..update_request("n1", Some(&origin)) };
    for (request, text) in [
        (update_request("n1", None), "field Coord is missing"),
        (update_request("", Some(&origin)), "Must provide node"),
        (update_request("n1", Some(&not_a_number)), "invalid coordinate"),
        (no_datacenter, "No path to datacenter"),
        (remote, "No path to datacenter"),
    ] {
        assert_eq!(update_error(&fixture, &request).await, ServiceError::Method(text.to_owned()));
    }
}

#[tokio::test]
async fn filter_is_rejected() {
    let fixture = Fixture::new().await;
    let request = to_msgpack(&DatacenterRequest {
        datacenter: "dc1".into(),
        options: QueryOptions { filter: "Node == a".into(), ..QueryOptions::default() },
        ..DatacenterRequest::default()
    });
    for method in ["Coordinate.ListNodes", "Coordinate.Node"] {
        let error = fixture.call(method, &request).await.unwrap_err();
        assert!(matches!(error, ServiceError::Method(_)), "{error:?}");
    }
}

#[tokio::test]
async fn blocking_query_wakes_only_for_its_node() {
    let fixture = Fixture::new().await;
    for node in ["a", "b"] {
        register(&fixture, node).await;
        set_coordinate(&fixture, node, &(&Coordinate::ORIGIN).into()).await;
    }
    let index = fixture.service.api.reader().applied().0;
    let request = NodeRequest {
        datacenter: "dc1".into(),
        node: "b".into(),
        options: QueryOptions { min_query_index: index, ..QueryOptions::default() },
    };
    let mut read_b = std::pin::pin!(fixture.call_ok("Coordinate.Node", &request));
    let moved = CoordinateRecord { height: 1.0, ..(&Coordinate::ORIGIN).into() };

    // Start the read, and move the other node while it waits.
    tokio::select! {
        biased;
        _ = &mut read_b => panic!("the read did not wait"),
        () = set_coordinate(&fixture, "a", &moved) => {}
    }
    assert!(is_pending_after_poll(read_b.as_mut()).await);

    set_coordinate(&fixture, "b", &moved).await;
    let bytes = read_b.await;
    let reply: LocationsReply<'_> = from_msgpack(&bytes);
    assert!(reply.meta.index > index);
}

/// Returns whether the future is still pending after one poll.
async fn is_pending_after_poll<F: Future>(mut future: std::pin::Pin<&mut F>) -> bool {
    std::future::poll_fn(|context| {
        std::task::Poll::Ready(future.as_mut().poll(context).is_pending())
    })
    .await
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn arbitrary_bytes_never_panic(body in proptest::collection::vec(any::<u8>(), 0..200)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let fixture = Fixture::new().await;
            for method in ["Update", "ListNodes", "Node", "ListDatacenters"] {
                let method = format!("Coordinate.{method}");
                drop(fixture.call(&method, &body).await);
            }
        });
    }
}

fn member(name: &str, datacenter: Option<&str>, status: MemberStatus) -> Member {
    let tag = datacenter.map(|name| ("dc".to_owned(), name.to_owned()));
    Member {
        name: name.to_owned(),
        address: [127, 0, 0, 1].into(),
        port: 8302,
        tags: std::sync::Arc::new(tag.into_iter().collect()),
        status,
        // The protocol versions do not matter here.
        versions: [1, 5, 2, 2, 5, 4],
    }
}

#[test]
fn servers_are_grouped_by_datacenter_and_named_without_its_suffix() {
    let known = ["dc1", "dc3", "dc2"].map(|name| name.parse().unwrap());
    let members = [
        member("b.dc2", Some("dc2"), MemberStatus::Failed),
        member("a.dc2", Some("dc2"), MemberStatus::Alive),
        member("gone.dc2", Some("dc2"), MemberStatus::Left),
        // This server has no coordinate.
        member("silent.dc3", Some("dc3"), MemberStatus::Alive),
        // This server's name lacks the datacenter suffix.
        member("odd", Some("dc2"), MemberStatus::Alive),
        member("untagged.dc2", None, MemberStatus::Alive),
    ];
    let coordinate_of = |name: &str| (name != "silent.dc3").then_some(Coordinate::ORIGIN);

    let records = by_datacenter(&known, &members, coordinate_of);

    let datacenters: Vec<_> = records
        .iter()
        .map(|datacenter| {
            let nodes: Vec<_> =
                datacenter.servers.iter().map(|server| server.node.as_str()).collect();
            (datacenter.datacenter.as_str(), nodes.join(" "))
        })
        .collect();
    // The datacenters keep the order of `known`. A failed server is listed, but not one that has
    // left.
    let expected = [("dc1", ""), ("dc3", ""), ("dc2", "a b odd")];
    assert_eq!(datacenters, expected.map(|(name, nodes)| (name, nodes.to_owned())));
}

mod records;
