//! Runs the table in `permissions.txt` on a server and on a client agent, which uses the agent RPC,
//! and a second table on DNS.

use std::collections::HashMap;

use regex::Regex;

use super::logins::Issuer;
use super::*;
use crate::datacenters::query_summary;

/// Write access to everything.
const EVERYTHING: &str = "agent:write:* event:write:* key:write:* node:write:* query:write:* \
    service:write:* session:write:* acl:write keyring:write operator:write";

/// Returns the columns of each row.
fn rows(table: &str) -> impl Iterator<Item = Vec<&str>> {
    let lines = table.lines().filter(|it| !it.is_empty() && !it.starts_with('#'));
    lines.map(|line| line.split('|').map(str::trim).collect())
}

/// Returns [`EVERYTHING`], with the access to the resource of `permission` one level below it.
fn everything_but(permission: &str) -> String {
    let lower = if permission.contains(":write") {
        permission.replace(":write", ":read")
    } else {
        permission.replace(":read", ":deny")
    };
    let others =
        EVERYTHING.split_whitespace().filter(|it| *it != permission.replace(":read", ":write"));
    others.chain([&*lower]).collect::<Vec<_>>().join(" ")
}

/// The agent under test, with the data that the table refers to.
struct Scene<'a> {
    agent: &'a Server,
    /// The value of each placeholder.
    values: HashMap<&'static str, String>,
    /// The secret of a token for each list of permissions.
    tokens: HashMap<String, String>,
}

impl Scene<'_> {
    /// Creates whatever the previous row has changed or deleted.
    async fn restore(&mut self) {
        let agent = self.agent;
        let check =
            |id: &str, name| json!({id: name, "Name": name, "TTL": "1h", "Status": "passing"});
        manage(agent, "PUT /v1/agent/check/register", check("ID", "node-check")).await;
        manage(
            agent,
            "PUT /v1/agent/service/register",
            json!({"Name": "web", "Check": check("CheckID", "web-check")}),
        )
        .await;
        let vm = json!({"Node": "vm", "Address": "10.0.0.1", "Service": {"Service": "db", "Port": 1},
            "Check": {"Name": "db-check", "ServiceID": "db", "Status": "passing"}});
        manage(agent, "PUT /v1/catalog/register", vm).await;
        self.restore_objects().await;
        call(agent, ROOT, "PUT /v1/kv/app/a", "value").await;
        call(agent, ROOT, &self.expand("PUT /v1/kv/app/lock?acquire=$session"), "").await;
    }

    /// Creates the objects that have a generated ID, unless they still exist under their name.
    async fn restore_objects(&mut self) {
        let agent = self.agent;
        let key = Issuer::new().public_key();
        for (placeholder, get, create, body) in [
            (
                "$session",
                "session/info",
                "PUT /v1/session/create",
                json!({"Node": "vm", "Checks": [], "LockDelay": "1ms"}),
            ),
            ("$token", "acl/token", "PUT /v1/acl/token", json!({})),
            ("$policy", "acl/policy", "PUT /v1/acl/policy", json!({"Name": "p"})),
            ("$role", "acl/role", "PUT /v1/acl/role", json!({"Name": "r"})),
            (
                "$method",
                "acl/auth-method",
                "PUT /v1/acl/auth-method",
                json!({"Name": "m", "Type": "jwt", "Config": {"JWTValidationPubKeys": [key]}}),
            ),
            (
                "$rule",
                "acl/binding-rule",
                "PUT /v1/acl/binding-rule",
                json!({"AuthMethod": "m", "BindType": "role", "BindName": "r"}),
            ),
            (
                "$query",
                "query",
                "POST /v1/query",
                json!({"Name": "q", "Service": {"Service": "db"}}),
            ),
        ] {
            let id = self.values.get(placeholder).map_or(UNKNOWN, |it| it);
            let found = call(agent, ROOT, &format!("GET /v1/{get}/{id}"), "").await;
            let marker = body["Name"].as_str().unwrap_or(id);
            if found.status != 200 || !found.text().contains(&format!("\"{marker}\"")) {
                let created = manage(agent, create, body).await;
                let id = ["AccessorID", "ID", "Name"].iter().find_map(|it| created.get(it));
                self.values.insert(placeholder, text(id.unwrap()));
            }
        }
    }

    fn expand(&self, text: &str) -> String {
        self.values.iter().fold(text.to_owned(), |text, (from, to)| text.replace(from, to))
    }

    async fn token(&mut self, permissions: &str) -> String {
        if !self.tokens.contains_key(permissions) {
            let token = grant(self.agent, permissions).await;
            self.tokens.insert(permissions.to_owned(), token.secret);
        }
        self.tokens[permissions].clone()
    }

    /// Runs one row, and returns what differs from it.
    async fn run(&mut self, row: &[&str]) -> Vec<String> {
        let [line, body, needed, without] = [0, 1, 2, 3].map(|column| self.expand(row[column]));
        let (mut problems, hidden) = (Vec::new(), without.strip_prefix("hides "));
        let is_accepted = |reply: &Reply| match row.get(4) {
            Some(&"any") => !reply.text().contains("lacks permission"),
            status => reply.status.to_string() == *status.unwrap_or(&"200"),
        };
        let mut expect = |caller: &str, reply: Reply, holds: &dyn Fn(&Reply) -> bool| {
            if !holds(&reply) {
                problems.push(format!(
                    "{line} {body} as {caller}: {} {:.200}",
                    reply.status,
                    reply.text()
                ));
            }
        };
        let reply = call(self.agent, UNKNOWN, &line, &body).await;
        expect("unknown", reply, &|it| match &*without {
            "open" => is_accepted(it),
            _ => it.status == 403 && it.text().contains("ACL not found"),
        });
        // The refused requests come first, because the accepted one may change the data.
        let lacking = needed.split_whitespace().map(|it| (it, everything_but(it)));
        for (missing, permissions) in
            lacking.chain((!needed.is_empty()).then(|| ("", String::new())))
        {
            let secret =
                if missing.is_empty() { String::new() } else { self.token(&permissions).await };
            let reply = call(self.agent, &secret, &line, &body).await;
            // A refusal names the permission, as `'key:read'`.
            let named = missing.splitn(3, ':').take(2).collect::<Vec<_>>().join(":");
            expect(&format!("all but {missing:?}"), reply, &|it| match hidden {
                Some(hidden) => matches!(it.status, 200 | 404) && !it.text().contains(hidden),
                None if without == "missing" => {
                    it.status == 404 || (missing.is_empty() && it.status == 403)
                }
                None => {
                    it.status.to_string() == without
                        && it.text().contains(&format!("lacks permission '{named}"))
                }
            });
        }
        let secret = self.token(&needed).await;
        let reply = call(self.agent, &secret, &line, &body).await;
        expect(&needed, reply, &|it| {
            is_accepted(it) && it.text().contains(hidden.unwrap_or_default())
        });
        problems
    }
}

async fn run_table(agent: &Server) {
    let values = [("$self", agent.name.clone()), ("$address", agent.ip.to_string())];
    let mut scene = Scene { agent, values: values.into(), tokens: HashMap::new() };
    let (mut problems, mut is_changed) = (Vec::new(), true);
    for row in rows(include_str!("permissions.txt")) {
        if is_changed {
            scene.restore().await;
        }
        if row[0] == "GET /v1/event/list" {
            wait_until(async || call(agent, ROOT, row[0], "").await.text().contains("deploy"))
                .await;
        }
        problems.extend(scene.run(&row).await);
        is_changed = !row[0].starts_with("GET");
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[tokio::test]
async fn server_enforces_the_table() {
    let cluster = TestCluster::start_with(1, &[&acl_flag("")]).await;
    wait_until_ready(&cluster.servers[0]).await;
    run_table(&cluster.servers[0]).await;
}

#[tokio::test]
async fn client_agent_enforces_the_table() {
    let (_cluster, client) = start(1, "").await;
    run_table(&client).await;
}

/// Another test keeps `openapi.json` in line with the routes.
#[test]
fn every_endpoint_has_a_row() {
    let api: Value = serde_json::from_str(include_str!("../../docs/openapi.json")).unwrap();
    let parameter = Regex::new(r"\{\w+\}").unwrap();
    for (path, methods) in api["paths"].as_object().unwrap() {
        for method in methods.as_object().unwrap().keys() {
            let pattern = format!("^(?i:{method}) {}(\\?|$)", parameter.replace(path, "[^?]+"));
            let pattern = Regex::new(&pattern).unwrap();
            let mut table = rows(include_str!("permissions.txt"));
            assert!(table.any(|row| pattern.is_match(row[0])), "{method} {path}");
        }
    }
}

#[tokio::test]
async fn dns_reveals_what_its_token_may_read() {
    const HIDDEN: &str = "NXDOMAIN EDE18";
    const FOUND: &str = "NOERROR 10.0.0.1";
    let (cluster, client) = start(1, "").await;
    let vm =
        json!({"Node": "vm", "Address": "10.0.0.1", "Service": {"Service": "db", "Tags": ["t"]}});
    manage(&client, "PUT /v1/catalog/register", vm).await;
    for (name, token) in [("plain", ""), ("stored", ROOT)] {
        let query = json!({"Name": name, "Token": token, "Service": {"Service": "db"}});
        manage(&client, "POST /v1/query", query).await;
    }
    let token = grant(&client, "").await;
    let agents = [&cluster.servers[0], &client];
    for agent in agents {
        set_agent_token(agent, "dns", &token.secret).await;
    }
    // Consecutive rows differ, so that no row can pass on the state of the one before.
    for (permissions, service, node) in [
        ("service:read:db node:read:vm", FOUND, FOUND),
        ("service:read:*", HIDDEN, HIDDEN),
        ("node:read:*", HIDDEN, FOUND),
        ("service:read:* node:read:*", FOUND, FOUND),
        ("service:read:* node:read:* node:deny:vm", HIDDEN, HIDDEN),
        ("service:read:* node:read:* service:deny:d*", HIDDEN, FOUND),
        ("", HIDDEN, HIDDEN),
    ] {
        token.set_rules(&client, &rules(permissions)).await;
        for agent in agents {
            wait_until(async || {
                query_summary(agent, "db.service.consul A").await == service
                    && query_summary(agent, "vm.node.consul A").await == node
            })
            .await;
            let summary = async |question| query_summary(agent, question).await;
            let case = format!("{permissions} on {}", agent.name);
            assert_eq!(summary("t.db.service.consul A").await, service, "{case}");
            assert_eq!(summary("stored.query.consul A").await, FOUND, "{case}");
            for (question, is_visible) in [
                ("plain.query.consul A", service == FOUND),
                ("_db._tcp.service.consul SRV", service == FOUND),
                ("vm.node.consul TXT", node == FOUND),
                ("1.0.0.10.in-addr.arpa PTR", node == FOUND),
            ] {
                let found = summary(question).await;
                assert_eq!(found.starts_with("NOERROR"), is_visible, "{question}, {case}: {found}");
            }
        }
    }
    let explanation =
        manage(&client, "GET /v1/dns/explain?name=db.service.consul", Value::Null).await;
    assert!(explanation["Notes"].to_string().contains("service:read"), "{explanation}");
    assert!(client.log().contains("DNS finds no service"));
    // A token that no longer exists does not fall back to the anonymous one.
    token.delete(&client).await;
    for agent in agents {
        wait_for_answers_without_token(agent).await;
    }
}

/// Waits until the catalog's names fail. Those under `addr` reveal nothing, and must still resolve.
async fn wait_for_answers_without_token(agent: &Server) {
    let summary = async |question| query_summary(agent, question).await;
    wait_until(async || summary("db.service.consul A").await.starts_with("SERVFAIL")).await;
    let address = summary("0a000001.addr.dc1.consul A").await;
    assert_eq!(address, "NOERROR 10.0.0.1");
    assert_eq!(summary("addr.dc1.consul A").await, "NOERROR");
}
