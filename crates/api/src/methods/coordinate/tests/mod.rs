//! Tests against recorded calls, and of rejected requests.

use proptest::prelude::*;

use herald_rpc::Fault;
use herald_store::catalog::{Operation, Registration};
use herald_store::coordinate::Location;
use herald_types::{Address, Coordinate, Meta, Node};

use super::*;
use crate::methods::fixture::{Fixture, read, recorded, written};
use crate::wire::LocationsReply;

async fn register(fixture: &Fixture, node: &str) {
    let node = Node {
        id: None,
        name: node.parse().unwrap(),
        address: Address::None,
        tagged_addresses: std::collections::BTreeMap::new(),
        meta: Meta::default(),
    };
    let registration = Registration {
        node,
        skip_node_update: false,
        service: None,
        checks: Vec::new(),
    };
    let operation = Operation::Register(Box::new(registration));
    fixture.write(operation).await;
}

async fn locate(fixture: &Fixture, node: &str, numbers: &CoordinateRecord) {
    let coordinate = Coordinate::new(
        numbers.vector.as_slice(),
        numbers.error,
        numbers.adjustment,
        numbers.height,
    );
    let location = Location {
        node: node.parse().unwrap(),
        coordinate: coordinate.unwrap(),
    };
    fixture
        .write(herald_store::Operation::Coordinate(vec![location]))
        .await;
}

const FILES: [&str; 2] = ["agent_coordinate.json", "check_coordinate.json"];

#[tokio::test]
async fn updates_are_answered_as_recorded() {
    let fixture = Fixture::new().await;
    let mut compared = 0;
    for call in FILES.into_iter().flat_map(recorded) {
        if call.method != "Coordinate.Update" {
            continue;
        }
        match fixture.call(&call.method, &call.request).await {
            Ok(answer) => assert_eq!((answer, ""), (call.response, &*call.error)),
            Err(fault) => assert_eq!(fault, Fault::Answer(call.error)),
        }
        compared += 1;
    }
    assert_eq!(compared, 8);
}

#[tokio::test]
async fn reads_are_answered_as_recorded() {
    let mut compared = 0;
    for call in FILES.into_iter().flat_map(recorded) {
        if !matches!(&*call.method, "Coordinate.Node" | "Coordinate.ListNodes") {
            continue;
        }
        let fixture = Fixture::new().await;
        let expected: LocationsReply<'_> = read(&call.response);
        for location in expected.locations.iter().flatten() {
            register(&fixture, &location.node).await;
            locate(&fixture, &location.node, &location.coordinate).await;
        }
        register(&fixture, "nobody-knows-where").await;
        let answer = fixture.call(&call.method, &call.request).await.unwrap();
        // The recorded index comes from another log; everything else must match.
        let mut found: LocationsReply<'_> = read(&answer);
        assert!(found.meta.index > 0);
        found.meta.index = expected.meta.index;
        assert_eq!(written(&found), call.response, "{}", call.method);
        compared += 1;
    }
    assert_eq!(compared, 8);
}

#[tokio::test]
async fn servers_of_datacenters_are_listed_as_recorded() {
    let fixture = Fixture::new().await;
    let mut compared = 0;
    for call in FILES.into_iter().flat_map(recorded) {
        if call.method == "Coordinate.ListDatacenters" {
            let answer = fixture.call(&call.method, &call.request).await.unwrap();
            assert_eq!(answer, call.response);
            compared += 1;
        }
    }
    assert_eq!(compared, 2);
}

#[tokio::test]
async fn recorded_requests_are_read_in_full() {
    let mut compared = 0;
    // Agents write every key; the other callers do not.
    for call in recorded("agent_coordinate.json") {
        let request: CoordinateUpdate<'_> = match &*call.method {
            "Coordinate.Update" => read(&call.request),
            _ => continue,
        };
        if call.request.first() == Some(&0x85) {
            assert_eq!(written(&request), call.request);
            compared += 1;
        }
    }
    assert_eq!(compared, 2);
}

#[tokio::test]
async fn an_update_shows_within_a_period() {
    let fixture = Fixture::new().await;
    let api = &fixture.methods.api;
    api.write_locations(
        std::time::Duration::from_millis(10),
        &herald_base::metrics::Metrics::new(),
        &herald_base::task::Tasks::new(),
    );
    register(&fixture, "n1").await;
    let mut watcher = api
        .reader()
        .watch(&Scope::from(Coordinates::scope_of(&"n1".parse().unwrap())));
    let request = update_of("n1", Some(&Coordinate::START));
    assert_eq!(fixture.ask("Coordinate.Update", &request).await, [0x80]);
    watcher.changed().await;
    let reply = fixture
        .ask(
            "Coordinate.Node",
            &NodeRequest {
                datacenter: "dc1".into(),
                node: "N1".into(),
                ..NodeRequest::default()
            },
        )
        .await;
    let reply: LocationsReply<'_> = read(&reply);
    let expected = LocationRecord::new("n1", &Coordinate::START);
    assert_eq!(reply.locations, Some(vec![expected]));
}

fn update_of<'a>(node: &'a str, coordinate: Option<&Coordinate>) -> CoordinateUpdate<'a> {
    CoordinateUpdate {
        coordinate: coordinate.map(CoordinateRecord::from),
        datacenter: "dc1".into(),
        node: node.into(),
        ..CoordinateUpdate::default()
    }
}

async fn refusal(fixture: &Fixture, request: &impl Encode) -> Fault {
    let body = written(request);
    fixture.call("Coordinate.Update", &body).await.unwrap_err()
}

#[tokio::test]
async fn what_is_no_update_is_refused() {
    let fixture = Fixture::new().await;
    let start = Coordinate::START;
    let not_a_number = Coordinate {
        error: f64::NAN,
        ..start
    };
    let nowhere = CoordinateUpdate {
        datacenter: Text::default(),
        ..update_of("n1", Some(&start))
    };
    let elsewhere = CoordinateUpdate {
        datacenter: "dc2".into(),
        ..update_of("n1", Some(&start))
    };
    for (request, text) in [
        (update_of("n1", None), "field Coord: it is missing"),
        (update_of("", Some(&start)), "Must provide node"),
        (update_of("n1", Some(&not_a_number)), "invalid coordinate"),
        (nowhere, "No path to datacenter"),
        (elsewhere, "No path to datacenter"),
    ] {
        assert_eq!(
            refusal(&fixture, &request).await,
            Fault::Answer(text.to_owned())
        );
    }
}

#[tokio::test]
async fn a_filter_is_refused() {
    let fixture = Fixture::new().await;
    let request = written(&DatacenterRequest {
        datacenter: "dc1".into(),
        options: QueryOptions {
            filter: "Node == a".into(),
            ..QueryOptions::default()
        },
        ..DatacenterRequest::default()
    });
    for method in ["Coordinate.ListNodes", "Coordinate.Node"] {
        let fault = fixture.call(method, &request).await.unwrap_err();
        assert!(matches!(fault, Fault::Answer(_)), "{fault:?}");
    }
}

#[tokio::test]
async fn a_blocking_read_wakes_for_its_node_only() {
    let fixture = Fixture::new().await;
    for node in ["a", "b"] {
        register(&fixture, node).await;
        locate(&fixture, node, &(&Coordinate::START).into()).await;
    }
    let index = fixture.methods.api.reader().applied().0;
    let request = NodeRequest {
        datacenter: "dc1".into(),
        node: "b".into(),
        options: QueryOptions {
            min_query_index: index,
            ..QueryOptions::default()
        },
    };
    let mut read_b = std::pin::pin!(fixture.ask("Coordinate.Node", &request));
    let moved = CoordinateRecord {
        height: 1.0,
        ..(&Coordinate::START).into()
    };
    tokio::select! {
        biased;
        _ = &mut read_b => panic!("the read did not wait"),
        () = locate(&fixture, "a", &moved) => {}
    }
    assert!(futures_are_pending(read_b.as_mut()).await);
    locate(&fixture, "b", &moved).await;
    let reply = read_b.await;
    let reply: LocationsReply<'_> = read(&reply);
    assert!(reply.meta.index > index);
}

/// Returns whether the future is still pending after one poll.
async fn futures_are_pending<F: Future>(mut future: std::pin::Pin<&mut F>) -> bool {
    std::future::poll_fn(|context| {
        std::task::Poll::Ready(future.as_mut().poll(context).is_pending())
    })
    .await
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn any_octets_are_answered(body in proptest::collection::vec(any::<u8>(), 0..200)) {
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
        versions: [1, 5, 2, 2, 5, 4],
    }
}

#[test]
fn servers_are_listed_by_datacenter_without_it_in_their_names() {
    let known = ["dc1", "dc3", "dc2"].map(|name| name.parse().unwrap());
    let members = [
        member("b.dc2", Some("dc2"), MemberStatus::Failed),
        member("a.dc2", Some("dc2"), MemberStatus::Alive),
        member("gone.dc2", Some("dc2"), MemberStatus::Left),
        member("silent.dc3", Some("dc3"), MemberStatus::Alive),
        member("odd", Some("dc2"), MemberStatus::Alive),
        member("untagged.dc2", None, MemberStatus::Alive),
    ];
    let coordinate_of = |name: &str| (name != "silent.dc3").then_some(Coordinate::START);
    let shown = by_datacenter(&known, &members, coordinate_of);
    let shown: Vec<_> = shown
        .iter()
        .map(|one| {
            let nodes: Vec<_> = one.servers.iter().map(|it| it.node.as_str()).collect();
            (one.datacenter.as_str(), nodes.join(" "))
        })
        .collect();
    let expected = [("dc1", ""), ("dc3", ""), ("dc2", "a b odd")];
    assert_eq!(
        shown,
        expected.map(|(name, nodes)| (name, nodes.to_owned()))
    );
}

mod records;
