//! Checks that every method consults the authorizer, and returns or changes only what it allows.

use std::sync::Arc;

use serde_json::{Value, json};

use herald_base::msgpack::Writer;
use herald_rpc::{CallResult, ServiceError};
use herald_store::Operation;
use herald_store::coordinate::NodeCoordinate;
use herald_types::Coordinate;

use crate::methods::METHODS;
use crate::methods::fixture::Fixture;
use crate::{Authorizer, Permission, TokenPermissions, wire};

/// Treats a token as the one name that its holder may not access, and allows every other name.
/// Rejects anonymous callers.
#[derive(Debug)]
struct AllBut(String);

impl Authorizer for AllBut {
    fn resolve_token(self: Arc<Self>, token: Option<&str>) -> Option<Arc<dyn TokenPermissions>> {
        Some(Arc::new(Self(token?.to_owned())))
    }
}

impl TokenPermissions for AllBut {
    fn allows(&self, permission: Permission<'_>) -> bool {
        permission.name != self.0
    }
}

/// Calls `method` with a request that is valid for every method. The request refers to the service
/// `vault` on the node `safe`. The fields of `overrides` replace those of the request.
async fn call(fixture: &Fixture, method: &str, token: &str, overrides: Value) -> CallResult {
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
    for (key, value) in overrides.as_object().into_iter().flatten() {
        request[key] = value.clone();
    }
    let mut body = Vec::new();
    wire::json::write(&request, &mut Writer::old_dialect(&mut body));
    fixture.call(method, &body).await
}

/// Starts a server that has the entries which `call` refers to, and that authorizes with `AllBut`.
async fn fixture_with_acl() -> Fixture {
    let mut fixture = Fixture::new().await;
    let server = fixture.service.api.server().unwrap();
    // Make this server add a timestamp to every command.
    server.raft.set_timestamp_rule(|_| true);
    for method in ["Catalog.Register", "KVS.Apply", "Session.Apply"] {
        call(&fixture, method, "", Value::Null).await.unwrap();
    }
    let location = NodeCoordinate {
        node: "safe".parse().unwrap(),
        coordinate: Coordinate::ORIGIN,
    };
    fixture.write(Operation::Coordinate(vec![location])).await;
    fixture.service.api = fixture
        .service
        .api
        .with_authorizer(Arc::new(AllBut(String::new())));
    fixture
}

#[tokio::test]
async fn every_method_rejects_an_unknown_token() {
    let fixture = fixture_with_acl().await;
    let applied = fixture.service.api.reader().applied();
    for (method, _) in METHODS {
        // An empty token is an anonymous caller, which `AllBut` treats as unknown.
        let response = call(&fixture, method, "", Value::Null).await;
        assert_eq!(
            response,
            Err(ServiceError::Method("ACL not found".into())),
            "{method}"
        );
    }
    assert_eq!(fixture.service.api.reader().applied(), applied);
}

#[tokio::test]
async fn no_read_reveals_a_forbidden_name() {
    let fixture = fixture_with_acl().await;
    // The number beside each name is how many methods, at least, must reveal the name to a token
    // that may read it. Without that minimum, the test could pass on empty responses.
    for (name, min_reads) in [("safe", 23), ("vault", 15)] {
        let mut revealing_reads = 0;
        // `Catalog.Deregister` is skipped, because it would remove the entries that the reads must
        // find.
        for (method, _) in METHODS
            .iter()
            .filter(|(method, _)| *method != "Catalog.Deregister")
        {
            let reveals = async |token| {
                let response = call(&fixture, method, token, Value::Null).await;
                String::from_utf8_lossy(&response.unwrap_or_default()).contains(name)
            };
            revealing_reads += usize::from(reveals("other").await);
            assert!(!reveals(name).await, "{method} reveals {name}");
        }
        assert!(
            revealing_reads >= min_reads,
            "only {revealing_reads} reads reveal {name} when it is allowed"
        );
    }
}

#[tokio::test]
async fn no_write_changes_a_forbidden_entry() {
    let fixture = fixture_with_acl().await;
    let applied = fixture.service.api.reader().applied();
    // Each token is the one name that its holder may not write.
    for (method, token, overrides) in [
        ("Catalog.Register", "safe", Value::Null),
        ("Catalog.Register", "vault", Value::Null),
        (
            // Overwrites the instance `v` of `vault` with one of another service.
            "Catalog.Register",
            "vault",
            json!({"Service": {"ID": "v", "Service": "web"}}),
        ),
        (
            // Turns the check of `vault` into a node check.
            "Catalog.Register",
            "vault",
            json!({"Service": null, "Check": {"CheckID": "c"}}),
        ),
        (
            // Overwrites the instance `v` while renaming its node.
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
        let response = call(&fixture, method, token, overrides.clone()).await;
        assert_eq!(
            response,
            Err(ServiceError::Method("Permission denied".into())),
            "{method} {overrides}"
        );
    }
    assert_eq!(fixture.service.api.reader().applied(), applied);
    // With `SkipNodeUpdate`, the caller needs no permission on the node.
    let service_only = json!({"SkipNodeUpdate": true});
    assert!(
        call(&fixture, "Catalog.Register", "safe", service_only)
            .await
            .is_ok()
    );
}
