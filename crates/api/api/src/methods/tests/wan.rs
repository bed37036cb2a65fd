//! Replays recorded calls that a Consul server received from other datacenters, and checks herald's
//! responses.

use std::time::Duration;

use serde_json::json;

use herald_runtime::clock;
use herald_store::Operation;
use herald_store::coordinate::NodeCoordinate;
use herald_types::Coordinate;

use super::queries::{call, register_rows, value};
use crate::methods::fixture::{Fixture, Tree, recorded_calls};

#[tokio::test(start_paused = true)]
async fn wan_calls_match_the_recordings() {
    let fixture = Fixture::in_datacenter("dc2").await;
    let calls = recorded_calls("../wan/asks.json");
    let health = calls.iter().find(|recorded| recorded.method == "Health.ServiceNodes").unwrap();
    register_rows(&fixture, &value(&health.response)).await;
    let location = NodeCoordinate { node: "b1".parse().unwrap(), coordinate: Coordinate::ORIGIN };
    fixture.write(Operation::Coordinate(vec![location])).await;

    // The recorded server also had the `consul` service, and different Raft indexes.
    let is_compared = |key: &str, _: &Tree| !key.ends_with("Index") && key != "consul";
    let mut matching = 0;
    for recorded in &calls {
        let label = format!("{} {}", recorded.sequence, recorded.method);
        // Register the instances that the recorded datacenter had at the time of this call.
        register_rows(&fixture, &value(&recorded.response)).await;
        // `false`: the caller has no verified certificate.
        let response = fixture.call_as(false, &recorded.method, &recorded.request).await;
        match (&*recorded.method, response.map_err(|error| error.to_string())) {
            ("Internal.KeyringOperation", response) => {
                assert!(response.unwrap_err().contains("verified certificate"));
            }
            // The reply is a new, random session ID: a UUID of 36 characters.
            ("Session.Apply", id) => assert_eq!(value(&id.unwrap()).as_str().unwrap().len(), 36),
            // The leader is the fixture's server, rather than the recorded one.
            ("Status.Leader", leader) => assert_eq!(value(&leader.unwrap()), "127.0.0.81:27300"),
            (_, Err(error)) => assert_eq!(error, recorded.error, "{label}"),
            (_, Ok(bytes)) => {
                assert_eq!(recorded.error, "", "{label}");
                let actual = Tree::parse(&bytes).filtered(&is_compared);
                let expected = Tree::parse(&recorded.response).filtered(&is_compared);
                assert!(
                    actual == expected,
                    "{label}: {}\n{}",
                    value(&bytes),
                    value(&recorded.response)
                );
                matching += 1;
            }
        }
    }
    // The other five calls fail, or have a response that differs from the recording by design.
    assert_eq!((matching, calls.len()), (19, 24));
}

#[tokio::test(start_paused = true)]
async fn secondary_datacenter_gets_empty_lists_and_its_queries_block() {
    let fixture = Fixture::new().await;
    let calls = recorded_calls("../wan/secondary.json");
    for recorded in &calls {
        let response = fixture.call(&recorded.method, &recorded.request).await.unwrap();
        if matches!(&*recorded.method, "FederationState.Apply" | "ConfigEntry.ListAll") {
            assert_eq!(response, recorded.response, "{}", recorded.method);
            continue;
        }
        let actual = value(&response);
        let expected = value(&recorded.response);
        let expected_fields = expected.as_object().unwrap();
        let (list_field, _) = expected_fields.iter().find(|(_, field)| field.is_array()).unwrap();
        assert_eq!(actual[list_field], json!([]), "{}", recorded.method);
        assert_eq!(actual["Index"], json!(1), "{}", recorded.method);
    }
    assert_eq!(calls.len(), 8);

    // A blocking query waits for the default five minutes, because the list never changes.
    let start = clock::now();
    let blocking_query = json!({"AllowStale": true, "MinQueryIndex": 1});
    call(&fixture, "FederationState.List", blocking_query).await.unwrap();
    assert!(clock::now() - start >= Duration::from_secs(300));

    // Replication uses stale reads. Any other read comes from a user, who gets an error instead of
    // an empty list.
    let user_call = call(&fixture, "ACL.TokenList", json!({})).await;
    assert_eq!(user_call.unwrap_err().to_string(), "ACL support disabled");
}
