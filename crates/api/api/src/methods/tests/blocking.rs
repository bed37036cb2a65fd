//! Tests of blocking queries over the agent RPC.

use std::pin::pin;
use std::time::Duration;

use herald_rpc::{Call, Service as _};

use crate::methods::fixture::{Fixture, from_msgpack, to_msgpack};
use crate::wire::{
    CheckServiceNodesReply, NodeService, NodesReply, QueryOptions, RegisterRequest, ServiceRequest,
};

/// Builds the registration of an instance of `service` on the node `n1`.
fn register(service: &str, port: i64) -> RegisterRequest<'_> {
    RegisterRequest {
        datacenter: "dc1".into(),
        node: "n1".into(),
        address: "10.0.0.1".into(),
        service: Some(NodeService { service: service.into(), port, ..NodeService::default() }),
        ..RegisterRequest::default()
    }
}

fn encoded_request(service: &str, index: u64) -> Vec<u8> {
    to_msgpack(&request(service, index))
}

/// Builds a query that blocks for up to 160 s, until the service's Raft index exceeds `index`. If
/// `index` is 0, the query does not block.
fn request(service: &str, index: u64) -> ServiceRequest<'_> {
    ServiceRequest {
        datacenter: "dc1".into(),
        service_name: service.into(),
        options: QueryOptions {
            min_query_index: index,
            max_query_time: 160_000_000_000,
            ..QueryOptions::default()
        },
        ..ServiceRequest::default()
    }
}

/// Returns the Raft index of the response to `request`.
async fn response_index(fixture: &Fixture, request: &[u8]) -> u64 {
    let response = fixture.call("Health.ServiceNodes", request).await.unwrap();
    from_msgpack::<CheckServiceNodesReply<'_>>(&response).meta.index
}

#[tokio::test]
async fn blocking_query_wakes_only_for_its_service() {
    let fixture = Fixture::new().await;
    fixture.call_ok("Catalog.Register", &register("web", 1)).await;
    let seen_index = response_index(&fixture, &encoded_request("web", 0)).await;
    let request = encoded_request("web", seen_index);
    let mut waiting = pin!(response_index(&fixture, &request));
    let pending = tokio::time::timeout(Duration::from_millis(5), &mut waiting);
    assert!(pending.await.is_err());

    fixture.call_ok("Catalog.Register", &register("db", 1)).await;
    // An identical registration changes nothing.
    fixture.call_ok("Catalog.Register", &register("web", 1)).await;
    let pending = tokio::time::timeout(Duration::from_millis(5), &mut waiting);
    assert!(pending.await.is_err());

    fixture.call_ok("Catalog.Register", &register("web", 2)).await;
    assert!(waiting.await > seen_index);
}

#[tokio::test]
async fn invalid_service_name_returns_no_rows() {
    let fixture = Fixture::new().await;
    // The name is too long to be valid.
    let request = encoded_request(&"x".repeat(600), 0);
    let response = fixture.call("Health.ServiceNodes", &request).await.unwrap();
    let reply = from_msgpack::<CheckServiceNodesReply<'_>>(&response);
    assert_eq!(reply.nodes, None);
    // 1 is the index of an empty catalog.
    assert_eq!(reply.meta.index, 1);
}

#[tokio::test(start_paused = true)]
async fn timed_out_query_returns_the_same_index() {
    let fixture = Fixture::new().await;
    // The catalog is empty and stays at the index 1, so the query blocks until its timeout.
    let mut request = request("nothing", 1);
    // Use a stale read. Other reads wait for another thread, and the paused clock would jump ahead
    // during that wait.
    request.options.allow_stale = true;
    let start = herald_runtime::clock::now();
    assert_eq!(response_index(&fixture, &to_msgpack(&request)).await, 1);
    let elapsed = herald_runtime::clock::now() - start;
    // The wait is 160 s, plus a jitter of up to 1/16 of it.
    assert!((160..=170).contains(&elapsed.as_secs()), "{elapsed:?}");
}

#[tokio::test]
async fn request_must_name_a_known_datacenter() {
    let fixture = Fixture::new().await;
    for (request, error) in [
        (
            to_msgpack(&ServiceRequest { service_name: "web".into(), ..ServiceRequest::default() }),
            "No path to datacenter",
        ),
        (
            to_msgpack(&ServiceRequest { datacenter: "dc1".into(), ..ServiceRequest::default() }),
            "Must provide service name",
        ),
        (
            to_msgpack(&ServiceRequest { datacenter: "dc2".into(), ..ServiceRequest::default() }),
            "No path to datacenter",
        ),
    ] {
        let actual = fixture.call("Health.ServiceNodes", &request).await.unwrap_err();
        assert_eq!(actual.to_string(), error);
    }

    // With a known datacenter the read succeeds. The request is the msgpack for
    // `{"Datacenter": "dc1"}`.
    let nodes = fixture.call("Catalog.ListNodes", b"\x81\xaaDatacenter\xa3dc1").await.unwrap();
    assert_eq!(from_msgpack::<NodesReply<'_>>(&nodes).nodes, None);
}

#[tokio::test]
async fn heartbeats_and_reads_with_an_index_count_as_blocking() {
    let fixture = Fixture::new().await;
    let is_blocking = |method: &str, body: &[u8]| {
        fixture.service.is_blocking(Call {
            method,
            body,
            peer: [127, 0, 0, 1].into(),
            verified: true,
        })
    };

    assert!(is_blocking("Health.ServiceNodes", &encoded_request("web", 7)));
    assert!(is_blocking("Status.Heartbeat", b"\x80"));
    assert!(!is_blocking("Health.ServiceNodes", &encoded_request("web", 0)));
    assert!(!is_blocking("Catalog.Register", &to_msgpack(&register("web", 80))));
}
