//! No response over HTTP or DNS depends on the names or contents of hidden objects.
//!
//! The cluster has one set of hidden objects and then another. Every request is sent in both
//! states, once with the name of the objects that exist (a right guess) and once with the name of
//! the other set (a wrong guess). All four responses must be equal, except that the Raft index may
//! advance between the states. The RPC methods have a test of their own, in
//! `tests/methods/hidden.rs`.

use std::collections::BTreeMap;

use regex::Regex;

use super::*;
use crate::datacenters::query_summary;

/// What the hidden objects of one state are like.
struct Secrets {
    /// The name or ID of each of them.
    name: &'static str,
    /// The last byte of their addresses.
    host: &'static str,
    /// The status of their checks.
    status: &'static str,
    /// The address of a further hidden node. In one state it equals that of the visible node, which
    /// must not affect a reverse lookup.
    other_address: &'static str,
}

const STATES: [Secrets; 2] = [
    Secrets { name: "closed-a", host: "171", status: "critical", other_address: OPEN_ADDRESS },
    Secrets { name: "closed-b", host: "172", status: "passing", other_address: "10.7.0.1" },
];

/// The address of the visible node. That node, and the other visible objects, are named `open`.
const OPEN_ADDRESS: &str = "10.0.0.1";

/// The routes whose responses are about the agent's clock, host or peers. Their bodies vary, so
/// they are not compared, but they must not name a hidden object.
const VOLATILE: [&str; 6] = [
    "/v1/agent/activity",
    "/v1/agent/host",
    "/v1/coordinate/datacenters",
    "/v1/operator/autopilot/health",
    "/v1/operator/autopilot/state",
    "/v1/operator/summary",
];

/// Requests besides the plain GET of every route, as `request | body`. No write among them may
/// succeed. `$name` and `$host` stand for the guess, and `$query` and `$session` for the IDs of the
/// hidden query and session.
const REQUESTS: &str = r#"
GET /v1/catalog/nodes?node-meta=secret:$name
GET /v1/catalog/services?node-meta=secret:$name
GET /v1/catalog/node-services/open?filter=Service==%22$name%22
GET /v1/health/service/$name?cached
GET /v1/health/service/open?passing
GET /v1/health/state/any
GET /v1/health/changes
GET /v1/health/state/critical
GET /v1/prometheus/sd?service=$name
GET /v1/kv/$name?keys
GET /v1/kv/$name?recurse
GET /v1/kv/?keys&separator=/
GET /v1/event/list?name=$name
GET /v1/internal/ui/history?service=$name
GET /v1/internal/ui/history?node=$name
GET /v1/internal/ui/history?limit=1
GET /v1/internal/ui/overview/services?meta=$name
GET /v1/query/$query
DELETE /v1/query/$query
PUT /v1/session/destroy/$session
PUT /v1/session/renew/$session
PUT /v1/session/create | {"Node": "$name"}
PUT /v1/agent/service/deregister/$name
PUT /v1/agent/service/maintenance/$name?enable=true
PUT /v1/agent/service/drain/$name?enable=true
PUT /v1/agent/check/register | {"Name": "new", "TTL": "1h", "ServiceID": "$name"}
PUT /v1/agent/check/deregister/$name
PUT /v1/agent/check/pass/$name
PUT /v1/catalog/remove/$name?node=open
PUT /v1/catalog/deregister | {"Node": "open", "ServiceID": "$name"}
PUT /v1/catalog/deregister | {"Node": "OPEN", "CheckID": "$name"}
PUT /v1/catalog/deregister | {"Node": "$name", "ServiceID": "$name"}
PUT /v1/catalog/register | {"Node": "$name", "SkipNodeUpdate": true}
PUT /v1/catalog/register | {"Node": "$name", "Address": "10.9.0.$host", "NodeMeta": {"secret": "$name"}, "Service": {"Service": "open"}}
PUT /v1/txn | [{"Node": {"Verb": "set", "Node": {"Node": "$name", "Address": "10.9.0.$host", "Meta": {"secret": "$name"}}}}]
PUT /v1/txn | [{"Node": {"Verb": "get", "Node": {"Node": "$name"}}}]
PUT /v1/txn | [{"Service": {"Verb": "get", "Node": "open", "Service": {"ID": "$name"}}}]
PUT /v1/txn | [{"KV": {"Verb": "get-tree", "Key": "$name"}}]
DNS $name.service.consul A
DNS $name.node.consul A
DNS $name.query.consul A
DNS $name.example.node.consul A
DNS _$name.service.consul SRV
DNS open.service.consul A
DNS spare.service.consul A
DNS $host.0.9.10.in-addr.arpa PTR
DNS $host.0.8.10.in-addr.arpa PTR
DNS 1.0.0.10.in-addr.arpa PTR
"#;

/// Returns [`REQUESTS`] and a GET of every route. Another test keeps `openapi.json` in line with the
/// router, so a new route is covered here, or fails here if its responses vary.
fn templates() -> Vec<String> {
    let api: Value = serde_json::from_str(include_str!("../../docs/openapi.json")).unwrap();
    let parameter = Regex::new(r"\{\w+\}").unwrap();
    let mut templates: Vec<_> = REQUESTS.trim().lines().map(str::to_owned).collect();
    for (path, methods) in api["paths"].as_object().unwrap() {
        if methods.get("get").is_some() {
            // In a regex replacement, `$$` stands for `$`.
            for name in ["$$name", "open"] {
                templates.push(format!("GET {}", parameter.replace(path, name)));
            }
        }
    }
    // A route without a parameter has been added twice.
    templates.dedup();
    templates
}

/// Registers `service` with a check in the catalog. Both have the ID `id`.
async fn register(server: &Server, mut node: Value, id: &str, mut service: Value, status: &str) {
    service["ID"] = id.into();
    node["Service"] = service;
    node["Check"] = json!({"Name": id, "ServiceID": id, "Status": status, "Output": id});
    manage(server, "PUT /v1/catalog/register", node).await;
}

fn open_node() -> Value {
    json!({"Node": "open", "Address": OPEN_ADDRESS})
}

/// Creates a local service on each agent, a key, an event and a prepared query, all named `name`.
/// Returns the ID of the query.
async fn create_others(agents: [&Server; 2], name: &str) -> String {
    let [server, _] = agents;
    for agent in agents {
        let service = json!({"Name": name, "Check": {"CheckID": name, "TTL": "1h"}});
        manage(agent, "PUT /v1/agent/service/register", service).await;
    }
    manage(server, &format!("PUT /v1/kv/{name}/key"), json!(name)).await;
    manage(server, &format!("PUT /v1/event/fire/{name}"), json!(name)).await;
    for agent in agents {
        let events = format!("GET /v1/event/list?name={name}");
        wait_until(async || manage(agent, &events, Value::Null).await != json!([])).await;
    }
    let query = json!({"Name": name, "Service": {"Service": name}});
    text(&manage(server, "POST /v1/query", query).await["ID"])
}

/// The hidden objects that exist.
struct Hidden {
    secrets: &'static Secrets,
    query: String,
    session: String,
}

impl Hidden {
    async fn create(agents: [&Server; 2], secrets: &'static Secrets) -> Self {
        let [server, _] = agents;
        let Secrets { name, host, status, other_address } = *secrets;
        let node = json!({"Node": name, "Address": format!("10.9.0.{host}"), "NodeMeta": {"secret": name}});
        let service = json!({"Service": name, "Tags": [name]});
        register(server, node.clone(), name, service.clone(), status).await;
        register(server, open_node(), name, service, status).await;
        // Add instances of readable services. They are hidden only because their node is.
        let open = json!({"Service": "open", "Address": format!("10.8.0.{host}"), "Meta": {"secret": name}});
        register(server, node.clone(), "closed-open", open, status).await;
        register(server, node, "closed-spare", json!({"Service": "spare"}), status).await;
        let dotted = json!({"Node": format!("closed.{name}.example"), "Address": other_address});
        manage(server, "PUT /v1/catalog/register", dotted).await;
        let session = json!({"Node": name, "Checks": []});
        Self {
            secrets,
            query: create_others(agents, name).await,
            session: text(&manage(server, "PUT /v1/session/create", session).await["ID"]),
        }
    }

    async fn remove(self, agents: [&Server; 2]) {
        let [server, _] = agents;
        let name = self.secrets.name;
        for entry in [
            json!({"Node": name}),
            json!({"Node": format!("closed.{name}.example")}),
            json!({"Node": "open", "ServiceID": name}),
        ] {
            manage(server, "PUT /v1/catalog/deregister", entry).await;
        }
        for agent in agents {
            manage(agent, &format!("PUT /v1/agent/service/deregister/{name}"), Value::Null).await;
        }
        manage(server, &format!("DELETE /v1/kv/{name}/key"), Value::Null).await;
        manage(server, &format!("DELETE /v1/query/{}", self.query), Value::Null).await;
    }

    /// Fills `template` with the values of `guess`, sends the request and returns the response. A
    /// guessed name in the response is replaced by `$name`, since it may only echo the request.
    async fn observe(
        &self,
        agent: &Server,
        token: &str,
        template: &str,
        guess: &Secrets,
    ) -> String {
        let request = template
            .replace("$name", guess.name)
            .replace("$host", guess.host)
            .replace("$query", &self.query)
            .replace("$session", &self.session);
        if let Some(question) = request.strip_prefix("DNS ") {
            return query_summary(agent, question).await;
        }

        let (line, body) = request.split_once(" | ").unwrap_or((&request, ""));
        let mut reply = call(agent, token, line, body).await;
        if VOLATILE.iter().any(|path| line.ends_with(path)) {
            assert!(!reply.text().contains("closed-"), "{line}: {}", reply.text());
            return reply.status.to_string();
        }

        reply.headers.retain(|(name, _)| {
            let varying = ["Age", "Content-Length", "Date", "X-Cache", "X-Consul-LastContact"];
            !varying.iter().any(|header| name.eq_ignore_ascii_case(header))
        });
        let response = format!("{} {:?} {}", reply.status, reply.headers, reply.text());
        if template.contains("$name") {
            return response.replace(guess.name, "$name");
        }
        response
    }

    /// Returns the response to each template, without its Raft index. Adds an entry to `leaks` for
    /// each template whose response tells a right guess from a wrong one.
    async fn survey(
        &self,
        agent: &Server,
        token: &str,
        leaks: &mut Vec<String>,
    ) -> BTreeMap<String, String> {
        let index_pattern = Regex::new(r#"(?i)("x-consul-index", "|"Index":)\d+"#).unwrap();
        let mut responses = BTreeMap::new();
        for template in templates() {
            let observe = async |guess| self.observe(agent, token, &template, guess).await;
            let mut response = observe(&STATES[0]).await;
            if template.contains('$') {
                // Repeat until the guesses agree, or the first guess gets the same response twice.
                loop {
                    let other = observe(&STATES[1]).await;
                    if other == response {
                        break;
                    }
                    // An agent's sync may have raised the index between the two requests.
                    let again = observe(&STATES[0]).await;
                    if again == response {
                        let node = &agent.name;
                        leaks.push(format!("{template} at {node}:\n  {response}\n  {other}"));
                        break;
                    }
                    response = again;
                }
            }
            responses.insert(template, index_pattern.replace_all(&response, "$1").into_owned());
        }
        responses
    }
}

#[tokio::test]
async fn removal_by_id_neither_counts_nor_names_hidden_nodes() {
    let cluster = TestCluster::start_with(1, &[&acl_flag("")]).await;
    let server = &cluster.servers[0];
    wait_until_ready(server).await;
    let closed_node = json!({"Node": "closed", "Address": "10.9.0.1"});
    for node in [open_node(), closed_node] {
        register(server, node, "web", json!({"Service": "web"}), "passing").await;
    }
    let token = grant(server, "service:write:web node:read:open").await;
    let remove = async |path: &str| {
        let line = format!("PUT /v1/catalog/remove/{path}");
        let reply = call(server, &token.secret, &line, "").await;
        format!("{} {}", reply.status, reply.text().trim())
    };

    // The response names the node from which the instance was removed. After the first removal,
    // only the hidden instance is left.
    assert_eq!(remove("web").await, r#"200 "open""#);
    assert_eq!(remove("web").await, r#"200 """#);
}

#[tokio::test]
async fn hidden_objects_change_no_response() {
    let (cluster, client) = start(1, "").await;
    let server = &cluster.servers[0];
    let agents = [server, &client];
    register(server, open_node(), "open", json!({"Service": "open"}), "passing").await;
    create_others(agents, "open").await;
    let allow_list = "operator:read event:read:open* key:read:open* node:read:open* \
        query:read:open* service:write:open* service:read:spare session:read:open*";
    let allowed = grant(server, allow_list).await;
    // The agents' own nodes are denied because their coordinates keep changing.
    let by_resource = ["event", "key", "node", "query", "service", "session"]
        .map(|resource| format!("{resource}:read:* {resource}:deny:closed* "));
    let deny_list = by_resource.concat() + "operator:read node:deny:s1 node:deny:c1";
    let denied = grant(server, &deny_list).await;
    for agent in agents {
        set_agent_token(agent, "dns", &allowed.secret).await;
        wait_until(async || agent.addresses("open").await == [OPEN_ADDRESS]).await;
    }
    let callers = [
        (server, ""),
        (server, &*allowed.secret),
        (server, &*denied.secret),
        (&client, &*allowed.secret),
    ];

    let mut leaks = Vec::new();
    let mut surveys = Vec::new();
    for secrets in &STATES {
        let hidden = Hidden::create(agents, secrets).await;
        for (agent, token) in callers {
            surveys.push(hidden.survey(agent, token, &mut leaks).await);
        }
        hidden.remove(agents).await;
    }

    let (before, after) = surveys.split_at(callers.len());
    for (before, after) in before.iter().zip(after) {
        for (template, response) in before {
            if *response != after[template] || response.contains("closed-") {
                leaks.push(format!("{template}:\n  {response}\n  {}", after[template]));
            }
        }
    }
    assert!(leaks.is_empty(), "{}", leaks.join("\n"));

    // The tokens do see the visible objects, and the header that marks a filtered result. The first
    // survey is skipped, because its caller has no token.
    for survey in &after[1..] {
        let nodes = survey["GET /v1/catalog/nodes"].to_lowercase();
        assert!(nodes.contains(OPEN_ADDRESS) && nodes.contains("filtered-by-acls"), "{nodes}");
        assert!(survey["DNS 1.0.0.10.in-addr.arpa PTR"].contains("open.node"));
    }
}
