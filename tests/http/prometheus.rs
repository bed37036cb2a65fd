//! `/v1/prometheus/sd`, the endpoint for Prometheus's HTTP service discovery, on one agent.
//!
//! Other tests query a client agent, and have a real Prometheus scrape the targets.

use serde_json::{Value, json};

use crate::http::console::instance;
use crate::support::agent::TestAgent;
use crate::support::http::{Reply, get, put};

async fn discover(agent: &TestAgent, query: &str) -> Reply {
    get(agent.http_address(), &format!("/v1/prometheus/sd?{query}")).await
}

/// Requests `/v1/prometheus/sd?{query}` and returns the target groups.
async fn groups(agent: &TestAgent, query: &str) -> Vec<Value> {
    let reply = discover(agent, query).await;
    assert_eq!(reply.status, 200, "{query}: {}", reply.text());
    assert_eq!(reply.header("Content-Type"), Some("application/json"));
    reply.json().as_array().unwrap().clone()
}

/// Returns the value of the label `__meta_consul_{name}` in each target group, joined by spaces.
async fn labels(agent: &TestAgent, query: &str, name: &str) -> String {
    let groups = groups(agent, query).await;
    let label = format!("__meta_consul_{name}");
    let values = groups.iter().map(|group| group["labels"][&label].as_str().unwrap());
    values.collect::<Vec<_>>().join(" ")
}

#[tokio::test]
async fn each_instance_is_a_group_with_consul_sd_labels() {
    let agent = TestAgent::start_registered().await;
    let registration = json!({
        "Node": "a", "Address": "10.0.0.1", "TaggedAddresses": {"wan-v4": "192.0.2.1"},
        "NodeMeta": {"rack-row": "7", "größe.m": "2"},
        "Service": {
            "ID": "web-1", "Service": "web", "Address": "10.1.0.1", "Port": 80, "Tags": ["v2", "eu"],
            "Meta": {"Metrics-Path": "/m?a=\"1\"", "a-b": "first", "a_b": "last"},
        },
    });
    agent.register_in_catalog(registration).await;

    let expected = json!({"targets": ["10.1.0.1:80"], "labels": {
        "__meta_consul_address": "10.0.0.1",
        "__meta_consul_dc": "dc1",
        "__meta_consul_health": "passing",
        "__meta_consul_metadata_gr__e_m": "2",
        "__meta_consul_metadata_rack_row": "7",
        "__meta_consul_node": "a",
        "__meta_consul_service": "web",
        "__meta_consul_service_address": "10.1.0.1",
        "__meta_consul_service_id": "web-1",
        "__meta_consul_service_metadata_Metrics_Path": "/m?a=\"1\"",
        "__meta_consul_service_metadata_a_b": "last",
        "__meta_consul_service_port": "80",
        "__meta_consul_tagged_address_wan_v4": "192.0.2.1",
        "__meta_consul_tags": ",v2,eu,",
    }});
    assert_eq!(groups(&agent, "service=web").await, [expected]);

    // The keys `a-b` and `a_b` map to the same label, which must appear only once.
    let text = discover(&agent, "service=web").await.text();
    assert_eq!(text.matches("metadata_a_b").count(), 1);
}

#[tokio::test]
async fn target_is_the_service_address_or_else_the_node_address() {
    let agent = TestAgent::start_registered().await;
    for (node_address, service_address, target) in [
        ("10.0.0.1", "", "10.0.0.1:80"),
        ("2001:db8::1", "", "[2001:db8::1]:80"),
        ("2001:db8::1", "10.0.0.2", "10.0.0.2:80"),
        ("10.0.0.1", "2001:db8::2", "[2001:db8::2]:80"),
        ("10.0.0.1", "db.example.com", "db.example.com:80"),
    ] {
        let service = json!({"Service": "web", "Address": service_address, "Port": 80});
        let registration = json!({"Node": "a", "Address": node_address, "Service": service});
        agent.register_in_catalog(registration).await;
        let groups = groups(&agent, "service=web").await;
        assert_eq!(groups[0]["targets"], json!([target]));
    }

    // As in Prometheus's own Consul discovery, an empty tag list is two separators.
    assert_eq!(labels(&agent, "service=web", "tags").await, ",,");
}

#[tokio::test]
async fn parameters_select_the_instances() {
    let agent = TestAgent::start_registered().await;
    // The second tag is also the region of the node.
    for (service, node, status, tags) in [
        ("web", "a", "passing", ["v1", "eu"]),
        ("web", "b", "warning", ["v2", "eu"]),
        ("db", "c", "critical", ["v2", "us"]),
    ] {
        // `instance` builds the catalog registration of a service on a node, with one check.
        let mut registration = instance(service, node, status, "");
        registration["Service"]["Tags"] = json!(tags);
        registration["NodeMeta"] = json!({"region": tags[1]});
        agent.register_in_catalog(registration).await;
    }

    // Each case is a query string and the nodes of the instances that it selects. `n1` is the
    // agent's own node, which has the service `consul`.
    for (query, nodes) in [
        ("", "a b c n1"),
        ("stale&dc=dc1", "a b c n1"),
        ("service=WEB&service=web", "a b"),
        // The groups are sorted by service, so the instance of `db` comes first.
        ("service=web&service=db&service=missing", "c a b"),
        ("service=missing", ""),
        ("service=no..name", ""),
        ("tag=V2", "b c"),
        ("tag=v2&tag=eu", "b"),
        ("passing", "a n1"),
        ("passing=false&service=db", "c"),
        ("node-meta=region:us", "c"),
        ("node-meta=region:us&service=web", ""),
        ("filter=Node.Node%20!=%20a&service=web", "b"),
    ] {
        assert_eq!(labels(&agent, query, "node").await, nodes, "{query}");
    }

    let health = labels(&agent, "", "health").await;
    assert_eq!(health, "passing warning critical passing");
}

#[tokio::test]
async fn health_label_shows_maintenance_as_such() {
    let agent = TestAgent::start_registered().await;
    // Each case registers a critical check with a special ID. The ID marks a service in
    // maintenance, which includes a drain, or a node in maintenance.
    for (check, service_id, health) in [
        ("_service_maintenance:web", "web", "maintenance"),
        ("_node_maintenance", "", "maintenance"),
    ] {
        let mut registration = instance("web", "a", "critical", "");
        registration["Check"]["CheckID"] = json!(check);
        registration["Check"]["ServiceID"] = json!(service_id);
        agent.register_in_catalog(registration).await;

        assert_eq!(labels(&agent, "service=web", "health").await, health);
        agent.put("/v1/catalog/deregister", json!({"Node": "a"})).await;
    }
}

#[tokio::test]
async fn bad_parameters_are_rejected() {
    let agent = TestAgent::start_registered().await;
    for (query, reason) in [
        ("service=web&service=", "Missing service name"),
        ("passing=perhaps", "Invalid value for ?passing"),
        ("filter=Colour%20==%20red", "Colour"),
        ("service=%zz", "invalid URL escape"),
        ("stale&consistent", "stale"),
        ("dc=dc9", "datacenter"),
    ] {
        let reply = discover(&agent, query).await;
        assert_eq!(reply.status, 400, "{query}");
        assert!(reply.text().contains(reason), "{query}: {}", reply.text());
    }

    let put_reply = put(agent.http_address(), "/v1/prometheus/sd", "").await;
    assert_eq!(put_reply.status, 405);
}
