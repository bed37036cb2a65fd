//! `?filter=` on every endpoint that supports it. Unit tests cover the grammar and the operators.

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::{Value, json};

use herald_http_client::encode;

use crate::support::agent::TestAgent;
use crate::support::http::{Connection, Reply, get, put};
use crate::support::in_process::{InProcessApi, config};

async fn register(address: SocketAddr, body: Value) {
    let reply = put(address, "/v1/catalog/register", &body.to_string()).await;
    assert_eq!((reply.status, reply.text().as_str()), (200, "true"));
}

/// Registers the nodes `n-a` and `n-b` with one instance of `web` each, and an instance of `db` on
/// `n-a`.
async fn populate(address: SocketAddr) {
    // The columns are the node, its address and its rack, and the version and the status of `web`.
    for (node, ip, rack, version, status) in
        [("n-a", "10.0.0.1", "1", "v1", "passing"), ("n-b", "10.0.0.2", "2", "v2", "critical")]
    {
        let id = format!("web-{version}");
        let web = json!({
            "Node": node, "Address": ip, "NodeMeta": {"rack": rack},
            "Service": {
                "ID": id, "Service": "web", "Tags": [version], "Port": 80,
                "Meta": {"version": version},
            },
            "Checks": [
                {"CheckID": "serfHealth", "Name": "Serf", "Status": "passing"},
                {"CheckID": "http", "Name": "http", "Status": status, "ServiceID": id},
            ],
        });
        register(address, web).await;
    }

    let db = json!({
        "Node": "n-a", "Address": "10.0.0.1", "NodeMeta": {"rack": "1"},
        "Service": {"ID": "db-1", "Service": "db", "Port": 5432},
    });
    register(address, db).await;
}

async fn get_filtered(address: SocketAddr, path: &str, filter: &str) -> Reply {
    let separator = if path.contains('?') { '&' } else { '?' };
    get(address, &format!("{path}{separator}filter={}", encode(filter))).await
}

/// Returns the value at the JSON pointer `pointer` in each row.
fn column(reply: &Reply, pointer: &str) -> Vec<String> {
    assert_eq!(reply.status, 200, "{}", reply.text());
    let rows = reply.json();
    let text = |row: &Value| row.pointer(pointer).unwrap().as_str().unwrap().to_owned();
    rows.as_array().unwrap().iter().map(text).collect()
}

#[tokio::test]
async fn health_of_a_service_is_filtered_by_node_service_and_checks() {
    let api = InProcessApi::start().await;
    populate(api.address).await;

    for (filter, expected) in [
        ("", &["n-a", "n-b"][..]),
        ("Node.Meta.rack == 2", &["n-b"]),
        ("Service.Meta[\"version\"] == v1", &["n-a"]),
        ("v2 in Service.Tags or Node.Address == `10.0.0.1`", &["n-a", "n-b"]),
        ("Checks.Status == critical", &["n-b"]),
        // A condition on `Checks` holds if any one of the instance's checks satisfies it.
        ("Checks.Status != critical", &["n-a", "n-b"]),
        // So this filter means that all of the instance's checks are passing.
        ("not Checks.Status != passing", &["n-a"]),
        ("Node.Datacenter == dc1 and Service.Port == 80", &["n-a", "n-b"]),
        ("Service.ID matches `-v[13]$`", &["n-a"]),
        ("Service.Port == 81", &[]),
    ] {
        let reply = get_filtered(api.address, "/v1/health/service/web", filter).await;
        assert_eq!(column(&reply, "/Node/Node"), expected, "{filter}");
    }

    let path = "/v1/health/service/web?passing&tag=v2";
    let reply = get_filtered(api.address, path, "Service.Port == 80").await;
    assert_eq!(reply.text(), "[]", "all conditions must hold");
}

#[tokio::test]
async fn every_check_listing_can_be_filtered() {
    let api = InProcessApi::start().await;
    populate(api.address).await;

    for (path, filter, expected) in [
        ("checks/web", "Status == critical", &["n-b"][..]),
        ("checks/web", "v1 in ServiceTags", &["n-a"]),
        ("node/n-a", "CheckID == serfHealth", &["n-a"]),
        ("node/n-a", "ServiceName == web", &["n-a"]),
        ("node/n-a", "ServiceTags is empty and Name == http", &[]),
        ("state/any", "Name == http", &["n-a", "n-b"]),
        ("state/passing", "Name matches `^h`", &["n-a"]),
    ] {
        let reply = get_filtered(api.address, &format!("/v1/health/{path}"), filter).await;
        assert_eq!(column(&reply, "/Node"), expected, "{path} {filter}");
    }
}

#[tokio::test]
async fn nodes_and_services_of_the_catalog_are_filtered() {
    let api = InProcessApi::start().await;
    populate(api.address).await;

    for (path, filter, expected) in [
        ("nodes", "Meta.rack == 1", &["n-a"][..]),
        ("nodes", "Address matches `\\.2$`", &["n-b"]),
        ("nodes", "TaggedAddresses is empty", &["n-a", "n-b"]),
        ("service/web", "ServiceMeta.version == v2", &["n-b"]),
        ("service/web", "NodeMeta.rack != 2 and ServicePort == 80", &["n-a"]),
        ("service/web", "v1 not in ServiceTags", &["n-b"]),
    ] {
        let reply = get_filtered(api.address, &format!("/v1/catalog/{path}"), filter).await;
        assert_eq!(column(&reply, "/Node"), expected, "{path} {filter}");
    }
}

#[tokio::test]
async fn service_list_is_filtered_by_instance_and_shows_only_matching_tags() {
    let api = InProcessApi::start().await;
    populate(api.address).await;

    let path = "/v1/catalog/services";
    for (path, filter, expected) in [
        (path, "ServiceName == web", json!({"web": ["v1", "v2"]})),
        (path, "`v2` in ServiceTags", json!({"web": ["v2"]})),
        (path, "ServiceMeta.version == v1", json!({"web": ["v1"]})),
        (path, "NodeMeta.rack == 1", json!({"db": [], "web": ["v1"]})),
        (path, "Node == nobody", json!({})),
        ("/v1/catalog/services?node-meta=rack:2", "ServiceName != db", json!({"web": ["v2"]})),
    ] {
        let reply = get_filtered(api.address, path, filter).await;
        let mut body = reply.json();
        // The server rotates the tags with each change to an instance, so sort them before
        // comparing.
        for tags in body.as_object_mut().unwrap().values_mut() {
            tags.as_array_mut().unwrap().sort_by_key(ToString::to_string);
        }
        assert_eq!((reply.status, body), (200, expected), "{path} {filter}");
    }
}

#[tokio::test]
async fn node_services_are_filtered_without_dropping_the_node() {
    let api = InProcessApi::start().await;
    populate(api.address).await;

    let reply = get_filtered(api.address, "/v1/catalog/node/n-a", "Port == 5432").await;
    let body = reply.json();
    assert_eq!(body["Node"]["Node"], json!("n-a"));
    let ids: Vec<_> = body["Services"].as_object().unwrap().keys().collect();
    assert_eq!(ids, ["db-1"]);

    let path = "/v1/catalog/node-services/n-a";
    let reply = get_filtered(api.address, path, "Service == web").await;
    let body = reply.json();
    assert_eq!(body["Services"].as_array().unwrap().len(), 1);
    assert_eq!(body["Services"][0]["ID"], json!("web-v1"));

    let reply = get_filtered(api.address, path, "Service == nothing").await;
    assert_eq!(reply.json()["Services"], json!([]));
    assert_eq!(reply.json()["Node"]["Node"], json!("n-a"));
}

#[tokio::test]
async fn services_and_checks_of_the_agent_are_filtered() {
    let api = InProcessApi::start().await;
    for (name, port) in [("web", 80), ("db", 5432)] {
        let body = json!({
            "Name": name, "Port": port, "Tags": [name], "Meta": {"kind": name},
            "Check": {"TTL": "60s", "Status": "passing"},
        });
        let path = "/v1/agent/service/register";
        let reply = put(api.address, path, &body.to_string()).await;
        assert_eq!(reply.status, 200, "{}", reply.text());
    }

    for (path, filter, expected) in [
        ("services", "Meta.kind == web", &["web"][..]),
        ("services", "db in Tags and Port != 80", &["db"]),
        ("services", "Service matches `^(web|db)$`", &["db", "web"]),
        ("services", "Service matches `^x`", &[]),
        ("checks", "ServiceName == web", &["service:web"]),
        ("checks", "db in ServiceTags and Status == passing", &["service:db"]),
        ("checks", "Type == ttl and Node == n1", &["service:db", "service:web"]),
        ("checks", "CheckID matches `db$`", &["service:db"]),
    ] {
        let reply = get_filtered(api.address, &format!("/v1/agent/{path}"), filter).await;
        let body = reply.json();
        let ids: Vec<_> = body.as_object().unwrap().keys().collect();
        assert_eq!(ids, expected, "{path} {filter}");
    }
}

#[tokio::test]
async fn invalid_filter_is_rejected_everywhere_with_the_reason() {
    let api = InProcessApi::start().await;
    populate(api.address).await;
    let prefix = "Failed to create boolean expression evaluator: ";

    for path in [
        "health/service/web",
        "health/service/missing",
        "health/node/n-a",
        "health/checks/web",
        "health/state/any",
        "catalog/nodes",
        "catalog/services",
        "catalog/service/web",
        "catalog/node/n-a",
        "catalog/node-services/n-a",
    ] {
        let path = format!("/v1/{path}");
        let reply = get_filtered(api.address, &path, "Bogus == 1").await;
        let text = format!("{prefix}Selector \"Bogus\" is not valid");
        assert_eq!((reply.status, reply.text()), (400, text), "{path}");
        assert_eq!(reply.header("X-Consul-Index"), Some("1"), "{path}");

        // A filter that is only spaces is a syntax error. The message starts with the position, as
        // `line:column (offset)`.
        let reply = get_filtered(api.address, &path, "  ").await;
        let start = format!("{prefix}1:3 (2): no match found, expected: ");
        assert_eq!(reply.status, 400, "{path}");
        assert!(reply.text().starts_with(&start), "{}", reply.text());

        // An empty filter means no filter.
        let reply = get_filtered(api.address, &path, "").await;
        assert_eq!(reply.status, 200, "{path}");
    }

    for path in ["/v1/agent/services", "/v1/agent/checks"] {
        let reply = get_filtered(api.address, path, "Bogus == 1").await;
        let text = format!("{prefix}Selector \"Bogus\" is not valid");
        assert_eq!((reply.status, reply.text()), (400, text), "{path}");

        let reply = get_filtered(api.address, path, " ").await;
        let start = format!("{prefix}1:2 (1): ");
        assert!(reply.text().starts_with(&start), "{}", reply.text());
    }
}

#[tokio::test]
async fn endpoint_without_filter_support_rejects_a_filter() {
    let api = InProcessApi::start().await;
    let reply = get_filtered(api.address, "/v1/coordinate/nodes", "Node == a").await;
    assert_eq!(reply.status, 400);
    let text = "query parameter filter=\"Node == a\" is not supported by this read";
    assert_eq!(reply.text(), text);
}

/// Starts a filtered blocking query at `index`, and returns its connection.
async fn start_blocking_query(
    address: SocketAddr,
    path: &str,
    filter: &str,
    index: u64,
) -> Connection {
    let mut connection = Connection::open(address).await;
    let filter = encode(filter);
    let path = format!("{path}?index={index}&wait=60s&filter={filter}");
    let text = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n");
    assert!(connection.send(text.as_bytes()).await);
    connection
}

#[tokio::test]
async fn filtered_blocking_query_wakes_on_every_matching_change() {
    let api = InProcessApi::start().await;
    populate(api.address).await;

    // In each case the filter matches nothing at first, and a change then makes it match one row.
    // Each case changes a different part of the catalog.
    for (path, filter, change) in [
        (
            "/v1/catalog/service/web",
            "NodeMeta.rack == 7",
            json!({"Node": "n-a", "Address": "10.0.0.1", "NodeMeta": {"rack": "7"}}),
        ),
        (
            "/v1/health/service/web",
            "Node.Meta.room == 8",
            json!({"Node": "n-b", "Address": "10.0.0.2", "NodeMeta": {"room": "8"}}),
        ),
        (
            "/v1/health/service/web",
            "Checks.Output == done",
            json!({
                "Node": "n-b", "Address": "10.0.0.2", "SkipNodeUpdate": true,
                "Check": {"CheckID": "serfHealth", "Name": "Serf", "Status": "passing",
                    "Output": "done"},
            }),
        ),
        (
            "/v1/health/checks/web",
            "new in ServiceTags",
            json!({
                "Node": "n-a", "Address": "10.0.0.1", "SkipNodeUpdate": true,
                "Service": {"ID": "web-v1", "Service": "web", "Tags": ["new"], "Port": 80},
            }),
        ),
        (
            "/v1/health/state/any",
            "newer in ServiceTags",
            json!({
                "Node": "n-a", "Address": "10.0.0.1", "SkipNodeUpdate": true,
                "Service": {"ID": "web-v1", "Service": "web", "Tags": ["newer"], "Port": 80},
            }),
        ),
        (
            "/v1/health/node/n-a",
            "newest in ServiceTags",
            json!({
                "Node": "n-a", "Address": "10.0.0.1", "SkipNodeUpdate": true,
                "Service": {"ID": "web-v1", "Service": "web", "Tags": ["newest"], "Port": 80},
            }),
        ),
        (
            "/v1/catalog/nodes",
            "Address == `10.0.0.9`",
            json!({"Node": "n-b", "Address": "10.0.0.9"}),
        ),
    ] {
        let before = get_filtered(api.address, path, filter).await;
        assert_eq!(before.text(), "[]", "{path} {filter}");

        let mut waiting = start_blocking_query(api.address, path, filter, before.index()).await;
        register(api.address, change).await;

        let woken = waiting.reply().await.unwrap();
        assert_eq!(woken.json().as_array().unwrap().len(), 1, "{path} {filter}");
        assert!(woken.index() > before.index());
    }
}

#[tokio::test]
async fn filter_length_limit_is_exact() {
    let http_config = herald_http::Config { header_timeout: Duration::from_secs(60), ..config() };
    let development = false;
    let api = InProcessApi::start_with(http_config, development).await;
    populate(api.address).await;

    // Pad the filter with spaces to exactly 8,192 bytes.
    let filter = format!("{:8192}", "Node == `n-a`");
    let reply = get_filtered(api.address, "/v1/catalog/nodes", &filter).await;
    assert_eq!(column(&reply, "/Node"), ["n-a"]);

    let reply = get_filtered(api.address, "/v1/catalog/nodes", &format!("{filter} ")).await;
    assert_eq!(reply.status, 400);
    assert!(reply.text().ends_with("filter has 8193 bytes, at most 8192 are allowed"));
}

#[tokio::test]
async fn members_are_filtered_by_name_status_and_tags() {
    let agent = TestAgent::start().await;
    for (filter, count) in [
        // The only member is a server. Its role is `consul`, and the status 1 means alive.
        ("Tags.role == consul and Status == 1", 1),
        ("Name matches `^n\\d$` and dc in Tags", 1),
        ("Tags.role == node", 0),
        ("Name != n1", 0),
    ] {
        let path = format!("/v1/agent/members?filter={}", encode(filter));
        let members = get(agent.http_address(), &path).await.json();
        assert_eq!(members.as_array().unwrap().len(), count, "{filter}");
    }

    // A member has no field `Node`.
    let unknown = get(agent.http_address(), "/v1/agent/members?filter=Node==a").await;
    assert_eq!(unknown.status, 400);
    agent.stop().await;
}
