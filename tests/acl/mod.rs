//! Access control, on real servers and client agents.

mod agents;
mod datacenters;
mod guards;
mod hidden;
mod logins;
mod no_gossip;
mod objects;
mod partitions;
mod ports;
mod problems;
mod records;
mod rollout;
mod round_trip;
mod shared_responses;
mod spans;
mod subscriptions;
mod syncing;
mod table;

use std::net::SocketAddr;

use serde_json::{Value, json};

use herald_acl::object::new_id;

use crate::support::cluster::{Server, TestCluster, wait_until};
use crate::support::http::{Reply, request};

/// The management token of every cluster here.
pub(crate) const ROOT: &str = "8c0e5a43-7b1d-4f60-9a55-0f2d6c3e1b77";
/// A secret that no token has.
const UNKNOWN: &str = "00000000-1111-4222-8333-444444444444";

/// Returns the flag that enables ACLs, with the agent token [`ROOT`]. `settings` are added to the
/// `acl` block, and may replace the default policy of `deny`.
pub(crate) fn acl_flag(settings: &str) -> String {
    let policy =
        if settings.contains("default_policy") { "" } else { r#"default_policy = "deny""# };
    let tokens = format!(r#"tokens {{ initial_management = "{ROOT}" agent = "{ROOT}" }}"#);
    format!("-hcl=acl {{ enabled = true {policy} {tokens} {settings} }}")
}

/// Starts `servers` servers and the client agent `c1`, all with `acl_flag(settings)`. The servers
/// are named `s1`, `s2` and so on. Here and elsewhere, the 9 after `c1` is the last byte of its IP
/// address.
async fn start(servers: u8, settings: &str) -> (TestCluster, Server) {
    let flag = acl_flag(settings);
    let cluster = TestCluster::start_with(servers, &[&flag]).await;
    let client = cluster.client_with("c1", 9, &[&flag]);
    wait_until_ready(&client).await;
    (cluster, client)
}

/// Waits until `agent` reaches a leader, and its node is in the catalog.
async fn wait_until_ready(agent: &Server) {
    wait_until(async || !agent.leader().await.is_empty()).await;
    let request = format!("GET /v1/health/node/{}", agent.name);
    wait_until(async || call(agent, ROOT, &request, "").await.text().contains("passing")).await;
}

/// Sends a request such as `GET /v1/kv/a` with the token `secret`, which may be empty.
async fn call(agent: &Server, secret: &str, line: &str, body: &str) -> Reply {
    let (method, path) = line.split_once(' ').unwrap();
    let address = SocketAddr::from((agent.client, 8500));
    request(address, method, path, &[("X-Consul-Token", secret)], body).await
}

/// Returns the status of the response to a request without a body.
async fn status(agent: &Server, secret: &str, line: &str) -> u16 {
    call(agent, secret, line, "").await.status
}

/// Sends a request that must succeed with the token [`ROOT`], and returns the JSON response.
/// `Value::Null` stands for an empty request body, and for a response that is not JSON.
async fn manage(agent: &Server, line: &str, body: Value) -> Value {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let reply = call(agent, ROOT, line, &body).await;
    assert_eq!(reply.status, 200, "{line}: {}", reply.text());
    serde_json::from_slice(&reply.body).unwrap_or_default()
}

/// Returns the agent's metrics in the Prometheus format, as read with the token `secret`.
async fn metrics(agent: &Server, secret: &str) -> String {
    call(agent, secret, "GET /v1/agent/metrics?format=prometheus", "").await.text()
}

/// Returns the rules that the dry run suggests for `token`, or an empty string if there are none.
/// The dry run records what `default_policy = "deny"` would refuse while the policy is `allow`.
async fn suggested_rules(agent: &Server, token: &Granted) -> String {
    let suggestions = manage(agent, "GET /v1/acl/dry-run", Value::Null).await;
    for suggestion in suggestions.as_array().unwrap() {
        if suggestion["AccessorID"] == *token.accessor {
            return text(&suggestion["Rules"]);
        }
    }
    String::new()
}

/// A token with one policy of its own.
pub(crate) struct Granted {
    pub(crate) secret: String,
    /// The token's accessor ID, which identifies it but does not authenticate.
    accessor: String,
    /// The ID of the token's policy.
    policy: String,
}

impl Granted {
    /// Creates a policy with `rules`, and a token for it.
    async fn new(agent: &Server, rules: &str) -> Self {
        let policy =
            manage(agent, "PUT /v1/acl/policy", json!({"Name": new_id(), "Rules": rules})).await;
        let token =
            manage(agent, "PUT /v1/acl/token", json!({"Policies": [{"ID": policy["ID"]}]})).await;
        Self {
            secret: text(&token["SecretID"]),
            accessor: text(&token["AccessorID"]),
            policy: text(&policy["ID"]),
        }
    }

    /// Replaces the rules of the policy.
    async fn set_rules(&self, agent: &Server, rules: &str) {
        let line = format!("PUT /v1/acl/policy/{}", self.policy);
        manage(agent, &line, json!({"Name": self.policy, "Rules": rules})).await;
    }

    async fn delete(&self, agent: &Server) {
        manage(agent, &format!("DELETE /v1/acl/token/{}", self.accessor), Value::Null).await;
    }
}

/// Writes permissions such as `service:read:web node:write:* operator:read` as rules. A name that
/// ends in `*` is a prefix.
fn rules(permissions: &str) -> String {
    permissions.split_whitespace().map(rule).collect()
}

/// Writes one permission as a rule.
fn rule(permission: &str) -> String {
    let parts: Vec<_> = permission.splitn(3, ':').collect();
    match parts[..] {
        [resource, access] => format!("{resource} = \"{access}\"\n"),
        [resource, access, name] => match name.strip_suffix('*') {
            Some(prefix) => format!("{resource}_prefix \"{prefix}\" {{ policy = \"{access}\" }}\n"),
            None => format!("{resource} \"{name}\" {{ policy = \"{access}\" }}\n"),
        },
        _ => panic!("{permission} is not a permission"),
    }
}

/// Creates a token with `permissions`, written as for [`rules`].
pub(crate) async fn grant(agent: &Server, permissions: &str) -> Granted {
    Granted::new(agent, &rules(permissions)).await
}

/// Sets one of the agent's own tokens. `kind` is its name, such as `agent`, `dns` or `default`.
async fn set_agent_token(agent: &Server, kind: &str, secret: &str) {
    manage(agent, &format!("PUT /v1/agent/token/{kind}"), json!({"Token": secret})).await;
}

fn text(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}
