//! Two servers apply histories (sequences of writes) that differ only in the names and contents of
//! hidden objects. Every method must then give a caller the same response at both servers,
//! including its Raft index.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use herald_api::methods::fixture::{CallResult, Fixture, Tree};
use herald_api::wire;
use herald_msgpack::Writer;
use herald_store::coordinate::NodeCoordinate;
use herald_store::{Operation, catalog};
use herald_types::{Coordinate, RequestContext};

use super::{methods, start_server};

/// Each history uses two of these names, for objects of every type.
const HIDDEN: [&str; 3] = ["closed-0", "closed-1", "closed-2"];
const RESOURCES: [&str; 5] = ["key", "node", "query", "service", "session"];
/// The methods about the servers themselves, whose responses have clocks and ports.
const ABOUT_SERVERS: [&str; 2] = ["Operator.", "Status."];

async fn call(fixture: &Fixture, method: &str, token: &str, mut request: Value) -> CallResult {
    request["Datacenter"] = "dc1".into();
    request["Token"] = token.into();
    let mut body = Vec::new();
    wire::json::write(&request, &mut Writer::old_dialect(&mut body));
    fixture.call(method, &body).await
}

/// Calls `method` with the management token, `root`. The call must succeed.
async fn write(fixture: &Fixture, method: &str, request: Value) {
    call(fixture, method, "root", request).await.unwrap();
}

/// Returns the address of a node, which follows from its name so that it can be guessed.
fn address(node: &str) -> String {
    format!("10.0.{}.{}", node.len(), node.bytes().last().unwrap_or(1))
}

/// Registers an instance with a check. The instance's `content` becomes its metadata and output.
async fn register(fixture: &Fixture, node: &str, mut service: Value, status: &str, content: &str) {
    service["Meta"] = json!({"content": content});
    let id = &service["ID"];
    let check = json!({"CheckID": id, "ServiceID": id, "Status": status, "Output": content});
    let request =
        json!({"Node": node, "Address": address(node), "Service": service, "Check": check});
    write(fixture, "Catalog.Register", request).await;
}

/// Gives `node` a network coordinate that is `seconds` away from the origin.
async fn locate(fixture: &Fixture, node: &str, seconds: f64) {
    let vector = [seconds, 0., 0., 0., 0., 0., 0., 0.];
    let location = NodeCoordinate {
        node: node.parse().unwrap(),
        // The numbers are the error, the adjustment and the height.
        coordinate: Coordinate::new(&vector, 0.1, 0.0, 0.0).unwrap(),
    };
    fixture.write(Operation::Coordinate(vec![location])).await;
}

async fn put_key_and_query(fixture: &Fixture, name: &str, service: &str) {
    let entry = json!({"Op": "set", "DirEnt": {"Key": format!("{name}/key")}});
    write(fixture, "KVS.Apply", entry).await;
    let query = json!({"Op": "create", "Query": {"Name": name, "Service": {"Service": service}}});
    write(fixture, "PreparedQuery.Apply", query).await;
}

/// Starts a server with the visible objects, whose names start with `open`, and two tokens that may
/// read them. The token `allowed` may read only names that start with `open`. The token `denied`
/// may read all names except those that start with `closed`.
async fn visible_history() -> Fixture {
    let fixture = start_server().await.with_acls(herald_config::RULE_PARSER);
    // Make this server add a timestamp to every command.
    fixture.raft().set_timestamp_rule(|_| true);
    // The server refuses an unknown token only once it has stored its built-in ACL objects. Wait
    // for that, so that all later writes get the same Raft indexes at both servers.
    let refused = call(&fixture, "KVS.Get", "unknown", json!({"Key": "a"})).await;
    refused.unwrap_err();

    let rules = |prefix: &str, policy: &str| {
        let rule =
            |resource| format!("{resource}_prefix \"{prefix}\" {{ policy = \"{policy}\" }}\n");
        RESOURCES.map(rule).concat()
    };
    let operator = "operator = \"read\"\n".to_owned();
    let allowed = operator.clone() + &rules("open", "read");
    fixture.grant("allowed", &allowed).await;
    let denied = operator + &rules("", "read") + &rules("closed", "deny");
    fixture.grant("denied", &denied).await;

    for (node, status, seconds) in [("open-0", "passing", 0.0), ("open-1", "warning", 1.0)] {
        let web = json!({"ID": "open-web", "Service": "open-web", "Tags": ["a", "b", "c"]});
        register(&fixture, node, web, status, "visible").await;
        locate(&fixture, node, seconds).await;
    }
    let db = json!({"ID": "open-db", "Service": "open-db"});
    register(&fixture, "open-1", db, "passing", "visible").await;
    let unreachable = catalog::Operation::SetUnreachable("open-0".parse().unwrap(), true);
    fixture.write(unreachable).await;
    put_key_and_query(&fixture, "open-web", "open-db").await;
    fixture
}

/// Adds hidden objects with `names` and random contents. The number and order of the writes are fixed.
async fn add_hidden(fixture: &Fixture, names: &[&str], rng: &mut StdRng) {
    for &name in names {
        for (node, service) in [(name, name), (name, "open-web"), ("open-0", name)] {
            let mut instance = json!({"ID": format!("{name}-{service}"), "Service": service});
            // Only hidden services get random tags. A reader of a service may also read its
            // tags, even those of an instance on a hidden node.
            if service == name {
                instance["Tags"] = json!(HIDDEN[..rng.random_range(0..=HIDDEN.len())]);
            }
            let status = ["passing", "warning", "critical"][rng.random_range(0..3)];
            let content = HIDDEN[rng.random_range(0..HIDDEN.len())];
            register(fixture, node, instance, status, content).await;
        }
        locate(fixture, name, rng.random_range(0.0..1.0)).await;
        put_key_and_query(fixture, name, name).await;
        let session = json!({"Op": "create", "Session": {"Node": name}});
        write(fixture, "Session.Apply", session).await;
    }
}

/// Returns requests for `method` that guess at the hidden name `guess` in every position.
fn requests(method: &str, guess: &str) -> Vec<Value> {
    let upper_case = guess.to_uppercase();
    // Each pair is a node name, and the name of a service, key or query.
    let subjects = [
        (guess, guess),
        (&*upper_case, &*upper_case),
        ("open-0", guess),
        (guess, "open-web"),
        ("", guess),
        ("", "open-web"),
    ];
    let mut requests = Vec::new();
    for (node, name) in subjects {
        let id = format!("{guess}-{name}");
        let request = json!({
            "Node": node, "Address": address(node), "ServiceName": name, "ServiceID": id, "Key": name,
            "Prefix": name, "QueryIDOrName": name, "State": "critical", "Source": {"Node": guess},
        });
        // Each variant holds fields that are added to `request`, or that replace its fields.
        let variants = match method {
            // Filter type 2 selects only passing instances.
            "Health.ServiceNodes" => json!([{}, {"HealthFilterType": 2}]),
            "Catalog.NodeServiceList" => json!([{}, {"Filter": format!("Service == `{name}`")}]),
            "Catalog.Register" => json!([
                {},
                {"SkipNodeUpdate": true},
                {"Service": {"Service": "new"}},
                {"SkipNodeUpdate": true, "Check": {"CheckID": "new", "ServiceID": id}},
            ]),
            "Internal.History" => json!([{}, {"Limit": 2}]),
            "Internal.ServiceHealth" => json!([{}, {"Meta": guess}]),
            "Session.Apply" => json!([{"Op": "create", "Session": {"Node": node}}]),
            "Txn.Apply" => json!([
                {"Ops": [{"Node": {"Verb": "set", "Node": {"Node": node, "Address": address(node)}}}]},
                {"Ops": [{"Service": {"Verb": "delete", "Node": node, "Service": {"ID": id}}}]},
            ]),
            "Txn.Read" => json!([
                {"Ops": [{"KV": {"Verb": "get", "DirEnt": {"Key": format!("{name}/key")}}}]},
                {"Ops": [{"Node": {"Verb": "get", "Node": {"Node": node}}}]},
                {"Ops": [{"Service": {"Verb": "get", "Node": node, "Service": {"ID": id}}}]},
                {"Ops": [{"Check": {"Verb": "get", "Check": {"Node": node, "CheckID": id}}}]},
            ]),
            _ => json!([{}]),
        };
        for variant in variants.as_array().unwrap() {
            let mut request = request.clone();
            let fields = request.as_object_mut().unwrap();
            fields.extend(variant.as_object().unwrap().clone());
            requests.push(request);
        }
    }
    requests
}

/// Returns a response without what differs between two runs of the same history: times and random IDs.
async fn observe(fixture: &Fixture, method: &str, token: &str, request: Value) -> Tree {
    let context = RequestContext::with_token(Some(token.into()));
    let permissions = fixture.api().authorize(&context, &[]).await.unwrap();
    let accessor = permissions.accessor.as_deref().unwrap();
    let mut bytes = match call(fixture, method, token, request).await {
        Ok(bytes) => bytes,
        Err(error) => return Tree::Other(error.to_string().replace(accessor, "").into()),
    };

    // A transaction has its refusals in its result. They name the token's accessor ID, which
    // differs between the servers, so overwrite it.
    let mut windows = bytes.windows(accessor.len());
    if let Some(start) = windows.position(|window| window == accessor.as_bytes()) {
        bytes[start..start + accessor.len()].fill(b'0');
    }

    // The closure returns whether to keep a field.
    Tree::parse(&bytes).filtered(&|key, _| match key {
        "Time" | "Since" => false,
        "ID" => !method.starts_with("PreparedQuery."),
        _ => true,
    })
}

/// This calls every method in the table, so it covers a new one too.
#[tokio::test]
async fn hidden_objects_change_no_response() {
    let seed: u64 = match std::env::var("HERALD_SEED") {
        Ok(given) => given.parse().unwrap(),
        Err(_) => rand::random(),
    };
    let mut rng = StdRng::seed_from_u64(seed);
    let first = visible_history().await;
    let second = visible_history().await;
    add_hidden(&first, &HIDDEN[..2], &mut rng).await;
    add_hidden(&second, &HIDDEN[1..], &mut rng).await;
    let differs = async |method: &str, token: &str, request: &Value| {
        observe(&first, method, token, request.clone()).await
            != observe(&second, method, token, request.clone()).await
    };

    let mut leaks = Vec::new();
    for method in methods() {
        if ABOUT_SERVERS.iter().any(|prefix| method.starts_with(prefix)) {
            continue;
        }
        for request in HIDDEN.into_iter().flat_map(|guess| requests(method, guess)) {
            for token in ["allowed", "denied"] {
                if differs(method, token, &request).await {
                    leaks.push(format!("{method} as {token}: {request}"));
                }
            }
        }
    }

    assert!(leaks.is_empty(), "HERALD_SEED={seed}\n{}", leaks.join("\n"));
    // A management token does see that the histories differ.
    for method in ["Health.ServiceNodes", "KVS.ListKeys", "Session.NodeSessions"] {
        let request = &requests(method, HIDDEN[0])[0];
        assert!(differs(method, "root", request).await, "{method}");
    }
}

#[tokio::test]
async fn hidden_values_do_not_count_towards_the_size_of_a_transaction() {
    let fixture = visible_history().await;
    let entry = json!({"Key": "closed", "Value": "x".repeat(500_000)});
    write(&fixture, "KVS.Apply", json!({"Op": "set", "DirEnt": entry})).await;
    let get = json!({"KV": {"Verb": "get", "DirEnt": {"Key": "closed"}}});
    let request = json!({"Ops": vec![get; 128]});

    // For `root`, the 128 copies of the value exceed the size limit on a transaction's results.
    assert!(call(&fixture, "Txn.Read", "root", request.clone()).await.is_err());
    assert!(call(&fixture, "Txn.Read", "allowed", request).await.is_ok());
}
