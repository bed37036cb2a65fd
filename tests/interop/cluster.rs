//! Consul client agents with three herald servers.

use serde_json::{Value, json};

use super::agents::{HttpAgent, Role, wait_for_status};
use crate::support::cluster::wait_until;
use crate::support::loopback;

/// Starts three servers with `bootstrap_expect`, and waits for a leader.
async fn start_servers() -> Vec<HttpAgent> {
    let first = loopback(1).to_string();
    let start = async |number: u8| {
        let extra = json!({
            "bootstrap_expect": 3, "retry_join": [first], "retry_interval": "1s",
            "performance": {"raft_multiplier": 1, "rpc_hold_timeout": "3s"}
        });
        let name = format!("s{number}");
        HttpAgent::herald(&name, loopback(number), Role::Server, extra).await
    };
    let servers = vec![start(1).await, start(2).await, start(3).await];
    wait_for_leader(&servers.iter().collect::<Vec<_>>()).await;
    servers
}

/// Waits until all servers agree that one of them is the leader, and returns the leader's position
/// in `servers`.
async fn wait_for_leader(servers: &[&HttpAgent]) -> usize {
    let mut leader = None;
    wait_until(async || {
        let mut leaders = Vec::new();
        for server in servers {
            leaders.push(server.get("/v1/status/leader").await.json());
        }
        leaders.dedup();
        let [agreed] = leaders.as_slice() else {
            return false;
        };
        leader = servers.iter().position(|server| *agreed == format!("{}:8300", server.address));
        leader.is_some()
    })
    .await;
    leader.expect("`wait_until` saw a leader")
}

/// Returns the names of the services that the catalog lists on the node `c`, which belongs to the
/// Consul client agent. The catalog is read through `agent`.
async fn services(agent: &HttpAgent) -> Vec<String> {
    let reply = agent.get("/v1/catalog/node/c").await;
    if reply.status != 200 {
        return Vec::new();
    }
    let node = reply.json();
    let Some(services) = node["Services"].as_object() else {
        return Vec::new();
    };
    services.keys().cloned().collect()
}

/// Resolves the addresses of a service through an agent's DNS.
async fn resolve(agent: &HttpAgent, service: &str) -> Vec<String> {
    agent.query(&format!("{service}.service.consul A")).await.data()
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn consul_client_survives_the_loss_of_the_herald_leader() {
    let extra = json!({"retry_join": [loopback(1).to_string()], "retry_interval": "1s"});
    let client = HttpAgent::consul("c", loopback(9), Role::Client, extra).await;
    let mut servers = start_servers().await;
    wait_for_status(&client, "s1", "alive").await;
    let expected = vec![loopback(9).to_string()];
    register(&client, "before").await;
    wait_until(async || resolve(&client, "before").await == expected).await;

    let leader_index = wait_for_leader(&servers.iter().collect::<Vec<_>>()).await;
    servers.remove(leader_index).process.kill().unwrap();
    let others: Vec<_> = servers.iter().collect();

    // Earlier registrations remain, and new ones succeed.
    register(&client, "after").await;
    wait_for_leader(&others).await;
    for service in ["before", "after"] {
        wait_until(async || resolve(&client, service).await == expected).await;
        for server in &others {
            wait_until(async || resolve(server, service).await == expected).await;
        }
    }
    for server in &others {
        wait_until(async || services(server).await == ["after", "before"]).await;
    }

    // A blocking query through the client is woken by a later change.
    let initial = client.get("/v1/health/service/later").await;
    assert_eq!(initial.json(), json!([]));
    let path = format!("/v1/health/service/later?index={}&wait=60s", initial.index());
    let (woken, ()) = tokio::join!(client.get(&path), register(&client, "later"));
    assert_eq!(woken.json()[0]["Service"]["Service"], "later");

    let deregistered = client.put("/v1/agent/service/deregister/before", &Value::Null).await;
    assert_eq!(deregistered.status, 200);
    for server in &others {
        wait_until(async || services(server).await == ["after", "later"]).await;
    }
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn rejected_service_does_not_stop_the_sync_of_a_consul_client() {
    let server = HttpAgent::herald("s1", loopback(1), Role::Server, json!({})).await;
    server.wait_for_leader().await;
    let extra = json!({"retry_join": [loopback(1).to_string()], "retry_interval": "1s"});
    let client = HttpAgent::consul("c", loopback(9), Role::Client, extra).await;
    let path = "/v1/agent/service/register";
    let web = json!({"Name": "web", "Check": {"TTL": "1h", "Status": "passing"}});
    assert_eq!(client.put(path, &web).await.status, 200);
    wait_until(async || !resolve(&server, "web").await.is_empty()).await;

    // A Consul agent accepts these names, but herald's servers reject them. The agent syncs its
    // services before its checks, so the rejections could keep the failed check below from reaching
    // the server.
    for reserved in ["consul", "wpad"] {
        register(&client, reserved).await;
    }

    let failed = client.put("/v1/agent/check/fail/service:web", &Value::Null).await;
    assert_eq!(failed.status, 200);

    wait_until(async || resolve(&server, "web").await.is_empty()).await;
    assert_eq!(services(&server).await, ["web"]);
}

async fn register(client: &HttpAgent, service: &str) {
    let body = json!({"Name": service, "Port": 80});
    let registered = client.put("/v1/agent/service/register", &body).await;
    assert_eq!(registered.status, 200, "{}", registered.text());
}
