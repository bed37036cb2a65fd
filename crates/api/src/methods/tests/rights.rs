//! Checks that every method consults the authorizer, and returns or changes only what it allows.

use std::sync::Arc;

use serde_json::{Value, json};

use herald_base::msgpack::Writer;
use herald_rpc::{CallResult, Fault};
use herald_store::Operation;
use herald_store::coordinate::Location;
use herald_types::Coordinate;

use crate::methods::METHODS;
use crate::methods::fixture::Fixture;
use crate::{Authorizer, Grants, Right, wire};

/// Treats a token as a name, and allows everything except that name. Rejects anonymous callers.
#[derive(Debug)]
struct AllBut(String);

impl Authorizer for AllBut {
    fn grants(self: Arc<Self>, token: Option<&str>) -> Option<Arc<dyn Grants>> {
        Some(Arc::new(Self(token?.to_owned())))
    }
}

impl Grants for AllBut {
    fn allow(&self, right: Right<'_>) -> bool {
        right.name != self.0
    }
}

/// Calls `method` with a request that is valid for every method, about the service `vault` on the
/// node `safe`.
async fn call(fixture: &Fixture, method: &str, token: &str, more: Value) -> CallResult {
    let mut request = json!({
        "Datacenter": "dc1", "Token": token, "Node": "safe", "Address": "10.0.0.1", "State": "any",
        "ServiceName": "vault", "Service": {"ID": "v", "Service": "vault", "Meta": {"dns-failover": "dc2"}},
        "Name": "safe",
        "Check": {"CheckID": "c", "ServiceID": "v"}, "Coord": {"Vec": vec![0; 8]}, "Operation": "list",
        "ID": "00000000-0000-4000-8000-000000000001", "Key": "safe", "DirEnt": {"Key": "safe"},
    });
    match method {
        "KVS.Apply" => request["Op"] = "set".into(),
        "Session.Apply" => {
            (request["Op"], request["Session"]) = ("create".into(), json!({"Node": "safe"}));
        }
        "PreparedQuery.Apply" => {
            request["Op"] = "create".into();
            request["Query"] = json!({"Name": "safe", "Service": {"Service": "web"}});
        }
        "PreparedQuery.ExecuteRemote" => request["Query"] = json!({"Service": {"Service": "web"}}),
        "Txn.Apply" | "Txn.Read" => {
            request["Ops"] = json!([{"KV": {"Verb": "get", "DirEnt": {"Key": "safe"}}}]);
        }
        _ => {}
    }
    for (key, value) in more.as_object().into_iter().flatten() {
        request[key] = value.clone();
    }
    let mut body = Vec::new();
    wire::json::write(&request, &mut Writer::old(&mut body));
    fixture.call(method, &body).await
}

async fn guarded() -> Fixture {
    let mut fixture = Fixture::new().await;
    let server = fixture.methods.api.server().unwrap();
    server.raft.stamp_commands_if(|_| true);
    for method in ["Catalog.Register", "KVS.Apply", "Session.Apply"] {
        call(&fixture, method, "", Value::Null).await.unwrap();
    }
    let location = Location {
        node: "safe".parse().unwrap(),
        coordinate: Coordinate::START,
    };
    fixture.write(Operation::Coordinate(vec![location])).await;
    fixture.methods.api = fixture
        .methods
        .api
        .guarded_by(Arc::new(AllBut(String::new())));
    fixture
}

#[tokio::test]
async fn no_method_answers_an_unknown_token() {
    let fixture = guarded().await;
    let applied = fixture.methods.api.reader().applied();
    for (method, _) in METHODS {
        let answer = call(&fixture, method, "", Value::Null).await;
        assert_eq!(
            answer,
            Err(Fault::Answer("ACL not found".into())),
            "{method}"
        );
    }
    assert_eq!(fixture.methods.api.reader().applied(), applied);
}

#[tokio::test]
async fn no_read_shows_a_name_that_the_token_may_not_read() {
    let fixture = guarded().await;
    for (name, expected) in [("safe", 23), ("vault", 15)] {
        let mut showing = 0;
        for (method, _) in METHODS
            .iter()
            .filter(|(method, _)| *method != "Catalog.Deregister")
        {
            let shows = async |token| {
                let answer = call(&fixture, method, token, Value::Null).await;
                String::from_utf8_lossy(&answer.unwrap_or_default()).contains(name)
            };
            showing += usize::from(shows("other").await);
            assert!(!shows(name).await, "{method} shows {name}");
        }
        assert!(showing >= expected, "{showing} reads show {name} at all");
    }
}

#[tokio::test]
async fn no_write_changes_or_replaces_an_entry_that_the_token_may_not_change() {
    let fixture = guarded().await;
    let applied = fixture.methods.api.reader().applied();
    for (method, token, more) in [
        ("Catalog.Register", "safe", Value::Null),
        ("Catalog.Register", "vault", Value::Null),
        (
            "Catalog.Register",
            "vault",
            json!({"Service": {"ID": "v", "Service": "web"}}),
        ),
        (
            "Catalog.Register",
            "vault",
            json!({"Service": null, "Check": {"CheckID": "c"}}),
        ),
        (
            "Catalog.Register",
            "vault",
            json!({"Node": "renamed", "Service": {"ID": "v", "Service": "web"}}),
        ),
        ("Catalog.Deregister", "safe", Value::Null),
        ("Catalog.Deregister", "vault", json!({"ServiceID": "v"})),
        ("Catalog.Deregister", "vault", json!({"CheckID": "c"})),
        ("Coordinate.Update", "safe", Value::Null),
        ("Internal.EventFire", "safe", Value::Null),
        ("KVS.Apply", "safe", Value::Null),
        ("Session.Apply", "safe", Value::Null),
        (
            "Txn.Apply",
            "vault",
            json!({"Ops": [{"Service": {"Verb": "delete", "Node": "safe", "Service": {"ID": "v"}}}]}),
        ),
    ] {
        let answer = call(&fixture, method, token, more.clone()).await;
        assert_eq!(
            answer,
            Err(Fault::Answer("Permission denied".into())),
            "{method} {more}"
        );
    }
    assert_eq!(fixture.methods.api.reader().applied(), applied);
    let own = json!({"SkipNodeUpdate": true});
    assert!(
        call(&fixture, "Catalog.Register", "safe", own)
            .await
            .is_ok()
    );
}
