//! The HTTP and DNS responses of a Consul client agent match those of its herald server.
//!
//! `pair()` starts the herald server `h` (`pair.server`) and the Consul client agent `c`
//! (`pair.agent`), which joins it. The agent has the node metadata `rack: r1`.

use serde_json::{Value, json};

use herald_dns_client::dig;

use super::{Pair, pair, wait_for_records, wait_within};
use crate::support::http::Reply;
use crate::support::loopback;

/// Starts the server and the agent. Registers two instances of `web` on the agent's node, and a
/// third on the external node `ext` through the agent's catalog API.
async fn populated() -> Pair {
    let pair = pair().await;
    for (id, tags, version) in [("web-1", ["v1", "blue"], "1"), ("web-2", ["v2", "blue"], "2")] {
        pair.register(json!({
            "ID": id, "Name": "web", "Tags": tags, "Meta": {"version": version},
            "Address": format!("10.1.0.{version}"), "Port": 8080,
            "TaggedAddresses": {"wan": {"Address": "198.51.100.1", "Port": 80}},
            "Weights": {"Passing": 3, "Warning": 1},
            "Check": {"TTL": "1h", "Status": "passing"}
        }))
        .await;
    }

    let body = json!({
        "Node": "ext", "Address": "10.2.0.1", "NodeMeta": {"rack": "r2"},
        "TaggedAddresses": {"lan": "10.2.0.1"},
        "Service": {"ID": "web-3", "Service": "web", "Tags": ["v3"], "Port": 9090},
        "Checks": [
            {"Node": "ext", "CheckID": "up", "Name": "up", "Status": "passing"},
            {"Node": "ext", "CheckID": "web-3", "Name": "web", "Status": "warning",
             "ServiceID": "web-3", "Output": "slow",
             "Definition": {"HTTP": "http://10.2.0.1:9090/", "Interval": "10s", "Timeout": "2s"}}
        ]
    });
    let registered = pair.agent.put("/v1/catalog/register", &body).await;
    assert_eq!((registered.status, registered.text().trim()), (200, "true"));
    // The instance on `ext` has a warning, so only the other two are passing.
    pair.wait_for_count("web", "passing", 2).await;
    pair.wait_for_count("web", "", 3).await;
    pair
}

/// Returns the sorted instance IDs in a response.
fn ids(reply: &Reply) -> Vec<String> {
    let body = reply.json();
    let rows = body.as_array().unwrap();
    let mut ids: Vec<String> =
        rows.iter().map(|row| row["Service"]["ID"].as_str().unwrap().to_owned()).collect();
    ids.sort();
    ids
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn health_endpoints_match_for_all_parameters() {
    let pair = populated().await;
    let all: &[&str] = &["web-1", "web-2", "web-3"];
    for (query, expected) in [
        ("", all),
        ("stale", all),
        ("consistent", all),
        ("cached", all),
        ("passing", &["web-1", "web-2"]),
        ("tag=v1", &["web-1"]),
        ("tag=V1", &["web-1"]),
        ("tag=blue&tag=v2", &["web-2"]),
        ("tag=none", &[]),
        ("near=c", all),
        ("node-meta=rack:r2", &["web-3"]),
        ("node-meta=rack:r1&node-meta=none:x", &[]),
        ("filter=Service.Meta.version%20==%20%221%22", &["web-1"]),
        ("filter=%22v3%22%20in%20Service.Tags", &["web-3"]),
        ("filter=Checks.Status%20==%20warning", &["web-3"]),
        ("dc=dc1", all),
    ] {
        let reply = pair.wait_for_same_response(&format!("/v1/health/service/web?{query}")).await;
        assert_eq!(reply.status, 200, "{query}: {}", reply.text());
        assert_eq!(ids(&reply), expected, "{query}");
    }

    let near = pair.agent.get("/v1/health/service/web?near=_agent").await;
    assert_eq!(ids(&near), all);

    for path in [
        "/v1/health/service/none",
        "/v1/health/node/c",
        "/v1/health/node/ext",
        "/v1/health/node/none",
        "/v1/health/node/c?filter=ServiceID%20==%20%22web-1%22",
        "/v1/health/checks/web",
        "/v1/health/checks/web?node-meta=rack:r2",
        "/v1/health/checks/none",
        "/v1/health/state/any",
        "/v1/health/state/passing",
        "/v1/health/state/warning?near=c",
        "/v1/health/state/critical",
    ] {
        assert_eq!(pair.wait_for_same_response(path).await.status, 200, "{path}");
    }
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn catalog_endpoints_match_for_all_parameters() {
    let pair = populated().await;
    for path in [
        "/v1/catalog/nodes",
        "/v1/catalog/nodes?stale",
        "/v1/catalog/nodes?consistent",
        "/v1/catalog/nodes?node-meta=rack:r2",
        "/v1/catalog/nodes?filter=Node%20==%20ext",
        "/v1/catalog/nodes?near=c",
        "/v1/catalog/services",
        "/v1/catalog/services?node-meta=rack:r1",
        "/v1/catalog/services?node-meta=rack:r9",
        "/v1/catalog/service/web",
        "/v1/catalog/service/web?tag=v1",
        "/v1/catalog/service/web?tag=v1&tag=v2",
        "/v1/catalog/service/web?filter=ServicePort%20==%209090",
        "/v1/catalog/service/none",
        "/v1/catalog/node/c",
        "/v1/catalog/node/ext",
        "/v1/catalog/node/none",
        "/v1/catalog/node-services/c",
        "/v1/catalog/datacenters",
        "/v1/coordinate/datacenters",
        "/v1/status/leader",
        "/v1/status/peers",
    ] {
        assert_eq!(pair.wait_for_same_response(path).await.status, 200, "{path}");
    }

    let leader = pair.agent.get("/v1/status/leader").await.json();
    assert_eq!(leader, format!("{}:8300", loopback(1)));
    let nodes = pair.agent.get("/v1/catalog/nodes").await.json();
    let names: Vec<&Value> = nodes.as_array().unwrap().iter().map(|node| &node["Node"]).collect();
    assert_eq!(names, ["c", "ext", "h"]);

    // No service uses the service mesh, so these lists are empty.
    for path in ["/v1/health/connect/web", "/v1/catalog/connect/web"] {
        let reply = pair.agent.get(path).await;
        assert_eq!((reply.status, reply.json()), (200, json!([])), "{path}");
    }

    // The endpoints for Consul's web UI have their own row format.
    let page = pair.agent.get("/v1/internal/ui/nodes").await.json();
    let node_rows = page.as_array().unwrap();
    assert_eq!(node_rows.len(), 3);
    let agent_node = node_rows.iter().find(|node| node["Node"] == "c").unwrap();
    assert_eq!(agent_node["Services"].as_array().unwrap().len(), 2);
    // The checks are `serfHealth` and one for each instance.
    assert_eq!(agent_node["Checks"].as_array().unwrap().len(), 3);

    let page = pair.agent.get("/v1/internal/ui/node/ext").await.json();
    assert_eq!(page["Services"][0]["ID"], "web-3");

    let page = pair.agent.get("/v1/internal/ui/services").await.json();
    let service_rows = page.as_array().unwrap();
    let web = service_rows.iter().find(|service| service["Name"] == "web").unwrap();
    // A node is listed once for each of its instances.
    assert_eq!(web["Nodes"], json!(["c", "c", "ext"]));
    assert_eq!(web["ChecksWarning"], 1);
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn dns_answers_match() {
    let pair = populated().await;
    let instances: &[&str] = &["10.1.0.1", "10.1.0.2", "10.2.0.1"];
    // Build the reverse name of the agent's address, 127.x.y.2.
    let [_, second, third, _] = loopback(2).octets();
    let reverse = format!("2.{third}.{second}.127.in-addr.arpa PTR");
    for (question, expected) in [
        ("web.service.consul A", instances),
        ("web.service.dc1.consul A", instances),
        ("WEB.service.consul A", instances),
        ("v1.web.service.consul A", &["10.1.0.1"]),
        ("blue.web.service.consul A", &["10.1.0.1", "10.1.0.2"]),
        (
            "web.service.consul SRV",
            &[
                "1 1 9090 ext.node.dc1.consul.",
                "1 3 8080 0a010001.addr.dc1.consul.",
                "1 3 8080 0a010002.addr.dc1.consul.",
            ],
        ),
        ("_web._v3.service.consul SRV", &["1 1 9090 ext.node.dc1.consul."]),
        ("c.node.consul A", &[&loopback(2).to_string()]),
        ("ext.node.dc1.consul A", &["10.2.0.1"]),
        ("h.node.consul A", &[&loopback(1).to_string()]),
        ("consul.service.consul A", &[&loopback(1).to_string()]),
        ("1.0.2.10.in-addr.arpa PTR", &["ext.node.dc1.consul."]),
        (&reverse, &["c.node.dc1.consul."]),
        ("consul NS", &["h.node.dc1.consul."]),
        ("0a010001.addr.consul A", &["10.1.0.1"]),
        ("none.service.consul A", &[]),
        ("none.node.consul A", &[]),
        ("v9.web.service.consul SRV", &[]),
    ] {
        for agent in [&pair.server, &pair.agent] {
            wait_for_records(agent, question, expected).await;
        }
    }

    for question in ["web.service.consul ANY", "ext.node.consul ANY"] {
        let answer = pair.agent.query(question).await;
        let records = answer.message.answers.iter();
        let data: Vec<String> = records.map(|record| dig::format_rdata(&record.data)).collect();
        assert!(data.contains(&"10.2.0.1".to_owned()), "{question}: {data:?}");
    }

    // SRV targets come with glue records.
    let answer = pair.agent.query("web.service.consul SRV").await;
    let targets = answer.targets();
    let mut glue: Vec<String> = targets
        .iter()
        .filter_map(|target| answer.glue(target))
        .map(|address| address.to_string())
        .collect();
    glue.sort();
    assert_eq!(glue, instances);
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn coordinates_match_and_near_sorts_by_them() {
    let pair = populated().await;
    let missing = pair.agent.get("/v1/coordinate/node/none").await;
    assert_eq!(missing.status, 404, "{}", missing.text());

    // Wait until the catalog has a coordinate for the agent and for the server. The agent sends its
    // coordinate within half a minute.
    for node in ["c", "h"] {
        let path = format!("/v1/coordinate/node/{node}");
        wait_within(60, &format!("{node} has a coordinate"), async || {
            let reply = pair.server.get(&path).await;
            reply.status == 200 && reply.json()[0]["Node"] == node
        })
        .await;
    }

    let row = pair.wait_for_same_response("/v1/coordinate/node/c").await.json()[0].clone();
    assert_eq!(row["Segment"], "");
    assert_eq!(row["Coord"]["Vec"].as_array().unwrap().len(), 8);
    assert!(row["Coord"]["Error"].as_f64().unwrap() > 0.0);
    assert_eq!(pair.wait_for_same_response("/v1/coordinate/nodes").await.status, 200);

    // The node `ext` has no coordinate, so it sorts last, through the agent and at the server.
    let near = pair.agent.get("/v1/health/service/web?near=_agent").await;
    let rows = near.json();
    let order: Vec<&Value> =
        rows.as_array().unwrap().iter().map(|row| &row["Node"]["Node"]).collect();
    assert_eq!(order, ["c", "c", "ext"]);
    let near = pair.wait_for_same_response("/v1/catalog/nodes?near=c").await.json();
    assert_eq!(near[0]["Node"], "c");
    assert_eq!(near[2]["Node"], "ext");
}
