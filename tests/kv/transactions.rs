//! Transactions over keys and the catalog.
//!
//! `kv_op` builds a KV operation whose value is "v" ("dg==" in base64) and which has no CAS index.

use serde_json::{Value, json};

use super::{kv_op, send, status_and_text, transact};
use crate::support::in_process::InProcessApi;

/// Builds a transaction operation on the node `x`. `index` is the `ModifyIndex` for CAS verbs.
fn node_op(verb: &str, index: u64) -> Value {
    let node = json!({"Node": "x", "Address": "10.0.0.1", "ModifyIndex": index});
    json!({"Node": {"Verb": verb, "Node": node}})
}

/// Builds a transaction operation on a service of the node `x`.
fn service_op(verb: &str, service: &Value) -> Value {
    json!({"Service": {"Verb": verb, "Node": "x", "Service": service}})
}

/// Builds a transaction operation on the check `c` of the service `s`, on the node `x`.
fn check_op(verb: &str) -> Value {
    json!({"Check": {"Verb": verb, "Check": {"Node": "x", "CheckID": "c", "ServiceID": "s"}}})
}

#[tokio::test]
async fn operations_see_earlier_writes_and_share_one_raft_index() {
    let api = InProcessApi::start().await;
    let address = api.address;
    // A CAS without an index creates the service, since it does not exist yet.
    let service = service_op("cas", &json!({"ID": "s", "Service": "web"}));
    let keys =
        [("set", "a/1"), ("get-or-empty", "b"), ("check-not-exists", "b"), ("get-tree", "a/")];
    let mut operations = vec![node_op("set", 0), service, check_op("set")];
    operations.extend(keys.map(|(verb, key)| kv_op(verb, key)));

    let results = transact(address, &operations).await.json()["Results"].take();
    let index = send(address, "GET kv/a/1", "").await.index();
    for (position, kind) in ["Node", "Service", "Check", "KV"].into_iter().enumerate() {
        assert_eq!(results[position][kind]["ModifyIndex"], index, "{results}");
    }
    // `check-not-exists` has no result, so these are the results of `set`, `get-or-empty` and
    // `get-tree`. As in Consul, a write does not return its value.
    let values = [3, 4, 5]
        .map(|position| &results[position]["KV"])
        .map(|entry| (&entry["Key"], &entry["Value"]));
    assert_eq!(json!(values), json!([["a/1", null], ["b", null], ["a/1", "dg=="]]));

    let read = transact(address, &[node_op("get", 0), check_op("get")]).await;
    assert_eq!(read.json()["Results"][1]["Check"]["ServiceName"], "web");
    let tags = read.json()["Results"][1]["Check"].get("ServiceTags").cloned();
    assert_eq!(tags, Some(Value::Null));
    assert_eq!(read.header("X-Consul-KnownLeader"), Some("true"));

    // Deleting a service needs only its ID.
    let removals = [service_op("delete", &json!({"ID": "s"})), node_op("delete-cas", index)];
    assert_eq!(transact(address, &removals).await.text(), r#"{"Results":[],"Errors":null}"#);
    // The removals account for one Raft log entry, so the read-only transaction added none.
    assert_eq!(send(address, "GET catalog/nodes", "").await.index(), index + 1);
}

#[tokio::test]
async fn failed_transaction_reports_every_error_and_changes_nothing() {
    let api = InProcessApi::start().await;
    let address = api.address;
    send(address, "PUT kv/k", "old").await;
    let snapshot = async || {
        let keys = send(address, "GET kv/?recurse", "").await;
        let nodes = send(address, "GET catalog/nodes", "").await;
        [keys, nodes].map(|reply| (reply.index(), reply.text()))
    };
    let before = snapshot().await;

    let operations = [
        kv_op("set", "k"),
        kv_op("cas", "k"),
        check_op("set"),
        node_op("set", 0),
        node_op("cas", 1),
        service_op("get", &json!({"ID": "s"})),
        kv_op("lock", "l"),
        kv_op("unlock", "l"),
    ];
    let reply = transact(address, &operations).await;
    let errors = json!([
        {"OpIndex": 1, "What": r#"failed to set key "k", index is stale"#},
        {"OpIndex": 2, "What": "Missing node registration"},
        {"OpIndex": 4, "What": r#"failed to set node "x", index is stale"#},
        {"OpIndex": 5, "What": r#"service "s" on node "x" doesn't exist"#},
        {"OpIndex": 6, "What": "missing session"},
        {"OpIndex": 7, "What": "missing session"},
    ]);
    assert_eq!((reply.status, reply.json()), (409, json!({"Results": null, "Errors": errors})));

    // A service `delete` without an ID must fail, rather than delete the whole node.
    let invalid = [kv_op("set", "k"), kv_op("SET", "k"), service_op("delete", &json!({}))];
    let errors = transact(address, &invalid).await.json()["Errors"].take();
    assert_eq!(errors[0]["What"], r#"unknown KV verb "SET""#);
    assert_eq!(errors[1]["What"], "Must provide service ID");
    assert_eq!(snapshot().await, before);
}

#[tokio::test]
async fn transaction_limits_are_enforced() {
    let api = InProcessApi::start().await;
    let address = api.address;
    let sets = |count| json!(vec![kv_op("set", "k"); count]).to_string();
    let set_of_size = |bytes: usize| {
        let value = data_encoding::BASE64.encode(&vec![0; bytes]);
        json!([{"kv": {"verb": "set", "key": "k", "value": value, "Session": null}, "Node": null}])
            .to_string()
    };
    let reads = json!(vec![kv_op("get", "k"); 128]).to_string();

    for (body, expected) in [
        ("[]", "200"),
        ("{}", "400 Failed to parse body"),
        ("null", "200"),
        (&sets(128), "200"),
        (&set_of_size(524_288), "200"),
        // The key now holds 512 KiB, and 128 copies of that value exceed the size limit on a
        // transaction's results.
        (&reads, "500 the transaction has succeeded, but its results cannot be returned"),
        (&sets(129), "413 Transaction contains too many operations (129 > 128)"),
        (&set_of_size(524_289), r#"413 Value for key "k" is too large"#),
        ("[null]", "400 Failed to parse body"),
        (r#"[{"Foo": 1}]"#, r#"400 Failed to parse body: json: unknown field "Ops[0].Foo""#),
        (r#"[{"KV": {"Verb": "set", "Key": "k", "Value": "!"}}]"#, "400 Failed to parse body"),
    ] {
        let actual = status_and_text(address, "PUT txn", body).await;
        assert!(actual.starts_with(expected), "{expected}: {actual:.200}");
    }
}

#[tokio::test]
async fn size_limit_on_results_also_applies_to_catalog_entries() {
    let api = InProcessApi::start().await;
    let check = json!({"Node": "x", "CheckID": "c", "Output": "o".repeat(500_000)});
    let set = json!({"Check": {"Verb": "set", "Check": check}});
    assert_eq!(transact(api.address, &[node_op("set", 0), set]).await.status, 200);
    let reply = transact(api.address, &vec![check_op("get"); 128]).await;
    assert!(reply.status == 500 && reply.text().contains("its results cannot be returned"));
}

#[tokio::test]
async fn value_may_be_a_list_of_bytes() {
    let api = InProcessApi::start().await;
    let set = |value: Value| [json!({"KV": {"Verb": "set", "Key": "k", "Value": value}})];
    // This is longer than any other list in a request may be.
    let bytes = vec![b'v'; 2_000];
    assert_eq!(transact(api.address, &set(json!(bytes))).await.status, 200);
    for invalid in [json!([256]), json!([-1]), json!(["v"])] {
        assert_eq!(transact(api.address, &set(invalid)).await.status, 400);
    }
    let stored = send(api.address, "GET kv/k?raw", "").await.text();
    assert_eq!(stored.as_bytes(), bytes);
}

#[tokio::test]
async fn durations_of_a_check_are_taken_under_their_older_names() {
    let api = InProcessApi::start().await;
    let definition =
        json!({"TCP": "a:1", "IntervalDuration": "5s", "Timeout": "2s", "TimeoutDuration": "9s"});
    let check = json!({"Node": "x", "CheckID": "c", "Definition": definition});
    let set = json!({"Check": {"Verb": "set", "Check": check}});

    let reply = transact(api.address, &[node_op("set", 0), set]).await;

    // `IntervalDuration` is the older name of `Interval`. If both names are given, as for the
    // timeout, the current name wins.
    let stored = &reply.json()["Results"][1]["Check"]["Definition"];
    assert_eq!(*stored, json!({"TCP": "a:1", "Interval": "5s", "Timeout": "2s"}));
}
