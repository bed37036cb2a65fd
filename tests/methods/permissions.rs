//! Checks that every method has a rule, and returns or changes only what the token allows.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use herald_api::methods::fixture::{CallResult, Fixture};
use herald_api::wire;
use herald_msgpack::Writer;
use herald_rpc::ServiceError;
use herald_store::catalog::{self, Deregistration};
use herald_store::cluster::{self, Format};
use herald_store::coordinate::NodeCoordinate;
use herald_store::{Command, LATEST_KIND, Operation};
use herald_types::{Coordinate, RequestContext};

use super::{methods, methods_with_acls, start_server};

/// The methods that do not look at the token.
const OPEN: &str = "Catalog.ListDatacenters Coordinate.ListDatacenters Status.Ping Status.Leader \
    Status.Peers Status.RaftStats Status.Voters Status.Heartbeat Status.Time \
    ACL.ReplicationStatus ACL.BootstrapTokens";

/// The methods that any valid token may call. Their results are filtered.
const FILTERED: &str = "Catalog.ListNodes Catalog.ListServices Catalog.ServiceList \
    Catalog.ServiceNodes Catalog.NodeServices Catalog.NodeServiceList Catalog.GatewayServices \
    Health.ServiceNodes Health.NodeChecks Health.ServiceChecks Health.ChecksInState Health.Changes \
    Coordinate.ListNodes KVS.List KVS.ListKeys Txn.Apply Txn.Read \
    Session.Get Session.List Session.NodeSessions Session.Renew Members.List \
    Internal.CatalogHealth Internal.Failovers Internal.NodeInfo Internal.NodeDump Internal.ServiceDump \
    Internal.ServiceHealth Internal.NodeHealth Internal.Locks Internal.History \
    PreparedQuery.List PreparedQuery.Get PreparedQuery.Explain PreparedQuery.Execute \
    PreparedQuery.ExecuteRemote ACL.PolicyResolve ACL.RoleResolve ACL.DryRunReport ACL.Login \
    ACL.TokenRead Problems.List";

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
            request["Op"] = "create".into();
            request["Session"] = json!({"Node": "safe"});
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
    if let Value::Object(fields) = overrides {
        for (key, value) in fields {
            request[key] = value;
        }
    }

    let mut body = Vec::new();
    wire::json::write(&request, &mut Writer::old_dialect(&mut body));
    fixture.call(method, &body).await
}

/// Starts a server that has the entries which `call` refers to. The tokens `safe`, `vault` and
/// `other` may do everything, except with the name that is also their secret. The token `both` may
/// only read the node `safe` and the service `vault`. The token `none` has no permission.
async fn fixture_with_acl() -> Fixture {
    let fixture = start_server().await;
    // Make this server add a timestamp to every command.
    fixture.raft().set_timestamp_rule(|_| true);
    for method in ["Catalog.Register", "KVS.Apply", "Session.Apply"] {
        call(&fixture, method, "", Value::Null).await.unwrap();
    }
    let location = NodeCoordinate { node: "safe".parse().unwrap(), coordinate: Coordinate::ORIGIN };
    fixture.write(Operation::Coordinate(vec![location])).await;

    let fixture = fixture.with_acls(herald_config::RULE_PARSER);
    fixture.grant("none", "").await;
    fixture
        .grant("both", r#"node "safe" { policy = "read" } service "vault" { policy = "read" }"#)
        .await;
    for name in ["safe", "vault", "other"] {
        let rules = ["event", "key", "node", "query", "service", "session"].map(|resource| {
            format!(r#"{resource}_prefix "" {{ policy = "write" }} {resource} "{name}" {{ policy = "deny" }}"#)
        });
        fixture.grant(name, &rules.join("\n")).await;
    }
    // Wait until the server has stored its built-in ACL objects, which it does before it refuses.
    call(&fixture, "KVS.Get", "none", Value::Null).await.unwrap_err();
    fixture
}

/// Returns the methods whose response to `token` is not an error that contains `refusal`.
async fn methods_without(refusal: &str, fixture: &Fixture, token: &str) -> BTreeSet<&'static str> {
    let mut accepted = BTreeSet::new();
    for method in methods_with_acls() {
        let result = call(fixture, method, token, Value::Null).await;
        let is_refused =
            matches!(result, Err(ServiceError::Method(text)) if text.contains(refusal));
        if !is_refused {
            accepted.insert(method);
        }
    }
    accepted
}

/// A new method fails this test until it either requires a permission or is listed above.
#[tokio::test]
async fn every_method_has_a_rule() {
    let fixture = fixture_with_acl().await;
    let applied = fixture.reader().applied();
    let mut expected: BTreeSet<_> = OPEN.split_whitespace().collect();
    assert_eq!(methods_without("ACL not found", &fixture, "unknown").await, expected);
    assert_eq!(fixture.reader().applied(), applied);

    expected.extend(FILTERED.split_whitespace());
    // The cluster has a management token, so nobody may bootstrap it.
    expected.remove("ACL.BootstrapTokens");
    assert_eq!(methods_without("Permission denied", &fixture, "none").await, expected);
}

#[tokio::test]
async fn token_without_permissions_adds_nothing_to_the_log() {
    let fixture = fixture_with_acl().await;
    let reader = fixture.reader();
    let applied = reader.applied();
    for method in methods_with_acls() {
        drop(call(&fixture, method, "none", Value::Null).await);
        assert_eq!(reader.applied(), applied, "{method}");
    }

    let unknown_session = json!({"ID": "00000000-0000-4000-8000-000000000002"});
    for (method, overrides) in [
        ("Txn.Apply", json!({"Ops": []})),
        ("Session.Apply", json!({"Op": "destroy", "Session": unknown_session})),
        ("Catalog.Register", json!({"SkipNodeUpdate": true, "Service": null, "Check": null})),
    ] {
        let result = call(&fixture, method, "none", overrides).await;
        // Only the registration must fail, because its success would confirm that the node exists.
        assert_eq!(result.is_ok(), method != "Catalog.Register", "{method}");
        assert_eq!(reader.applied(), applied, "{method}");
    }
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
        for method in methods().into_iter().filter(|method| *method != "Catalog.Deregister") {
            let reveals = async |token| {
                let response = call(&fixture, method, token, Value::Null).await;
                String::from_utf8_lossy(&response.unwrap_or_default()).contains(name)
            };
            if reveals("other").await {
                revealing_reads += 1;
            }
            assert!(!reveals(name).await, "{method} reveals {name}");
        }
        assert!(
            revealing_reads >= min_reads,
            "only {revealing_reads} reads reveal {name} when it is allowed"
        );
    }
}

#[tokio::test]
async fn only_the_agent_of_a_node_begins_and_ends_its_restart() {
    let fixture = fixture_with_acl().await;
    // Enable the newest kinds of command, as in a cluster whose servers are all up to date.
    let format = Format { kind: LATEST_KIND, release: "test".into() };
    let request_id = 1;
    let command = Command::new(request_id, [cluster::Operation::SetFormat(format)]);
    let context = RequestContext::default();
    let proposal = fixture.raft().propose(&context, command);
    proposal.await.unwrap();
    let rules = r#"node "SAFE" { policy = "write" }"#;
    fixture.grant("capital", rules).await;
    let is_restarting = || fixture.reader().state().cluster.is_restarting("safe");
    let assert_strangers_fail = async |method, until: u64| {
        for (token, mut fields, error) in [
            // The token may not write the node.
            ("safe", json!({}), "Permission denied"),
            // The token may write another spelling of the node's name.
            ("capital", json!({"Node": "SAFE"}), "Invalid restart"),
            // The token may write the node `mine`, but the request has the ID of `safe`.
            ("safe", json!({"Node": "mine"}), "Invalid restart"),
            // The token may write the node, but the ID is wrong.
            ("other", json!({"ID": "00000000-0000-4000-8000-000000000002"}), "Invalid restart"),
        ] {
            fields["Until"] = until.into();
            let refusal = call(&fixture, method, token, fields).await.unwrap_err();
            assert!(refusal.to_string().contains(error), "{refusal}");
        }
    };

    assert_strangers_fail("Restart.Register", 0).await;
    assert!(!is_restarting());
    let reply = call(&fixture, "Restart.Register", "other", Value::Null).await;
    let until: u64 = wire::decode(&reply.unwrap()).unwrap();
    // `until` is the end of the restart's grace period, in milliseconds. It lasts at most 30 s.
    assert!(until <= herald_runtime::clock::timestamp().0 + 30_000);

    assert_strangers_fail("Restart.Deregister", until).await;
    assert!(is_restarting());
    let fields = json!({"Until": until});
    let reply = call(&fixture, "Restart.Deregister", "other", fields).await;
    assert!(reply.is_ok() && !is_restarting());
}

#[tokio::test]
async fn registration_that_waits_for_its_node_name_cannot_take_another_node() {
    let fixture = fixture_with_acl().await;
    let mine = json!({
        "Node": "mine", "ID": "00000000-0000-4000-8000-000000000003", "Service": null,
        "Check": {"CheckID": "serfHealth", "Status": "passing"},
    });
    call(&fixture, "Catalog.Register", "other", mine).await.unwrap();
    // This request has the name `mine` but the ID of `safe`, so it waits until the live agent of
    // `mine` has gone. It would then rename the node `safe`, which its token may not write.
    let with_foreign_id = json!({
        "Node": "mine", "SkipNodeUpdate": true, "Service": {"Service": "web"}, "Check": null,
    });
    let removal = Deregistration::Node("mine".parse().unwrap());

    let (registered, _) = tokio::join!(
        call(&fixture, "Catalog.Register", "safe", with_foreign_id),
        fixture.write(catalog::Operation::Deregister(removal)),
    );

    let refusal = registered.unwrap_err().to_string();
    assert!(refusal.contains("Permission denied"), "{refusal}");
    let catalog = fixture.reader().catalog();
    assert!(catalog.node(&"safe".parse().unwrap()).is_some());
}

#[tokio::test]
async fn no_write_changes_a_forbidden_entry() {
    let fixture = fixture_with_acl().await;
    let applied = fixture.reader().applied();
    // The tokens `safe` and `vault` may write everything but that name. Write access to either the
    // node or the service suffices for removing an instance, so those cases use `both`, which may
    // write neither.
    for (method, token, overrides) in [
        ("Catalog.Register", "safe", json!({"Address": "10.0.0.2"})),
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
        ("Catalog.Deregister", "both", json!({"ServiceID": "v"})),
        ("Catalog.Deregister", "both", json!({"CheckID": "c"})),
        ("Coordinate.Update", "safe", Value::Null),
        ("Internal.EventFire", "safe", Value::Null),
        ("KVS.Apply", "safe", Value::Null),
        ("Session.Apply", "safe", Value::Null),
        (
            "Txn.Apply",
            "both",
            json!({"Ops": [{"Service": {"Verb": "delete", "Node": "safe", "Service": {"ID": "v"}}}]}),
        ),
    ] {
        let text = match call(&fixture, method, token, overrides.clone()).await {
            // A transaction reports the refusal in its result.
            Ok(result) => String::from_utf8_lossy(&result).into_owned(),
            Err(error) => error.to_string(),
        };
        assert!(text.contains("Permission denied"), "{method} {overrides}: {text}");
    }
    assert_eq!(fixture.reader().applied(), applied);

    // With `SkipNodeUpdate`, the caller needs no permission on the node.
    let service_only = json!({"SkipNodeUpdate": true});
    assert!(call(&fixture, "Catalog.Register", "safe", service_only).await.is_ok());
}
