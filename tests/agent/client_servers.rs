//! A client agent connected to a server: requests to the client agent behave as if they were sent
//! to the server.

use std::time::Duration;

use serde_json::json;

use crate::support::agent::TestAgent;
use crate::support::eventually;
use crate::support::http::{Reply, get, put, request};

/// A server `n1` and a client agent `c1` in one pool.
struct Pair {
    server: TestAgent,
    client: TestAgent,
}

impl Pair {
    async fn start() -> Self {
        let server = TestAgent::start_registered().await;
        let client = TestAgent::try_named("c1", r#"{"server": false}"#).await;
        let pair = Self { server, client: client.expect("the client agent starts") };
        let path = format!("/v1/agent/join/{}", pair.server.lan());
        let joined = put(pair.client.http_address(), &path, "").await;
        assert_eq!(joined.status, 200, "{}", joined.text());
        // Wait until the client agent reaches the server, and then until it is in the catalog.
        eventually(async || pair.get_from_client("catalog/node/c1").await.status == 200).await;
        eventually(async || {
            let checks = pair.get_from_server("health/node/c1").await;
            checks.json()[0]["CheckID"] == "serfHealth"
        })
        .await;
        pair
    }

    async fn get_from_server(&self, path: &str) -> Reply {
        get(self.server.http_address(), &format!("/v1/{path}")).await
    }

    async fn get_from_client(&self, path: &str) -> Reply {
        get(self.client.http_address(), &format!("/v1/{path}")).await
    }

    async fn put_to_client(&self, path: &str, body: &serde_json::Value) -> Reply {
        let path = format!("/v1/{path}");
        put(self.client.http_address(), &path, &body.to_string()).await
    }

    /// Registers three nodes: `web1` and `web2` with services and checks, and `bare` with neither.
    async fn populate(&self) {
        for body in [
            json!({
                "ID": "40e4a748-2192-161a-0510-9bf59fe950b5", "Node": "web1", "Address": "10.0.0.1",
                "TaggedAddresses": {"lan": "10.0.0.1", "wan": "192.0.2.1"},
                "NodeMeta": {"rack": "1", "ssd": "yes"},
                "Service": {
                    "ID": "web-1", "Service": "web", "Tags": ["a", "B"], "Port": 80,
                    "Address": "10.1.0.1", "Meta": {"version": "2"}, "EnableTagOverride": true,
                    "Weights": {"Passing": 5, "Warning": 2},
                    "TaggedAddresses": {"wan": {"Address": "192.0.2.9", "Port": 8080}}
                },
                "Checks": [
                    {"Name": "disk", "Status": "passing", "Notes": "of the node"},
                    {"CheckID": "web-up", "Name": "up", "ServiceID": "web-1", "Status": "passing",
                     "Output": "200 OK",
                     "Definition": {"HTTP": "http://10.1.0.1/", "Interval": "10s",
                                    "Header": {"X-A": ["1"]}}}
                ]
            }),
            json!({
                "Node": "web2", "Address": "10.0.0.2", "NodeMeta": {"rack": "2"},
                "Service": {"Service": "web", "Tags": ["a"]},
                "Check": {"Name": "down", "ServiceID": "web", "Status": "critical"}
            }),
            json!({
                "Node": "web2", "Address": "10.0.0.2", "NodeMeta": {"rack": "2"},
                "Service": {"Service": "cache", "Port": 6379}
            }),
            json!({"Node": "bare", "Address": "bare.example.com"}),
        ] {
            self.server.register_in_catalog(body).await;
        }
        // Give the nodes network coordinates, so that `?near` has distances to sort by.
        for (node, position) in [("web1", 0.4), ("web2", 0.2), ("n1", 0.0)] {
            let coordinate = json!({"Vec": [position, 0, 0, 0, 0, 0, 0, 0], "Height": 0.00001});
            let body = json!({"Node": node, "Coord": coordinate});
            self.server.put("/v1/coordinate/update", body).await;
        }
        eventually(async || {
            let coordinates = self.get_from_server("coordinate/nodes").await.json();
            coordinates.as_array().is_some_and(|all| all.len() >= 3)
        })
        .await;
    }

    async fn stop(self) {
        self.client.stop().await;
        self.server.stop().await;
    }
}

/// The parts of a response that must match between client and server.
#[derive(Debug, PartialEq, Eq)]
struct Comparable {
    status: u16,
    headers: Vec<Option<String>>,
    body: String,
}

fn comparable(reply: &Reply) -> Comparable {
    let names = [
        "Content-Type",
        "X-Cache",
        "X-Consul-Effective-Consistency",
        "X-Consul-Index",
        "X-Consul-Knownleader",
        "X-Consul-Lastcontact",
    ];
    let headers = names.map(|name| reply.header(name).map(str::to_owned));
    Comparable { status: reply.status, headers: headers.into(), body: reply.text() }
}

/// Paths below `/v1/` that a client agent answers from the servers' catalog.
const READS: &[&str] = &[
    "catalog/nodes",
    "catalog/nodes?stale",
    "catalog/nodes?consistent",
    "catalog/nodes?near=n1",
    "catalog/nodes?near=missing",
    "catalog/nodes?node-meta=rack:1",
    "catalog/nodes?filter=Node%20==%20web1",
    "catalog/nodes?filter=%20",
    "catalog/nodes?dc=dc9",
    "catalog/services",
    "catalog/services?node-meta=rack:2",
    "catalog/services?node-meta=rack:3",
    "catalog/services?filter=ServiceMeta.version%20==%202",
    "catalog/services?peer=east",
    "catalog/service/web",
    "catalog/service/WEB",
    "catalog/service/web?cached",
    "catalog/service/web?tag=b&tag=A",
    "catalog/service/web?near=n1",
    "catalog/service/web?node-meta=rack:2",
    "catalog/service/web?filter=ServiceMeta.version%20==%202",
    "catalog/service/consul",
    "catalog/service/missing",
    "catalog/service/not%20a%20name%00",
    "catalog/service/",
    "catalog/connect/web",
    "catalog/node/web1",
    "catalog/node/WEB1",
    "catalog/node/40e4a748-2192-161a-0510-9bf59fe950b5",
    "catalog/node/web1?filter=Service%20==%20web",
    "catalog/node/bare",
    "catalog/node/missing",
    "catalog/node-services/web2",
    "catalog/node-services/missing",
    "health/service/web",
    "health/service/web?passing",
    "health/service/web?near=n1",
    "health/service/web?tag=b&stale",
    "health/service/web?filter=Node.Node%20==%20web2",
    "health/service/consul",
    "health/service/missing",
    "health/node/web1",
    "health/node/web2?filter=ServiceName%20==%20web",
    "health/node/missing",
    "health/checks/web",
    "health/checks/web?near=n1",
    "health/checks/web?node-meta=rack:1",
    "health/state/any",
    "health/state/critical",
    "health/state/any?node-meta=rack:2",
    "health/state/passing?near=n1",
    "health/state/none",
    "prometheus/sd",
    "prometheus/sd?service=WEB&service=cache&stale",
    "prometheus/sd?tag=b&node-meta=rack:1",
    "prometheus/sd?passing&filter=Node.Node%20==%20web2",
    "prometheus/sd?filter=%20",
    "coordinate/nodes",
    "coordinate/node/web1",
    "coordinate/node/missing",
    "coordinate/datacenters",
    "catalog/datacenters",
    "status/leader",
    "status/peers",
    "catalog/nodes?index=1&wait=1s",
    "health/service/web?index=1&wait=1s",
];

#[tokio::test]
async fn client_returns_the_same_response_as_the_server_for_every_read() {
    const MAX_ATTEMPTS: usize = 50;
    let pair = Pair::start().await;
    pair.populate().await;
    // Fill the client's cache, because its first `?cached` read is a miss and would differ from the
    // server's response.
    pair.get_from_client("catalog/service/web?cached").await;

    for path in READS {
        // Retry, since the server's state may change between the two reads.
        let mut expected = comparable(&pair.get_from_server(path).await);
        let mut actual = comparable(&pair.get_from_client(path).await);
        for _ in 1..MAX_ATTEMPTS {
            if actual == expected {
                break;
            }
            expected = comparable(&pair.get_from_server(path).await);
            actual = comparable(&pair.get_from_client(path).await);
        }
        assert_eq!(actual, expected, "{path}");
    }
    pair.stop().await;
}

#[tokio::test]
async fn writes_are_forwarded_and_server_errors_are_returned() {
    let pair = Pair::start().await;
    let registration = json!({
        "Node": "x", "Address": "10.0.0.9",
        "Service": {"Service": "db", "Port": 5432, "Tags": ["t"], "Meta": {"k": "v"}},
        "Checks": [{"Name": "one", "Status": "passing"},
                   {"Name": "two", "ServiceID": "db", "Status": "warning", "Output": "slow"}]
    });
    let written = pair.put_to_client("catalog/register", &registration).await;
    assert_eq!((written.status, written.text().trim()), (200, "true"));
    let row = pair.get_from_server("health/service/db").await.json()[0].clone();
    assert_eq!(row["Node"]["Address"], "10.0.0.9");
    assert_eq!(row["Service"]["Port"], 5432);
    assert_eq!(row["Service"]["Tags"], json!(["t"]));
    assert_eq!(row["Service"]["Meta"], json!({"k": "v"}));
    let stored_checks = row["Checks"].as_array().unwrap();
    let statuses: Vec<_> =
        stored_checks.iter().map(|check| (&check["Name"], &check["Status"])).collect();
    assert_eq!(json!(statuses), json!([["one", "passing"], ["two", "warning"]]));

    let orphan = json!({
        "Node": "x", "Address": "10.0.0.9",
        "Check": {"Name": "lost", "ServiceID": "nothing", "Status": "passing"}
    });
    let rejected = pair.put_to_client("catalog/register", &orphan).await;
    let text = "rpc error making call: failed inserting check: Missing service registration on \
                node \"x\"";
    assert_eq!((rejected.status, rejected.text().as_str()), (500, text));
    let remote = json!({"Node": "x", "Datacenter": "dc9"});
    let rejected = pair.put_to_client("catalog/deregister", &remote).await;
    let text = "No path to datacenter";
    assert_eq!((rejected.status, rejected.text().as_str()), (400, text));

    // Deregister the node check, then the service, which takes its check with it. `remaining` is
    // the number of checks left on the node.
    for (body, remaining) in
        [(json!({"Node": "x", "CheckID": "one"}), 1), (json!({"Node": "x", "ServiceID": "db"}), 0)]
    {
        let deregistered = pair.put_to_client("catalog/deregister", &body).await;
        assert_eq!((deregistered.status, deregistered.text().trim()), (200, "true"));
        let checks = pair.get_from_server("health/node/x").await.json();
        assert_eq!(checks.as_array().unwrap().len(), remaining, "{body}");
    }

    let body = json!({"Node": "x", "Coord": {"Vec": [1, 0, 0, 0, 0, 0, 0, 0]}});
    let updated = pair.put_to_client("coordinate/update", &body).await;
    assert_eq!(updated.status, 200, "{}", updated.text());
    eventually(async || pair.get_from_server("coordinate/node/x").await.status == 200).await;
    pair.stop().await;
}

#[tokio::test]
async fn registrations_at_the_client_are_synced_to_the_servers_catalog() {
    let pair = Pair::start().await;
    let check = json!({"TTL": "1h"});
    let service = json!({"Name": "web", "Port": 80, "Check": check});
    pair.client.register(service).await;
    eventually(async || {
        let rows = pair.get_from_server("health/service/web").await.json();
        // The two checks are the node's `serfHealth` and the service's TTL check.
        rows[0]["Node"]["Node"] == "c1" && rows[0]["Checks"].as_array().unwrap().len() == 2
    })
    .await;

    pair.client.put("/v1/agent/check/pass/service:web", json!({})).await;
    eventually(async || {
        let rows = pair.get_from_client("health/service/web?passing").await.json();
        rows.as_array().unwrap().len() == 1
    })
    .await;

    pair.client.put("/v1/agent/service/deregister/web", json!({})).await;
    eventually(async || pair.get_from_server("catalog/service/web").await.json() == json!([]))
        .await;
    pair.stop().await;
}

#[tokio::test]
async fn blocking_query_on_client_wakes_on_change_at_server() {
    let pair = Pair::start().await;
    for path in ["health/service/new", "catalog/services?node-meta=rack:7"] {
        let index = pair.get_from_client(path).await.index();
        let separator = if path.contains('?') { '&' } else { '?' };
        let blocking = format!("{path}{separator}index={index}&wait=60s");
        // Derive a name from the path, so that each iteration registers a new node and instance.
        let name = path.replace(['/', '?', '=', ':'], "-");
        let mut waiting = std::pin::pin!(pair.get_from_client(&blocking));
        let early = tokio::time::timeout(Duration::from_millis(300), waiting.as_mut()).await;
        assert!(early.is_err(), "{path} returned without blocking");

        let body = json!({
            "Node": name, "Address": "10.0.0.7", "NodeMeta": {"rack": "7"},
            "Service": {"Service": "new", "ID": name}
        });
        pair.server.register_in_catalog(body).await;

        let woken = tokio::time::timeout(Duration::from_secs(30), waiting)
            .await
            .expect("the query wakes long before its timeout");
        assert!(woken.index() > index, "{path}");
        assert!(woken.text().contains("new"), "{path}: {}", woken.text());
    }

    // Without a change, the query times out and returns the unchanged, empty list.
    let index = pair.get_from_client("health/service/quiet").await.index();
    let path = format!("health/service/quiet?index={}&wait=100ms", index + 1_000);
    assert_eq!(pair.get_from_client(&path).await.json(), json!([]));
    pair.stop().await;
}

/// Some programs reject `_` in host names, so they query a service such as `first_app` as
/// `first-app`.
#[tokio::test]
async fn client_resolves_hyphenated_form_of_underscore_names_even_without_a_server() {
    let pair = Pair::start().await;
    for service in ["first_app", "other_app"] {
        let body = json!({
            "Node": "a", "Address": "10.0.0.1", "Service": {"Service": service, "Port": 80},
        });
        pair.server.register_in_catalog(body).await;
    }
    let resolve = async |service: &str| {
        let question = format!("{service}.service.consul A");
        pair.client.query(&question).await.data()
    };

    // The client has not cached these services under either spelling.
    assert_eq!(resolve("first-app").await, ["10.0.0.1"]);
    assert_eq!(resolve("no-app").await, [""; 0]);
    // Cache `other_app` under its real name only. It is queried with a hyphen after the server has
    // stopped.
    assert_eq!(resolve("other_app").await, ["10.0.0.1"]);
    pair.server.stop().await;
    assert_eq!(resolve("other-app").await, ["10.0.0.1"]);
    pair.client.stop().await;
}

#[tokio::test]
async fn client_reports_why_its_server_is_unreachable() {
    let pair = Pair::start().await;
    let port = pair.server.rpc().port();
    pair.server.stop().await;

    // The error depends on whether the client has already noticed that the server is gone.
    eventually(async || {
        let reply = get(pair.client.http_address(), "/v1/catalog/nodes").await;
        assert_ne!(reply.status, 200, "{}", reply.text());
        reply.text().contains("connect: connection refused")
            || reply.text() == "No known Consul servers"
    })
    .await;

    let reply = put(pair.client.http_address(), "/v1/catalog/deregister", r#"{"Node": "x"}"#).await;
    let rejected = format!(
        "rpc error getting client: failed to get conn: dial tcp 127.0.0.1:{port}: connect: \
         connection refused"
    );
    assert_eq!(reply.status, 500);
    assert!(
        [rejected.as_str(), "No known Consul servers"].contains(&reply.text().as_str()),
        "{}",
        reply.text()
    );
    assert_eq!(reply.header("Retry-After"), Some("1"));
    pair.client.stop().await;
}

#[tokio::test]
async fn cache_control_decides_whether_a_cached_query_runs_again() {
    let pair = Pair::start().await;
    let query = json!({"Name": "q", "Service": {"Service": "consul"}}).to_string();
    request(pair.server.http_address(), "POST", "/v1/query", &[], &query).await;
    let client = pair.client.http_address();
    // Executes the prepared query with `control` as its `Cache-Control` header, and returns the
    // status code and the `X-Cache` header.
    let execute = async |control: &str| {
        let headers = [("Cache-Control", control)];
        let reply = request(client, "GET", "/v1/query/q/execute?cached", &headers, "").await;
        format!("{} {}", reply.status, reply.header("X-Cache").unwrap_or("-"))
    };

    for (control, expected) in [
        ("max-age=60", "200 MISS"),
        ("max-age=60", "200 HIT"),
        ("max-age=0", "200 MISS"),
        ("max-age=soon", "400 -"),
    ] {
        assert_eq!(execute(control).await, expected, "{control}");
    }

    // Without a server, `stale-if-error` allows the cached result and `must-revalidate` does not.
    pair.server.stop().await;
    assert_eq!(execute("max-age=0, stale-if-error=600").await, "200 HIT");
    assert_eq!(execute("must-revalidate").await, "500 -");
    pair.client.stop().await;
}
