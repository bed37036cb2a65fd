//! What a Consul client agent registers appears unchanged in the herald server's DNS and catalog.
//!
//! `pair()` starts the herald server `h` (`pair.server`) and the Consul client agent `c`
//! (`pair.agent`), which joins it. The agent has the node metadata `rack: r1`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::json;

use super::{Pair, pair, wait_within};
use crate::support::loopback;
use crate::support::peers::{self, Peer};

#[tokio::test]
#[ignore = "needs Consul"]
async fn service_keeps_all_registered_fields() {
    let pair = pair().await;
    pair.register(json!({
        "ID": "web-1", "Name": "web", "Tags": ["v1", "primary"], "Meta": {"version": "1.2"},
        "Address": "10.1.0.1", "Port": 8080, "Weights": {"Passing": 3, "Warning": 2},
        "TaggedAddresses": {"wan": {"Address": "198.51.100.1", "Port": 80}},
        "EnableTagOverride": true,
        "Check": {"CheckID": "web-ttl", "Name": "alive", "Notes": "says so itself", "TTL": "1h"}
    }))
    .await;
    pair.wait_for_count("web", "", 1).await;

    let row = pair.server.get("/v1/health/service/web").await.json()[0].clone();
    let service = &row["Service"];
    for (key, expected) in [
        ("ID", json!("web-1")),
        ("Service", json!("web")),
        ("Tags", json!(["v1", "primary"])),
        ("Meta", json!({"version": "1.2"})),
        ("Address", json!("10.1.0.1")),
        ("Port", json!(8080)),
        ("Weights", json!({"Passing": 3, "Warning": 2})),
        ("EnableTagOverride", json!(true)),
    ] {
        assert_eq!(service[key], expected, "{key}");
    }
    let wan = json!({"Address": "198.51.100.1", "Port": 80});
    assert_eq!(service["TaggedAddresses"]["wan"], wan);

    let node = &row["Node"];
    assert_eq!(node["Node"], "c");
    assert_eq!(node["Address"], loopback(2).to_string());
    assert_eq!(node["Meta"]["rack"], "r1");
    assert_eq!(node["TaggedAddresses"]["lan_ipv4"], loopback(2).to_string());
    let agent_self = pair.agent.get("/v1/agent/self").await.json();
    assert_eq!(node["ID"], agent_self["Config"]["NodeID"]);

    let checks = row["Checks"].as_array().unwrap();
    let check = checks.iter().find(|check| check["CheckID"] == "web-ttl").unwrap();
    for (key, expected) in [
        ("Name", json!("alive")),
        ("Notes", json!("says so itself")),
        ("Status", json!("critical")),
        ("ServiceID", json!("web-1")),
        ("ServiceName", json!("web")),
        ("ServiceTags", json!(["v1", "primary"])),
        ("Type", json!("ttl")),
    ] {
        assert_eq!(check[key], expected, "{key}");
    }

    let listed = pair.server.get("/v1/catalog/services").await.json();
    let mut tags: Vec<&str> =
        listed["web"].as_array().unwrap().iter().map(|tag| tag.as_str().unwrap()).collect();
    tags.sort_unstable();
    assert_eq!(tags, ["primary", "v1"]);

    let row = pair.server.get("/v1/catalog/service/web").await.json()[0].clone();
    assert_eq!(row["ServiceAddress"], "10.1.0.1");
    assert_eq!(row["ServicePort"], 8080);
    assert_eq!(row["ServiceTaggedAddresses"]["wan"], wan);
    assert_eq!(row["NodeMeta"]["rack"], "r1");
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn ttl_check_states_reach_dns() {
    let pair = pair().await;
    pair.register(json!({
        "ID": "web-1", "Name": "web", "Tags": ["v1"], "Address": "10.1.0.1", "Port": 8080,
        "Weights": {"Passing": 3, "Warning": 2}, "Check": {"CheckID": "beat", "TTL": "1h"}
    }))
    .await;
    pair.wait_for_count("web", "", 1).await;
    pair.wait_for_no_eligible_instances("web.service.consul A").await;
    // The SRV target encodes the service address 10.1.0.1 in hexadecimal.
    let target = "0a010001.addr.dc1.consul.";
    // The weight is 3 while the check is passing and 2 while it is warning.
    let srv = |weight: u8| format!("1 {weight} 8080 {target}");

    pair.put_ok("/v1/agent/check/pass/beat?note=fine").await;
    pair.wait_for_records("web.service.consul A", &["10.1.0.1"]).await;
    pair.wait_for_records("web.service.consul SRV", &[&srv(3)]).await;
    pair.wait_for_records("_web._v1.service.consul SRV", &[&srv(3)]).await;
    pair.wait_for_records("v1.web.service.consul A", &["10.1.0.1"]).await;
    pair.wait_for_records("v2.web.service.consul A", &[]).await;
    pair.wait_for_records("c.node.consul A", &[&loopback(2).to_string()]).await;
    wait_for_output(&pair, "beat", "fine").await;

    pair.put_ok("/v1/agent/check/warn/beat?note=slow").await;
    pair.wait_for_records("web.service.consul SRV", &[&srv(2)]).await;
    wait_for_output(&pair, "beat", "slow").await;
    pair.wait_for_count("web", "passing", 0).await;

    pair.put_ok("/v1/agent/check/fail/beat?note=down").await;
    pair.wait_for_no_eligible_instances("web.service.consul SRV").await;
    wait_for_output(&pair, "beat", "down").await;

    pair.put_ok("/v1/agent/check/pass/beat").await;
    pair.wait_for_records("web.service.consul SRV", &[&srv(3)]).await;
    pair.wait_for_count("web", "passing", 1).await;
}

/// Waits until the server has this output for one of the agent's checks.
async fn wait_for_output(pair: &Pair, check: &str, expected: &str) {
    wait_within(10, &format!("{check} has the output {expected}"), async || {
        let body = pair.server.get("/v1/health/node/c").await.json();
        let checks = body.as_array().unwrap();
        checks.iter().any(|row| row["CheckID"] == check && row["Output"] == expected)
    })
    .await;
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn http_check_results_reach_dns() {
    let pair = pair().await;
    let healthy = Arc::new(AtomicBool::new(true));
    let is_healthy = Arc::clone(&healthy);
    let peer = Peer::http(None, move |_| {
        if is_healthy.load(Ordering::Relaxed) {
            peers::http_response("200 OK", "well")
        } else {
            peers::http_response("503 Service Unavailable", "ill")
        }
    })
    .await;
    pair.register(json!({
        "Name": "web", "Address": "10.1.0.1", "Port": 8080,
        "Check": {"HTTP": format!("http://{}/health", peer.address), "Interval": "1s"}
    }))
    .await;
    pair.wait_for_records("web.service.consul A", &["10.1.0.1"]).await;

    healthy.store(false, Ordering::Relaxed);
    pair.wait_for_no_eligible_instances("web.service.consul A").await;
    let checks = pair.server.get("/v1/health/checks/web").await.json();
    assert_eq!(checks[0]["CheckID"], "service:web");
    assert_eq!(checks[0]["Type"], "http");
    let output = checks[0]["Output"].as_str().unwrap();
    assert!(output.contains("503") && output.contains("ill"), "{output}");

    healthy.store(true, Ordering::Relaxed);
    pair.wait_for_records("web.service.consul A", &["10.1.0.1"]).await;
}
