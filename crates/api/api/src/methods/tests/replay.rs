//! Replays the calls that a test client made to a real Consul server, in order and on an empty
//! catalog, and compares herald's responses with the recorded ones.

use herald_rpc::ServiceError;

use crate::methods::fixture::{Fixture, RecordedCall, Tree, from_msgpack, recorded_calls};
use crate::wire::QueryMeta;

/// Errors that are compared by prefix only, because the rest is specific to the parser.
const PREFIX_ONLY_ERRORS: [&str; 3] =
    ["codec.decoder: ", "Failed to create boolean expression evaluator: ", "Bad node ID: "];

/// Removes the parts of a response that differ between servers: the Raft indexes, and the nodes and
/// services that the recorded server had besides the test client's.
fn normalize(bytes: &[u8]) -> Tree {
    // `rsrv` and `rcli` are the recorded server and client agent.
    let is_unrelated = |item: &Tree| {
        // `Node` is a name or, in the rows of `Health.ServiceNodes`, a record that has the name.
        let node = item.get("Node").map(|node| node.get("Node").unwrap_or(node));
        matches!(node.and_then(Tree::text), Some("rsrv" | "rcli"))
    };
    Tree::parse(bytes).filtered(&|key, item| {
        let is_index = matches!(key, "CreateIndex" | "ModifyIndex" | "Index");
        // If there are no tagged addresses, herald returns an empty map, as agents expect. The
        // recordings can have nil there, because the test client omitted the field.
        let no_addresses = key == "TaggedAddresses" && item.is_nil_or_empty();
        // `web` and `consul` are the services that the test client did not register.
        !is_index && !no_addresses && !matches!(key, "web" | "consul") && !is_unrelated(item)
    })
}

/// If `call` is a blocking `Health` query, returns the position in the replay of the write that
/// woke it. Returns 0 for any other call. Blocking queries were recorded on a separate connection,
/// so their sequence numbers do not show when they ran relative to the writes.
fn waking_write_position(call: &RecordedCall) -> u64 {
    if !call.method.starts_with("Health.") || !call.error.is_empty() {
        return 0;
    }
    let index = from_msgpack::<QueryMeta<'_>>(&call.response).index;
    // The Raft index and the replay position of each write that woke a query.
    let writes = [(179, 93), (180, 94), (181, 95), (186, 100), (187, 101), (188, 102)];
    let write = writes.iter().find(|(write_index, _)| *write_index == index);
    write.map_or(0, |(_, position)| *position)
}

/// Returns the recorded calls with their positions, in the order in which they are replayed.
fn calls_in_replay_order() -> Vec<(u64, RecordedCall)> {
    let mut calls = Vec::new();
    for file in ["check_catalog.json", "check_health.json"] {
        let mut position: u64 = 0;
        for call in recorded_calls(file) {
            // Sequence numbers restart on each connection. A call from another connection is
            // therefore replayed after the preceding call or, if it was a blocking query, after the
            // write that woke it.
            position = if call.sequence < position {
                position.max(waking_write_position(&call))
            } else {
                call.sequence
            };
            calls.push((position, call));
        }
    }
    calls.sort_by_key(|(position, _)| *position);
    calls
}

#[tokio::test(start_paused = true)]
async fn replayed_client_gets_the_recorded_responses() {
    let fixture = Fixture::new().await;
    let mut matching = 0;
    let mut mismatches = Vec::new();
    for (position, call) in calls_in_replay_order() {
        let response = fixture.call(&call.method, &call.request).await;
        let (error, body) = match response {
            Ok(body) => (String::new(), body),
            // Consul sends an empty map (`0x80`) as the body of an error.
            Err(ServiceError::Method(text) | ServiceError::BadRequest(text)) => (text, vec![0x80]),
        };

        let both_start_with =
            |start: &&str| error.starts_with(*start) && call.error.starts_with(*start);
        let same_error = error == call.error || PREFIX_ONLY_ERRORS.iter().any(both_start_with);
        let mut actual = normalize(&body);
        let mut recorded = normalize(&call.response);
        if call.method == "Catalog.ListServices" {
            // The tags of a service are a set, which Go writes in any order.
            actual = actual.sorted();
            recorded = recorded.sorted();
        }

        if same_error && actual == recorded {
            matching += 1;
        } else {
            let label = format!("{position} {}", call.method);
            mismatches.push(format!(
                "{label}: {error:?} {actual:?}\nrecorded: {:?} {recorded:?}",
                call.error
            ));
        }
    }

    assert!(
        mismatches.is_empty(),
        "{matching} responses match, but these do not:\n{}",
        mismatches.join("\n")
    );
    assert_eq!(matching, 171);
}
