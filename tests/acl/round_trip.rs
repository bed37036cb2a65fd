//! Every field of the ACL types in Consul's Go library (api v1.34.5) reads back as it was written, is
//! set by the server, or is refused. What a read returns can be sent again.

use super::logins::Issuer;
use super::*;

/// The fields that the server sets. A request may contain them without being refused.
const SERVER_FIELDS: [&str; 4] = ["CreateIndex", "ModifyIndex", "Hash", "CreateTime"];
/// The ID of the built-in policy `global-management`.
const MANAGEMENT: &str = "00000000-0000-0000-0000-000000000001";

/// One type of object.
struct Case {
    /// The path below `/v1/acl/`.
    path: &'static str,
    /// The field that identifies the object.
    id: &'static str,
    /// The names of all fields of the Go type, separated by spaces.
    go_fields: &'static str,
    /// A value for each field that is stored.
    stored: Value,
    /// A value for each field that makes the server refuse a request when it is added to `stored`.
    refused: Value,
}

fn cases() -> [Case; 5] {
    let policies = json!([{"ID": MANAGEMENT, "Name": "global-management"}]);
    let services = json!([{"ServiceName": "web", "Datacenters": ["dc2", "dc1"]}]);
    let nodes = json!([{"NodeName": "vm", "Datacenter": "dc1"}]);
    let templated = json!([
        {"TemplateName": "builtin/dns", "Datacenters": ["dc1"]},
        {"TemplateName": "builtin/service", "TemplateVariables": {"Name": "db"}},
    ]);
    let config = json!({"JWTValidationPubKeys": [Issuer::new().public_key()], "BoundAudiences": "a",
        "JWTSupportedAlgs": ["ES512"], "ClaimMappings": {"sub": "name"}, "BoundIssuer": "i",
        "ListClaimMappings": {"groups": "groups"}, "ExpirationLeeway": 1_000_000_000,
        "NotBeforeLeeway": "2s", "ClockSkewLeeway": -1});
    [
        Case {
            path: "policy",
            id: "ID",
            go_fields: "ID Name Description Rules Datacenters Hash CreateIndex ModifyIndex Namespace Partition",
            stored: json!({"Name": "P", "Description": "d", "Rules": "acl = \"read\" # c", "Datacenters": ["dc2", "dc1"]}),
            refused: json!({"Namespace": "n", "Partition": "p"}),
        },
        Case {
            path: "role",
            id: "ID",
            go_fields: "ID Name Description Policies ServiceIdentities NodeIdentities TemplatedPolicies Hash \
                CreateIndex ModifyIndex Namespace Partition",
            stored: json!({"Name": "R", "Description": "d", "Policies": policies, "ServiceIdentities": services,
                "NodeIdentities": nodes, "TemplatedPolicies": templated}),
            refused: json!({"Namespace": "n", "Partition": "p"}),
        },
        Case {
            path: "token",
            id: "AccessorID",
            go_fields: "CreateIndex ModifyIndex Name AccessorID SecretID Description Policies Roles \
                ServiceIdentities NodeIdentities TemplatedPolicies Local AuthMethod ExpirationTTL \
                ExpirationTime CreateTime Hash Rules Namespace Partition AuthMethodNamespace",
            stored: json!({"Name": "T", "AccessorID": new_id(), "SecretID": new_id(), "Description": "d",
                "Policies": policies, "Roles": [{"Name": "R"}], "ServiceIdentities": services,
                "NodeIdentities": nodes, "TemplatedPolicies": templated, "Local": false,
                "ExpirationTime": "2099-01-01T00:00:00.5+05:30"}),
            refused: json!({"AuthMethod": "m", "ExpirationTTL": "1h", "Rules": "acl = \"read\"",
                "Namespace": "n", "Partition": "p", "AuthMethodNamespace": "n"}),
        },
        Case {
            path: "auth-method",
            id: "Name",
            go_fields: "Name Type DisplayName Description MaxTokenTTL TokenLocality Config CreateIndex \
                ModifyIndex NamespaceRules Namespace Partition TokenNameFormat",
            stored: json!({"Name": "M", "Type": "jwt", "DisplayName": "n", "Description": "d", "MaxTokenTTL": "5m0s",
                "TokenLocality": "global", "Config": config, "TokenNameFormat": "${value.name}"}),
            refused: json!({"NamespaceRules": [{"BindNamespace": "n"}], "Namespace": "n", "Partition": "p"}),
        },
        Case {
            path: "binding-rule",
            id: "ID",
            go_fields: "ID Description AuthMethod Selector BindType BindName BindVars CreateIndex ModifyIndex \
                Namespace Partition",
            stored: json!({"Description": "d", "AuthMethod": "M", "Selector": "value.name == a",
                "BindType": "templated-policy", "BindName": "builtin/service", "BindVars": {"Name": "${value.name}"}}),
            refused: json!({"Namespace": "n", "Partition": "p"}),
        },
    ]
}

/// Returns whether `read` has all that is in `written`. Its objects may have further fields.
fn includes(read: &Value, written: &Value) -> bool {
    match (read, written) {
        (_, Value::Object(fields)) => {
            fields.iter().all(|(name, value)| includes(&read[name], value))
        }
        (Value::Array(read), Value::Array(written)) => {
            read.len() == written.len()
                && read.iter().zip(written).all(|(read, written)| includes(read, written))
        }
        _ => read == written,
    }
}

#[tokio::test]
async fn every_field_reads_back_or_is_refused() {
    let (mut cluster, client) = start(1, "").await;
    let mut created = Vec::new();
    for case in cases() {
        // The case must account for every field of the Go type.
        for field in case.go_fields.split_whitespace() {
            let has_value = case.stored.get(field).or(case.refused.get(field)).is_some();
            assert!(has_value || field == case.id || SERVER_FIELDS.contains(&field), "{field}");
        }

        let create = format!("PUT /v1/acl/{}", case.path);
        for (field, value) in case.refused.as_object().unwrap() {
            let mut body = case.stored.clone();
            body[field] = value.clone();
            let reply = call(&client, ROOT, &create, &body.to_string()).await;
            assert_eq!(reply.status, 400, "{create} {field}: {}", reply.text());
        }

        let object = manage(&client, &create, case.stored.clone()).await;
        let path = format!("/v1/acl/{}/{}", case.path, text(&object[case.id]));
        // Only tokens have an expanded form; the others ignore the parameter.
        for query in ["", "?expanded"] {
            let read = manage(&client, &format!("GET {path}{query}"), Value::Null).await;
            assert!(includes(&read, &case.stored), "{read}");
            manage(&client, &format!("PUT {path}"), read).await;
        }
        created.push((path, case.stored));
    }
    wait_until(async || cluster.servers[0].log().contains("TokenNameFormat has no effect")).await;

    cluster.servers[0].kill();
    cluster.servers[0].start();
    let server = &cluster.servers[0];
    wait_until_ready(server).await;
    for (path, written) in created {
        let read = manage(server, &format!("GET {path}"), Value::Null).await;
        assert!(includes(&read, &written), "{read}");
    }
}

#[tokio::test]
async fn update_may_write_the_expiry_in_another_zone_but_not_move_it() {
    let (_cluster, client) = start(1, "").await;
    let expiring = |time: &str| json!({"ExpirationTime": time});
    let token = manage(&client, "PUT /v1/acl/token", expiring("2099-01-01T02:00:00+02:00")).await;
    let update = format!("PUT /v1/acl/token/{}", text(&token["AccessorID"]));

    let in_utc = expiring("2099-01-01T00:00:00Z");
    assert!(includes(&manage(&client, &update, in_utc.clone()).await, &in_utc));
    let moved = expiring("2099-01-01T02:00:00Z").to_string();
    assert_eq!(call(&client, ROOT, &update, &moved).await.status, 400);
}
