//! Tests of prepared queries over the agent RPC: calls recorded from Consul, permissions and
//! unreachable nodes.

use serde_json::{Value, json};

use herald_msgpack::{Reader, Writer};
use herald_rpc::ServiceError;
use herald_store::catalog::Operation;

use crate::methods::fixture::{Fixture, Tree, from_msgpack, recorded_calls};
use crate::wire;

/// The length of a UUID as text.
const ID_BYTES: usize = 36;
/// The sequence number of the first call in the agent's recording that finds its query deleted.
const FIRST_CALL_AFTER_DELETION: u64 = 204;

/// Calls `method` in the fixture's datacenter, with the request and the response as JSON.
pub(super) async fn call(
    fixture: &Fixture,
    method: &str,
    mut request: Value,
) -> Result<Value, ServiceError> {
    request["Datacenter"] = fixture.service.api.datacenter().as_str().into();
    let mut body = Vec::new();
    wire::json::write(&request, &mut Writer::old_dialect(&mut body));
    let response = fixture.call(method, &body).await;
    response.map(|bytes| value(&bytes))
}

/// Converts msgpack to JSON.
pub(super) fn value(bytes: &[u8]) -> Value {
    wire::json::read(&mut Reader::new(bytes)).unwrap()
}

/// Registers the instances of a recorded response.
pub(super) async fn register_rows(fixture: &Fixture, response: &Value) {
    for row in response["Nodes"].as_array().into_iter().flatten() {
        if !row["Service"].is_object() {
            continue;
        }
        let mut entry = row["Node"].clone();
        entry["NodeMeta"] = row["Node"]["Meta"].clone();
        entry["Service"] = row["Service"].clone();
        entry["Checks"] = row["Checks"].clone();
        call(fixture, "Catalog.Register", entry).await.unwrap();
    }
}

/// Replaces every occurrence of one ID with another.
fn replace_id(bytes: &[u8], old: &str, new: &str) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    while let Some(offset) = bytes.windows(ID_BYTES).position(|window| window == old.as_bytes()) {
        bytes[offset..offset + ID_BYTES].copy_from_slice(new.as_bytes());
    }
    bytes
}

#[tokio::test]
async fn responses_match_the_recordings() {
    // Raft indexes and empty `TaggedAddresses` are not compared. If there are no tagged addresses,
    // herald returns an empty map, as agents expect. The recordings can have nil there, because the
    // client that made the recorded calls omitted the field.
    let is_compared = |key: &str, item: &Tree| {
        !(key.ends_with("Index") || key == "TaggedAddresses" && item.is_nil_or_empty())
    };
    let normalize = |bytes: &[u8]| Tree::parse(bytes).filtered(&is_compared);
    let mut compared = 0;
    for file in ["agent_preparedquery.json", "check_preparedquery.json"] {
        let mut fixture = Fixture::new().await;
        // The current query's ID in the recording, and its ID on this server.
        let mut recorded_id = String::new();
        let mut own_id = String::new();
        for recorded in recorded_calls(file) {
            let is_create = value(&recorded.request)["Op"] == "create";
            // Each `create` call starts a separate part of the recording, made on a different
            // catalog.
            if is_create {
                fixture = Fixture::new().await;
            }
            register_rows(&fixture, &value(&recorded.response)).await;
            // The agent's recording is missing the call that deletes this query.
            if recorded.sequence == FIRST_CALL_AFTER_DELETION {
                let delete = json!({"Op": "delete", "Query": {"ID": own_id}});
                call(&fixture, "PreparedQuery.Apply", delete).await.unwrap();
            }

            let request = replace_id(&recorded.request, &recorded_id, &own_id);
            let answer = fixture.call(&recorded.method, &request).await;

            if is_create {
                recorded_id = from_msgpack(&recorded.response);
                own_id = from_msgpack(answer.as_ref().unwrap());
            }
            let expected = match &*recorded.error {
                "" => Ok(normalize(&replace_id(&recorded.response, &recorded_id, &own_id))),
                error => Err(error.to_owned()),
            };
            let actual = answer.map(|bytes| normalize(&bytes)).map_err(|error| error.to_string());
            assert_eq!(actual, expected, "{file} {}", recorded.sequence);
            compared += 1;
        }
    }
    assert_eq!(compared, 21);
}

/// Registers `db` on the nodes `a` and `b`, and a query `q` for it that stores `token`. Returns the
/// server and the query's ID.
async fn with_query(token: &str) -> (Fixture, Value) {
    let fixture = Fixture::new().await;
    for node in ["a", "b"] {
        let entry = json!({"Node": node, "Address": "10.0.0.1", "Service": {"Service": "db"}});
        call(&fixture, "Catalog.Register", entry).await.unwrap();
    }
    let query = json!({"Name": "q", "Token": token, "Service": {"Service": "db"}});
    let id = call(&fixture, "PreparedQuery.Apply", json!({"Op": "create", "Query": query})).await;
    (fixture, id.unwrap())
}

/// As `with_query`, with ACLs. The secret of each token is the list of its permissions, such as
/// `query:read`. The token `none` has no permission, and `root` has all.
async fn with_query_and_acl(token: &str) -> (Fixture, Value) {
    let (fixture, id) = with_query(token).await;
    let fixture = fixture.with_acls(crate::methods::fixture::RULE_PARSER);
    fixture.grant("none", "").await;
    for secret in
        ["query:read", "query:write", "node:read", "service:read", "node:read service:read"]
    {
        let rules = secret.split(' ').map(|permission| {
            let (resource, access) = permission.split_once(':').unwrap();
            format!("{resource}_prefix \"\" {{ policy = \"{access}\" }}")
        });
        fixture.grant(secret, &rules.collect::<Vec<_>>().join("\n")).await;
    }
    (fixture, id)
}

/// Executes the query `q` with `token`, and returns the names of the nodes in the result.
async fn nodes(fixture: &Fixture, token: &str) -> Vec<Value> {
    let request = json!({"QueryIDOrName": "q", "Token": token, "Source": {"Node": "a"}});
    let result = call(fixture, "PreparedQuery.Execute", request).await.unwrap();
    let rows = result["Nodes"].as_array().unwrap().iter();
    rows.map(|row| row["Node"]["Node"].clone()).collect()
}

#[tokio::test]
async fn readers_see_a_query_but_only_management_sees_its_token() {
    let (fixture, id) = with_query_and_acl("secret").await;
    // Each method, with the JSON pointer to the query's token in its response, and the outcome for
    // a caller without any permission. `Ok(None)` is a response without the query.
    for (method, token_pointer, without_permission) in [
        ("PreparedQuery.List", "/Queries/0/Token", Ok(None)),
        (
            "PreparedQuery.Get",
            "/Queries/0/Token",
            Err("'query:read' on a name that it may not read"),
        ),
        ("PreparedQuery.Explain", "/Query/Token", Err("Query not found")),
    ] {
        let visible_token = async |token: &str| {
            let request = json!({"QueryID": id, "QueryIDOrName": "q", "Token": token});
            call(&fixture, method, request).await.map(|reply| reply.pointer(token_pointer).cloned())
        };
        let outcome = visible_token("none").await;
        match without_permission {
            Ok(expected) => assert_eq!(outcome, Ok(expected), "{method}"),
            Err(reason) => assert!(outcome.unwrap_err().to_string().ends_with(reason), "{method}"),
        }
        for token in ["query:read", "query:write"] {
            assert_eq!(visible_token(token).await, Ok(Some("<hidden>".into())), "{method}");
        }
        assert_eq!(visible_token("root").await, Ok(Some("secret".into())), "{method}");
    }
}

#[tokio::test]
async fn only_writers_can_change_a_query() {
    let (fixture, id) = with_query_and_acl("").await;
    for (verb, id, name) in
        [("create", &Value::Null, "r"), ("update", &id, "q"), ("delete", &id, "")]
    {
        let query = json!({"ID": id, "Name": name, "Service": {"Service": "web"}});
        let apply = |token| json!({"Op": verb, "Query": query, "Token": token});
        let denied = call(&fixture, "PreparedQuery.Apply", apply("query:read")).await;
        assert!(denied.unwrap_err().to_string().contains("'query:write'"), "{verb}");
        call(&fixture, "PreparedQuery.Apply", apply("query:write")).await.unwrap();
    }
}

#[tokio::test]
async fn query_token_replaces_the_callers_token() {
    let (fixture, _) = with_query_and_acl("").await;
    assert_eq!(nodes(&fixture, "node:read service:read").await, ["a", "b"]);

    // This token may read neither the query nor its service.
    let request = json!({"QueryIDOrName": "q", "Token": "node:read"});
    let hidden = call(&fixture, "PreparedQuery.Execute", request).await;
    assert!(hidden.unwrap_err().to_string().ends_with("Query not found"));
    // This token may know of the service, so it gets a result, but may read none of the nodes.
    assert!(nodes(&fixture, "service:read").await.is_empty());

    // With a token stored in the query, even an anonymous caller sees the instances.
    let (fixture, _) = with_query_and_acl("node:read service:read").await;
    assert_eq!(nodes(&fixture, "").await, ["a", "b"]);
}

#[tokio::test]
async fn unreachable_nodes_are_selected_only_if_there_are_no_others() {
    let (fixture, _) = with_query("").await;
    let mark_unreachable = |node: &str| Operation::SetUnreachable(node.parse().unwrap(), true);
    fixture.write(mark_unreachable("a")).await;
    assert_eq!(nodes(&fixture, "").await, ["b"]);
    fixture.write(mark_unreachable("b")).await;
    assert_eq!(nodes(&fixture, "").await, ["a", "b"]);
}
