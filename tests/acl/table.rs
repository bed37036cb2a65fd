//! Runs the table in `permissions.txt` on a server, and on a client agent, which forwards requests
//! over the agent RPC. A second table, in this file, covers DNS.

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
    let lines = table.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(|line| line.split('|').map(str::trim).collect())
}

/// Returns [`EVERYTHING`], except for `permission`, whose access is lowered by one level: `write`
/// becomes `read`, and `read` becomes `deny`.
fn everything_but(permission: &str) -> String {
    let lower = if permission.contains(":write") {
        permission.replace(":write", ":read")
    } else {
        permission.replace(":read", ":deny")
    };
    // Remove the rule of `EVERYTHING` that is for the same name, if there is one.
    let write = permission.replace(":read", ":write");
    let mut permissions: Vec<_> =
        EVERYTHING.split_whitespace().filter(|other| *other != write).collect();
    permissions.push(&lower);
    permissions.join(" ")
}

/// A row of `permissions.txt`, with its placeholders replaced. That file explains the columns.
struct Row {
    /// The method and the path of the request.
    line: String,
    body: String,
    /// The permissions that the request needs.
    needed: String,
    /// What happens without one of them.
    without: String,
    /// The status with all of them, or `any`.
    status: String,
}

impl Row {
    /// Returns the text that only a caller with all permissions may see, if the row has one.
    fn hidden_text(&self) -> Option<&str> {
        self.without.strip_prefix("hides ")
    }

    /// Returns whether `reply` has the status that the row expects of an authorized request.
    fn is_accepted(&self, reply: &Reply) -> bool {
        if self.status == "any" {
            return !reply.text().contains("lacks permission");
        }
        reply.status.to_string() == self.status
    }

    /// Returns whether `reply` is correct for a token that does not exist.
    fn holds_for_unknown_token(&self, reply: &Reply) -> bool {
        if self.without == "open" {
            return self.is_accepted(reply);
        }
        reply.status == 403 && reply.text().contains("ACL not found")
    }

    /// Returns whether `reply` is correct for a token that lacks only the permission `missing`. If
    /// `missing` is empty, the caller has no token at all.
    fn holds_without(&self, missing: &str, reply: &Reply) -> bool {
        if let Some(hidden) = self.hidden_text() {
            return matches!(reply.status, 200 | 404) && !reply.text().contains(hidden);
        }
        if self.without == "missing" {
            return reply.status == 404 || (missing.is_empty() && reply.status == 403);
        }
        // A refusal names the resource and the access, as `'key:read'`.
        let resource_and_access: Vec<_> = missing.split(':').take(2).collect();
        let refusal = format!("lacks permission '{}", resource_and_access.join(":"));
        reply.status.to_string() == self.without && reply.text().contains(&refusal)
    }

    /// Returns whether `reply` is correct for a token with all needed permissions.
    fn holds_with_all(&self, reply: &Reply) -> bool {
        self.is_accepted(reply)
            && self.hidden_text().is_none_or(|hidden| reply.text().contains(hidden))
    }

    /// Describes an incorrect `reply` to `caller`.
    fn problem(&self, caller: &str, reply: &Reply) -> String {
        format!("{} {} as {caller}: {} {:.200}", self.line, self.body, reply.status, reply.text())
    }
}

/// The agent under test, with the data that the table refers to.
struct Fixture<'a> {
    agent: &'a Server,
    /// The value of each placeholder.
    values: HashMap<&'static str, String>,
    /// The secret of a token for each list of permissions.
    tokens: HashMap<String, String>,
}

impl Fixture<'_> {
    /// Creates whatever the previous row has changed or deleted.
    async fn restore(&mut self) {
        let agent = self.agent;
        let check = |id_field: &str, name| {
            json!({
                id_field: name, "Name": name, "TTL": "1h", "Status": "passing",
            })
        };
        manage(agent, "PUT /v1/agent/check/register", check("ID", "node-check")).await;
        let web = json!({"Name": "web", "Check": check("CheckID", "web-check")});
        manage(agent, "PUT /v1/agent/service/register", web).await;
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
        // The columns are the placeholder for the object's ID, the path that reads the object, and
        // the request and body that create it.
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
            let id = self.values.get(placeholder).map_or(UNKNOWN, String::as_str);
            let found = call(agent, ROOT, &format!("GET /v1/{get}/{id}"), "").await;
            // An object without a name is recognized by its ID.
            let marker = body["Name"].as_str().unwrap_or(id);
            if found.status != 200 || !found.text().contains(&format!("\"{marker}\"")) {
                let created = manage(agent, create, body).await;
                let id = ["AccessorID", "ID", "Name"].iter().find_map(|field| created.get(field));
                self.values.insert(placeholder, text(id.unwrap()));
            }
        }
    }

    /// Replaces the placeholders in `template`.
    fn expand(&self, template: &str) -> String {
        let mut expanded = template.to_owned();
        for (placeholder, value) in &self.values {
            expanded = expanded.replace(placeholder, value);
        }
        expanded
    }

    fn parse_row(&self, columns: &[&str]) -> Row {
        Row {
            line: self.expand(columns[0]),
            body: self.expand(columns[1]),
            needed: self.expand(columns[2]),
            without: self.expand(columns[3]),
            status: columns.get(4).copied().unwrap_or("200").to_owned(),
        }
    }

    /// Returns the secret of a token with `permissions`, which is created on first use.
    async fn token(&mut self, permissions: &str) -> String {
        if !self.tokens.contains_key(permissions) {
            let token = grant(self.agent, permissions).await;
            self.tokens.insert(permissions.to_owned(), token.secret);
        }
        self.tokens[permissions].clone()
    }

    /// Runs one row, and returns what differs from it.
    async fn run(&mut self, row: &Row) -> Vec<String> {
        let mut problems = Vec::new();

        // The refused requests come first, because the accepted one may change the data.
        let reply = call(self.agent, UNKNOWN, &row.line, &row.body).await;
        if !row.holds_for_unknown_token(&reply) {
            problems.push(row.problem("unknown", &reply));
        }

        for missing in row.needed.split_whitespace() {
            let secret = self.token(&everything_but(missing)).await;
            let reply = call(self.agent, &secret, &row.line, &row.body).await;
            if !row.holds_without(missing, &reply) {
                problems.push(row.problem(&format!("all but {missing:?}"), &reply));
            }
        }

        if !row.needed.is_empty() {
            let reply = call(self.agent, "", &row.line, &row.body).await;
            if !row.holds_without("", &reply) {
                problems.push(row.problem("anonymous", &reply));
            }
        }

        let secret = self.token(&row.needed).await;
        let reply = call(self.agent, &secret, &row.line, &row.body).await;
        if !row.holds_with_all(&reply) {
            problems.push(row.problem(&row.needed, &reply));
        }
        problems
    }
}

async fn run_table(agent: &Server) {
    let values = [("$self", agent.name.clone()), ("$address", agent.ip.to_string())];
    let mut fixture = Fixture { agent, values: values.into(), tokens: HashMap::new() };
    let mut problems = Vec::new();
    let mut needs_restore = true;
    for columns in rows(include_str!("permissions.txt")) {
        if needs_restore {
            fixture.restore().await;
        }
        let row = fixture.parse_row(&columns);
        // Wait for the event that the previous row has fired.
        if row.line == "GET /v1/event/list" {
            wait_until(async || call(agent, ROOT, &row.line, "").await.text().contains("deploy"))
                .await;
        }
        problems.extend(fixture.run(&row).await);
        needs_restore = !row.line.starts_with("GET");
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

/// The endpoints are taken from `openapi.json`, which another test keeps in line with the routes.
#[test]
fn every_endpoint_has_a_row() {
    let api: Value = serde_json::from_str(include_str!("../../docs/openapi.json")).unwrap();
    let parameter = Regex::new(r"\{\w+\}").unwrap();
    for (path, methods) in api["paths"].as_object().unwrap() {
        for method in methods.as_object().unwrap().keys() {
            let path_pattern = parameter.replace(path, "[^?]+");
            let pattern = Regex::new(&format!("^(?i:{method}) {path_pattern}(\\?|$)")).unwrap();
            let mut table = rows(include_str!("permissions.txt"));
            assert!(table.any(|row| pattern.is_match(row[0])), "{method} {path}");
        }
    }
}

#[tokio::test]
async fn dns_reveals_what_its_token_may_read() {
    // Extended DNS error 18 is "Prohibited".
    const HIDDEN: &str = "NXDOMAIN EDE18";
    const FOUND: &str = "NOERROR 10.0.0.1";
    let (cluster, client) = start(1, "").await;
    let vm =
        json!({"Node": "vm", "Address": "10.0.0.1", "Service": {"Service": "db", "Tags": ["t"]}});
    manage(&client, "PUT /v1/catalog/register", vm).await;
    // The query `stored` has a token of its own, so it works whatever the DNS token may read.
    for (name, token) in [("plain", ""), ("stored", ROOT)] {
        let query = json!({"Name": name, "Token": token, "Service": {"Service": "db"}});
        manage(&client, "POST /v1/query", query).await;
    }
    let token = grant(&client, "").await;
    let agents = [&cluster.servers[0], &client];
    for agent in agents {
        set_agent_token(agent, "dns", &token.secret).await;
    }

    // `service` and `node` are the expected answers for `db` and for `vm`. Consecutive rows differ,
    // so that no row can pass on the state of the row before.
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

/// Waits until names from the catalog fail with SERVFAIL. Names under `addr` only encode an address
/// and reveal nothing, so they must still resolve.
async fn wait_for_answers_without_token(agent: &Server) {
    let summary = async |question| query_summary(agent, question).await;
    wait_until(async || summary("db.service.consul A").await.starts_with("SERVFAIL")).await;
    let address = summary("0a000001.addr.dc1.consul A").await;
    assert_eq!(address, "NOERROR 10.0.0.1");
    assert_eq!(summary("addr.dc1.consul A").await, "NOERROR");
}
