use super::*;
use crate::fixture::{FakeServer, INDEX, Reply, key};

const ID: &str = "shop:web:10.1.0.1:80";

fn instance(health: Health) -> Instance {
    let template = Template {
        name: "web".to_owned(),
        tags: vec!["k8s".to_owned()],
        meta: [("team".to_owned(), "x".to_owned())].into(),
        weight: 3,
    };
    Instance {
        template: template.into(),
        address: "10.1.0.1".to_owned(),
        port: 80,
        ports: vec![NamedPort { name: "http".to_owned(), port: 80, is_default: true }],
        locality: Some(Locality { region: "eu".to_owned(), zone: "a".to_owned() }),
        health,
    }
}

/// Returns the operations of the transaction that writes `instance`.
async fn operations(instance: Option<Instance>, node_state: NodeState) -> Value {
    let server = FakeServer::start(Vec::new());
    server.catalog().write(&[(ID.to_owned(), instance)], node_state).await.unwrap();
    server.received().remove(0).body
}

async fn write_error(reply: Reply) -> WriteError {
    let server = FakeServer::start(vec![reply]);
    server.catalog().write(&[], NodeState::Exists).await.unwrap_err()
}

/// Reads a catalog that gives these responses for the checks and for the node.
async fn read(checks: &Value, node: &Value) -> Option<BTreeMap<Key, Instances>> {
    let server = FakeServer::start(vec![Reply::ok(checks), Reply::ok(node)]);
    server.catalog().read().await.unwrap()
}

#[tokio::test]
async fn transaction_checks_the_lock_first() {
    let expected = json!([
        {"KV": {"Verb": "check-session", "Key": "lock", "Session": "s1"}},
        {"Service": {"Verb": "delete", "Node": "k8s", "Service": {"ID": ID}}},
    ]);
    assert_eq!(operations(None, NodeState::Exists).await, expected);
}

#[tokio::test]
async fn missing_node_is_created_before_its_instances() {
    // The node is the operation after the check of the lock.
    let node = &operations(None, NodeState::Missing).await[1]["Node"]["Node"];
    assert_eq!(node["Node"], "k8s");
    assert_eq!(node["Meta"]["external-source"], "kubernetes");
}

#[tokio::test]
async fn largest_write_has_the_128_operations_that_a_transaction_allows() {
    let server = FakeServer::start(Vec::new());
    let changes = vec![(ID.to_owned(), Some(instance(TERMINATING))); MAX_CHANGES];
    server.catalog().write(&changes, NodeState::Missing).await.unwrap();
    assert_eq!(server.received()[0].body.as_array().unwrap().len(), 128);
}

#[tokio::test]
async fn only_a_terminating_pod_is_drained() {
    let not_ready = Health::new(Status::Critical, "not ready");
    for (health, verb) in [(TERMINATING, "set"), (not_ready, "delete")] {
        // The operations are: the lock, the instance, its check, and its drain.
        let drain = &operations(Some(instance(health)), NodeState::Exists).await[3]["Check"];
        assert_eq!(drain["Verb"], verb);
        assert_eq!(drain["Check"]["CheckID"], format!("_service_drain:{ID}"));
    }
}

#[tokio::test]
async fn written_instance_reads_back_unchanged() {
    let written = instance(Health::new(Status::Warning, "slow"));
    let sent = operations(Some(written.clone()), NodeState::Exists).await;
    // Serve the check (operation 2) and the instance (operation 1) back as the catalog's content.
    let checks = json!([sent[2]["Check"]["Check"]]);
    let node = json!({"Services": {ID: sent[1]["Service"]["Service"]}});

    let found = read(&checks, &node).await.unwrap();

    assert_eq!(found[&key("web")][ID], written);
}

#[tokio::test]
async fn missing_node_differs_from_an_empty_one() {
    assert_eq!(read(&json!([]), &Value::Null).await, None);
    assert_eq!(read(&json!([]), &json!({"Services": null})).await, Some(BTreeMap::new()));
}

#[tokio::test]
async fn unreadable_row_without_a_check_is_kept_so_that_it_is_replaced() {
    let found = read(&json!([]), &json!({"Services": {ID: {"Port": "eighty"}}})).await.unwrap();
    let row = &found[&key("web")][ID];
    assert_eq!(*row.template, Template::default());
    assert_eq!(row.health.status, Status::Critical);
}

#[tokio::test]
async fn failure_of_the_first_operation_means_that_the_lock_is_lost() {
    let lost = write_error(Reply::failed_operation(0, "other session")).await;
    assert!(matches!(lost, WriteError::LockLost(reason) if reason == "other session"));
    let rejected = write_error(Reply::failed_operation(1, "bad name")).await;
    assert!(matches!(rejected, WriteError::Rejected(reason) if reason == "bad name"));
}

#[tokio::test]
async fn only_a_refusal_proves_that_nothing_was_written() {
    for status in [400, 403, 409, 413] {
        let error = write_error(Reply { status, body: "no".to_owned() }).await;
        assert!(matches!(error, WriteError::Rejected(reason) if reason == "no"), "{status}");
    }
    for status in [404, 429, 500, 503] {
        let error = write_error(Reply { status, body: "no".to_owned() }).await;
        assert!(matches!(error, WriteError::Unknown(_)), "{status}");
    }
}

#[tokio::test]
async fn wait_blocks_on_the_known_index_and_returns_the_new_one() {
    let server = FakeServer::start(Vec::new());
    assert_eq!(server.catalog().wait_for_change(3).await.unwrap(), INDEX);
    assert!(server.received()[0].path.starts_with("/v1/health/node/k8s?index=3&wait=60s&"));
}
