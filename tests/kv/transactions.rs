//! Transactions over keys and the catalog.

use serde_json::{Value, json};

use super::{on_key, said, send, transact};
use crate::support::parts::Parts;

fn on_node(verb: &str, index: u64) -> Value {
    let node = json!({"Node": "x", "Address": "10.0.0.1", "ModifyIndex": index});
    json!({"Node": {"Verb": verb, "Node": node}})
}

fn on_service(verb: &str, service: &Value) -> Value {
    json!({"Service": {"Verb": verb, "Node": "x", "Service": service}})
}

fn on_check(verb: &str) -> Value {
    json!({"Check": {"Verb": verb, "Check": {"Node": "x", "CheckID": "c", "ServiceID": "s"}}})
}

#[tokio::test]
async fn operations_see_each_other_and_share_one_index() {
    let parts = Parts::start().await;
    let at = parts.address;
    let service = on_service("cas", &json!({"ID": "s", "Service": "web"}));
    let keys = [
        ("set", "a/1"),
        ("get-or-empty", "b"),
        ("check-not-exists", "b"),
        ("get-tree", "a/"),
    ];
    let mut operations = vec![on_node("set", 0), service, on_check("set")];
    operations.extend(keys.map(|(verb, key)| on_key(verb, key)));
    let results = transact(at, &operations).await.json()["Results"].take();
    let index = send(at, "GET kv/a/1", "").await.index();
    for (place, kind) in ["Node", "Service", "Check", "KV"].into_iter().enumerate() {
        assert_eq!(results[place][kind]["ModifyIndex"], index, "{results}");
    }
    let values = [3, 4, 5]
        .map(|place| &results[place]["KV"])
        .map(|it| (&it["Key"], &it["Value"]));
    assert_eq!(
        json!(values),
        json!([["a/1", null], ["b", null], ["a/1", "dg=="]])
    );

    let read = transact(at, &[on_node("get", 0), on_check("get")]).await;
    assert_eq!(read.json()["Results"][1]["Check"]["ServiceName"], "web");
    assert_eq!(read.header("X-Consul-KnownLeader"), Some("true"));
    // A service ID alone is enough, and the preceding reads added no log entry.
    let removals = [
        on_service("delete", &json!({"ID": "s"})),
        on_node("delete-cas", index),
    ];
    assert_eq!(
        transact(at, &removals).await.text(),
        r#"{"Results":[],"Errors":null}"#
    );
    assert_eq!(send(at, "GET catalog/nodes", "").await.index(), index + 1);
}

#[tokio::test]
async fn a_failed_transaction_names_every_failure_and_leaves_no_trace() {
    let parts = Parts::start().await;
    let at = parts.address;
    send(at, "PUT kv/k", "old").await;
    let traces = async || {
        let [keys, nodes] = ["GET kv/?recurse", "GET catalog/nodes"].map(|it| send(at, it, ""));
        [keys.await, nodes.await].map(|it| (it.index(), it.text()))
    };
    let before = traces().await;
    let operations = [
        on_key("set", "k"),
        on_key("cas", "k"),
        on_check("set"),
        on_node("set", 0),
        on_node("cas", 1),
        on_service("get", &json!({"ID": "s"})),
    ];
    let reply = transact(at, &operations).await;
    let errors = json!([
        {"OpIndex": 1, "What": r#"failed to set key "k", index is stale"#},
        {"OpIndex": 2, "What": "Missing node registration"},
        {"OpIndex": 4, "What": r#"failed to set node "x", index is stale"#},
        {"OpIndex": 5, "What": r#"service "s" on node "x" doesn't exist"#},
    ]);
    assert_eq!(
        (reply.status, reply.json()),
        (409, json!({"Results": null, "Errors": errors}))
    );

    // A service operation without an ID must not apply to its node.
    let wrong = [
        on_key("set", "k"),
        on_key("SET", "k"),
        on_service("delete", &json!({})),
    ];
    let errors = transact(at, &wrong).await.json()["Errors"].take();
    assert_eq!(errors[0]["What"], r#"unknown KV verb "SET""#);
    assert_eq!(errors[1]["What"], "Must provide service ID");
    assert_eq!(traces().await, before);
}

#[tokio::test]
async fn a_transaction_has_bounds() {
    let parts = Parts::start().await;
    let at = parts.address;
    let sets = |count| json!(vec![on_key("set", "k"); count]).to_string();
    let value = |octets: usize| {
        let value = data_encoding::BASE64.encode(&vec![0; octets]);
        json!([{"kv": {"verb": "set", "key": "k", "value": value, "Session": null}, "Node": null}])
            .to_string()
    };
    let reads = json!(vec![on_key("get", "k"); 128]).to_string();
    for (body, expected) in [
        ("[]", "200"),
        ("{}", "400 Failed to parse body"),
        ("null", "200"),
        (&sets(128), "200"),
        (&value(524_288), "200"),
        (
            &reads,
            "500 the transaction has succeeded, but its results cannot be given",
        ),
        (
            &sets(129),
            "413 Transaction contains too many operations (129 > 128)",
        ),
        (&value(524_289), r#"413 Value for key "k" is too large"#),
        ("[null]", "400 Failed to parse body"),
        (
            r#"[{"Foo": 1}]"#,
            r#"400 Failed to parse body: json: unknown field "Ops[0].Foo""#,
        ),
        (
            r#"[{"KV": {"Verb": "set", "Key": "k", "Value": "!"}}]"#,
            "400 Failed to parse body",
        ),
    ] {
        let found = said(at, "PUT txn", body).await;
        assert!(found.starts_with(expected), "{expected}: {found:.200}");
    }
}

#[tokio::test]
async fn entries_of_the_catalog_count_towards_the_bound_of_results() {
    let parts = Parts::start().await;
    let check = json!({"Node": "x", "CheckID": "c", "Output": "o".repeat(500_000)});
    let set = json!({"Check": {"Verb": "set", "Check": check}});
    assert_eq!(
        transact(parts.address, &[on_node("set", 0), set])
            .await
            .status,
        200
    );
    let reply = transact(parts.address, &vec![on_check("get"); 128]).await;
    assert!(reply.status == 500 && reply.text().contains("its results cannot be given"));
}
