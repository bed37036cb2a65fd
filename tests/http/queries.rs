//! Prepared queries over HTTP and DNS, at a server and through a client agent.

use hickory_proto::op::ResponseCode;
use serde_json::{Value, json};

use herald_dns_client::Answer;

use crate::support::agent::TestAgent;
use crate::support::eventually;
use crate::support::http::{Reply, get, put, request};

/// Starts a server with the service `db` on the nodes `e1` to `e4`, whose checks are passing,
/// passing, warning and critical. The instance on node `eN` has port N.
async fn start_server(configuration: &str) -> TestAgent {
    let server = TestAgent::with_config(configuration).await;
    for (number, status, tags) in [
        (1, "passing", ["Primary", "eu"]),
        (2, "passing", ["replica", "us"]),
        (3, "warning", ["replica", "eu"]),
        (4, "critical", ["replica", "eu"]),
    ] {
        let entry = json!({
            "Node": format!("e{number}"), "Address": format!("10.0.0.{number}"),
            "NodeMeta": {"rack": (number % 2).to_string()},
            "Service": {"Service": "db", "Port": number, "Tags": tags, "Meta": {"zone": tags[1]}},
            "Check": {"CheckID": "up", "Name": "up", "Status": status},
        });
        server.register_in_catalog(entry).await;
    }
    server
}

/// Starts a client agent `c1` that has joined `server`.
async fn joined_client(server: &TestAgent, configuration: &str) -> TestAgent {
    let client = TestAgent::try_named("c1", configuration).await.unwrap();
    put(client.http_address(), &format!("/v1/agent/join/{}", server.lan()), "").await;
    eventually(async || client.query("c1.node.consul A").await.data().len() == 1).await;
    client
}

/// Sends a request to `/v1/query{path}`.
async fn send(agent: &TestAgent, method: &str, path: &str, body: &Value) -> Reply {
    let path = format!("/v1/query{path}");
    request(agent.http_address(), method, &path, &[], &body.to_string()).await
}

/// Sends a GET to `/v1/query{path}`.
async fn read(agent: &TestAgent, path: &str) -> Reply {
    get(agent.http_address(), &format!("/v1/query{path}")).await
}

/// Creates a prepared query and returns its ID.
async fn create(agent: &TestAgent, query: Value) -> String {
    let reply = send(agent, "POST", "", &query).await;
    assert_eq!(reply.status, 200, "{query}: {}", reply.text());
    reply.json()["ID"].as_str().unwrap().to_owned()
}

/// Builds a prepared query named `name` for the service `db`. `conditions` holds the other fields
/// of its `Service` object.
fn db_query(name: &str, mut conditions: Value) -> Value {
    conditions["Service"] = "db".into();
    json!({"Name": name, "Service": conditions})
}

/// Returns the ports of a result, in order. Each port is its node's number.
fn ports(reply: &Reply) -> Vec<u16> {
    let result = reply.json();
    let rows = result["Nodes"].as_array().unwrap();
    let port = |row: &Value| u16::try_from(row["Service"]["Port"].as_u64().unwrap()).unwrap();
    rows.iter().map(port).collect()
}

/// Returns the TTLs of the answer and additional records, without consecutive duplicates.
fn ttls(answer: &Answer) -> Vec<u32> {
    let records = answer.message.answers.iter().chain(&answer.message.additionals);
    let mut ttls: Vec<_> = records.map(|record| record.ttl).collect();
    ttls.dedup();
    ttls
}

#[tokio::test]
async fn query_crud_works_on_server_and_client() {
    let server = start_server("{}").await;
    let client = joined_client(&server, r#"{"server": false}"#).await;
    for agent in [&server, &client] {
        let empty = read(agent, "").await;
        assert_eq!(empty.json(), json!([]));

        let blocking_path = format!("?index={}", empty.index());
        let failover = json!({"Targets": [{"Datacenter": "dc9"}]});
        let query = db_query("One", json!({"Tags": [], "Failover": failover}));
        let (listed, id) = tokio::join!(read(agent, &blocking_path), create(agent, query));

        let mut expected_query = json!({
            "ID": id, "Name": "One", "Session": "", "Token": "", "DNS": {"TTL": ""},
            "Template": {"Type": "", "Regexp": "", "RemoveEmptyTags": false},
            "Service": {
                "Service": "db", "SamenessGroup": "", "OnlyPassing": false, "IgnoreCheckIDs": null,
                "Failover": {"NearestN": 0, "Datacenters": null, "Targets": [{"Peer": "", "Datacenter": "dc9"}]},
                "Near": "", "Tags": [], "NodeMeta": null, "ServiceMeta": null, "Connect": false, "Peer": "",
            },
            "CreateIndex": listed.index(), "ModifyIndex": listed.index(),
        });
        // IDs and names are case-insensitive, so use another letter case for both.
        let path = format!("/{}", id.to_uppercase());
        assert_eq!(listed.json(), json!([expected_query]));
        assert_eq!(read(agent, &path).await.json(), json!([expected_query]));
        assert_eq!(read(agent, "/one/explain").await.json()["Query"], expected_query);

        // Clients update a query by sending back the definition that they read, with all of its
        // fields.
        expected_query["Service"]["Tags"] = json!(["none"]);
        let replaced = send(agent, "PUT", &path, &expected_query).await;
        assert_eq!((replaced.status, replaced.text().as_str()), (200, ""));
        let expected = json!({
            "Service": "db", "Nodes": [], "DNS": {"TTL": ""}, "Datacenter": "dc1", "PeerName": "",
            "Failovers": 0, "Index": 1, "LastContact": 0, "KnownLeader": true, "ConsistencyLevel": "leader",
        });
        assert_eq!(read(agent, &format!("{path}/execute?index=1")).await.json(), expected);

        assert_eq!(send(agent, "DELETE", &path, &Value::Null).await.status, 200);
        for path in [&path, "/one/execute", "/one/explain"] {
            let reply = read(agent, path).await;
            assert_eq!((reply.status, reply.text().as_str()), (404, "Query not found"));
        }
    }
    client.stop().await;
    server.stop().await;
}

#[tokio::test]
async fn http_and_dns_select_the_same_instances_at_any_agent() {
    // The agent's `only_passing` setting must have no effect: only the `OnlyPassing` field of the
    // prepared query decides whether warning instances are included.
    let server = start_server(r#"{"dns_config": {"only_passing": true}}"#).await;
    let client =
        joined_client(&server, r#"{"server": false, "dns_config": {"allow_stale": false}}"#).await;

    for (name, conditions, expected) in [
        ("all", json!({}), &[1, 2, 3][..]),
        ("passing", json!({"OnlyPassing": true}), &[1, 2]),
        ("ignoring", json!({"OnlyPassing": true, "IgnoreCheckIDs": ["up"]}), &[1, 2, 3, 4]),
        // `!` excludes a tag. Of the instances with `eu`, 1 is the primary and 4 is critical.
        ("with.tags", json!({"Tags": ["EU", "!primary"]}), &[3]),
        ("rack", json!({"NodeMeta": {"rack": "1"}}), &[1, 3]),
        ("zone", json!({"ServiceMeta": {"zone": "us"}}), &[2]),
        ("mesh", json!({"Connect": true}), &[]),
        ("peer", json!({"Peer": "x"}), &[]),
    ] {
        let id = create(&server, db_query(name, conditions)).await;
        for agent in [&server, &client] {
            let mut actual = ports(&read(agent, &format!("/{name}/execute")).await);
            actual.sort_unstable();
            assert_eq!(actual, expected, "{name}");

            let services = agent.query(&format!("_{name}._tcp.query.consul SRV")).await;
            assert_eq!(services.ports(), expected, "{name}");

            let addresses = agent.query(&format!("{id}.query.dc1.consul A")).await;
            let expected_addresses: Vec<_> =
                expected.iter().map(|number| format!("10.0.0.{number}")).collect();
            assert_eq!(addresses.data(), expected_addresses, "{name}");
            assert_eq!(addresses.code() == ResponseCode::NXDomain, expected.is_empty(), "{name}");
        }
    }

    for (question, code) in [
        ("none.query.consul A", ResponseCode::NXDomain),
        ("all.query.dc9.consul A", ResponseCode::NXDomain),
        ("all.query.consul AAAA", ResponseCode::NoError),
        ("_tcp.query.consul A", ResponseCode::NoError),
    ] {
        for agent in [&server, &client] {
            let answer = agent.query(question).await;
            assert_eq!((answer.code(), answer.has_soa()), (code, true), "{question}");
        }
    }
    client.stop().await;
    server.stop().await;
}

#[tokio::test]
async fn instances_are_shuffled_or_sorted_by_distance() {
    let server = start_server("{}").await;
    let client = joined_client(&server, r#"{"server": false}"#).await;
    for (node, position) in [("e1", 0.5), ("e2", 3.0), ("e3", 1.0)] {
        let coordinate = json!({"Vec": [position, 0, 0, 0, 0, 0, 0, 0], "Height": 0.00001});
        let update = json!({"Node": node, "Coord": coordinate});
        server.put("/v1/coordinate/update", update).await;
    }
    // Add a fourth eligible instance, with port 9, on the client's own node.
    client.register(json!({"Name": "db", "Port": 9})).await;

    for (name, near) in [("any", ""), ("far", "E2"), ("own", "_agent"), ("caller", "_ip")] {
        create(&server, db_query(name, json!({"Near": near, "Tags": ["!x"]}))).await;
    }

    let order = async |agent, path| ports(&read(agent, path).await);
    eventually(async || order(&server, "/any/execute").await.len() == 4).await;
    // Without `Near` the order is random, so each of these instances comes first at some point.
    for first in [1, 2, 3] {
        eventually(async || order(&server, "/any/execute?limit=1").await == [first]).await;
    }

    eventually(async || get(server.http_address(), "/v1/coordinate/node/e3").await.status == 200)
        .await;
    // Repeat, so that a random order cannot pass by chance.
    for _ in 0..8 {
        // The query `far` sorts by distance from `e2`, and `own` by distance from the queried
        // agent.
        assert_eq!(order(&client, "/far/execute?limit=3").await, [2, 3, 1]);
        assert_eq!(order(&client, "/own/execute?limit=1").await, [9]);
        assert_eq!(order(&client, "/far/execute?limit=1&near=e3").await, [3]);

        // With `Near` set to `_ip`, results are sorted by distance from the first address in this
        // header. That address belongs to `e2`.
        let forwarded = [("X-Forwarded-For", "10.0.0.2, 10.0.0.1")];
        let path = "/v1/query/caller/execute?limit=1";
        let reply = request(client.http_address(), "GET", path, &forwarded, "").await;
        assert_eq!(ports(&reply), [2]);

        for (agent, name, nearest_nodes) in
            [(&server, "far", "e2 e3 e1"), (&client, "own", "c1"), (&client, "caller", "c1")]
        {
            let targets = agent.query(&format!("{name}.query.consul SRV")).await.targets();
            // The first two characters of a target are its node's name.
            let nodes: Vec<_> =
                targets.iter().map(|target| target.to_string()[..2].to_owned()).collect();
            assert!(nodes.join(" ").starts_with(nearest_nodes), "{name}: {nodes:?}");
        }
    }
    client.stop().await;
    server.stop().await;
}

#[tokio::test]
async fn template_is_rendered_and_dns_uses_the_query_or_service_ttl() {
    let server = start_server(r#"{"dns_config": {"service_ttl": {"db": "7s"}}}"#).await;
    let template = json!({
        "Name": "geo-", "DNS": {"TTL": "1m"},
        "Template": {"Type": "name_prefix_match", "Regexp": "^geo-(db)-?(.*)$", "RemoveEmptyTags": true},
        "Service": {"Service": "${match(1)}", "Tags": ["${match(2)}"], "Failover": {"Datacenters": ["${name.suffix}"]}},
    });
    let id = create(&server, template).await;
    let catch_all =
        json!({"Template": {"Type": "name_prefix_match"}, "Service": {"Service": "${name.full}"}});
    create(&server, catch_all).await;
    create(&server, json!({"Name": "geo-0", "Service": {"Service": "db"}, "DNS": {"TTL": "0s"}}))
        .await;

    let explained = read(&server, "/geo-db-us/explain").await.json();
    let service = &explained["Query"]["Service"];
    assert_eq!(service["Service"], "db");
    assert_eq!(service["Tags"], json!(["us"]));
    assert_eq!(service["Failover"]["Datacenters"], json!(["db-us"]));

    for (name, ports, ttl) in [
        // The first two names match the template `geo-`. `db` matches the catch-all template, which
        // has no TTL of its own, so `service_ttl` applies. The query `geo-0` takes precedence over
        // both templates.
        ("GEO-db-us", &[2][..], 60),
        ("geo-db", &[1, 2, 3], 60),
        ("db", &[1, 2, 3], 7),
        ("geo-0", &[1, 2, 3], 0),
    ] {
        let answer = server.query(&format!("{name}.query.consul SRV")).await;
        assert_eq!(answer.ports(), ports, "{name}");
        assert_eq!(ttls(&answer), [ttl], "{name}");
    }

    let by_id = read(&server, &format!("/{id}/execute")).await;
    assert_eq!(by_id.status, 400);
    assert!(by_id.text().ends_with("not by ID"));

    let explanation =
        get(server.http_address(), "/v1/dns/explain?name=geo-db-eu.query.consul").await.json();
    assert_eq!(
        explanation["Meaning"],
        r#"instances of service "db" that the query "geo-db-eu" selects: 2"#
    );
    assert_eq!(explanation["TTL"], json!({"Seconds": 60, "Source": "DNS.TTL of the query"}));
    // The instances 1 and 3 have the tag `eu` and are not critical.
    assert_eq!(explanation["Answers"][0]["Records"], 2);

    let metrics = get(server.http_address(), "/v1/agent/metrics?format=prometheus").await;
    assert!(metrics.text().contains("\nherald_prepared_queries 3"));
    server.stop().await;
}

#[tokio::test]
async fn query_is_deleted_with_its_session() {
    let server = TestAgent::start_registered().await;
    let created = put(server.http_address(), "/v1/session/create", "").await.json();
    let session = created["ID"].as_str().unwrap();
    let id = create(&server, json!({"Session": session, "Service": {"Service": "consul"}})).await;
    assert_eq!(ports(&read(&server, &format!("/{id}/execute")).await).len(), 1);

    put(server.http_address(), &format!("/v1/session/destroy/{session}"), "").await;

    assert_eq!(read(&server, "").await.json(), json!([]));
    server.stop().await;
}

/// A value that makes a prepared query invalid.
struct InvalidField {
    name: &'static str,
    value: Value,
    /// A fragment of the expected error.
    error: &'static str,
}

/// Returns the invalid values to test. `id` is the ID of an existing query named `taken`.
fn invalid_fields(id: &str) -> Vec<InvalidField> {
    let cases = [
        ("Name", json!(""), "Must be bound to a session"),
        ("Name", json!("TAKEN"), "name 'TAKEN' aliases an existing query name"),
        ("Name", json!(id), "aliases an existing query ID"),
        ("Name", json!("n".repeat(513)), "513 bytes, at most 512"),
        ("ID", json!(id), "ID must be empty"),
        ("Session", json!(id), "invalid session"),
        ("Session", json!("zz"), "invalid session \"zz\""),
        ("Token", json!("<hidden>"), "Bad Token"),
        ("Token", json!("t".repeat(8_192)), "at most 8192"),
        ("Colour", json!(1), "unknown field"),
        ("DNS", json!({"TTL": "soon"}), "Bad DNS TTL 'soon'"),
        ("DNS", json!({"TTL": "-1s"}), "must be >=0"),
        ("Template", json!({"Type": "zz"}), "failed compiling template: Bad Template.Type 'zz'"),
        ("Template", json!({"Type": "name_prefix_match", "Regexp": "("}), "Bad Regexp"),
        ("Service", json!({}), "Must provide a Service name"),
        ("Service", json!({"Service": "db", "SamenessGroup": "g"}), "enterprise-only"),
        ("Service", json!({"Service": "db", "NodeMeta": {"a b": ""}}), "metadata pair"),
        ("Service", json!({"Service": "db", "Failover": {"NearestN": -1}}), "Bad NearestN"),
        (
            "Service",
            json!({"Service": "db", "Failover": {"NearestN": 1, "Targets": [{}]}}),
            "Targets cannot",
        ),
    ];
    cases.into_iter().map(|(name, value, error)| InvalidField { name, value, error }).collect()
}

#[tokio::test]
async fn invalid_definition_is_rejected_and_changes_nothing() {
    let server = TestAgent::start().await;
    let id = create(&server, db_query("taken", json!({}))).await;
    let before = read(&server, "").await;

    for InvalidField { name, value, error } in invalid_fields(&id) {
        let mut query = db_query("new", json!({}));
        query[name] = value;
        let reply = send(&server, "POST", "", &query).await;
        assert_eq!(reply.status, 400, "{error}: {}", reply.text());
        assert!(reply.text().contains(error), "{error}: {}", reply.text());
    }
    for method in ["PUT", "DELETE"] {
        // These methods take only an ID, so the name of the existing query finds nothing.
        let reply = send(&server, method, "/taken", &db_query("new", json!({}))).await;
        assert_eq!(reply.text(), "Cannot modify non-existent prepared query: 'taken'");
    }
    assert_eq!(read(&server, "/taken/execute?limit=x").await.status, 400);

    let after = read(&server, "").await;
    assert_eq!((after.index(), after.json()), (before.index(), before.json()));
    server.stop().await;
}

#[tokio::test]
async fn client_without_servers_returns_servfail_for_queries() {
    let server = start_server("{}").await;
    let client = joined_client(&server, r#"{"server": false}"#).await;
    server.stop().await;
    assert_eq!(client.query("any.query.consul A").await.code(), ResponseCode::ServFail);
    client.stop().await;
}

#[tokio::test]
async fn number_of_prepared_queries_per_client_address_is_limited() {
    let agent =
        TestAgent::with_config(r#"{"limits": {"max_prepared_queries_per_client": 1}}"#).await;
    let create = async |name| {
        let body = json!({"Name": name, "Service": {"Service": "web"}}).to_string();
        crate::kv::status_and_text(agent.http_address(), "POST query", &body).await
    };

    assert!(create("first").await.starts_with("200 "));
    let rejected = create("second").await;
    assert!(rejected.starts_with("429 "), "{rejected}");
    assert!(rejected.contains("max_prepared_queries_per_client"), "{rejected}");
    agent.stop().await;
}
