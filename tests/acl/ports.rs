//! Named ports with ACLs, at a client agent, across a restart and a restore.

use super::*;
use crate::cli::herald;

/// Waits until `agent` answers with these numbers for the port `grpc` of `service`.
async fn wait_for_grpc_ports(agent: &Server, service: &str, expected: &[u16]) {
    let question = format!("{service}.service.grpc.port.consul SRV");
    wait_until(async || agent.query(&question).await.ports() == expected).await;
}

#[tokio::test]
async fn named_ports_obey_the_dns_token_and_survive_a_restore_and_a_restart() {
    let (cluster, mut client) = start(1, "enable_token_persistence = true").await;
    let server = &cluster.servers[0];
    let ports =
        json!([{"Name": "http", "Port": 8080, "Default": true}, {"Name": "grpc", "Port": 9090}]);
    // The node `hidden` has a port of the same name, which the DNS token must not see.
    let hidden = json!([{"Name": "grpc", "Port": 7070, "Default": true}]);
    for (node, service, ports) in [("hidden", "api", &hidden), ("vm", "db", &ports)] {
        let entry = json!({"Node": node, "Address": "10.0.0.1", "Service": {"Service": service, "Ports": ports}});
        manage(server, "PUT /v1/catalog/register", entry).await;
    }
    let writer = grant(&client, "service:write:api").await;
    let api = json!({"Name": "api", "Ports": ports}).to_string();
    let registered = call(&client, &writer.secret, "PUT /v1/agent/service/register", &api).await;
    assert_eq!(registered.status, 200);
    let reader = grant(&client, "service:read:* node:read:c1 node:read:vm").await;
    for agent in [server, &client] {
        set_agent_token(agent, "dns", &reader.secret).await;
        wait_for_grpc_ports(agent, "api", &[9090]).await;
        wait_for_grpc_ports(agent, "db", &[9090]).await;
    }

    let path = client.directory.0.join("a.snap").display().to_string();
    let address = format!("-http-addr={}:8500", server.ip);
    let token = format!("-token={ROOT}");
    let snapshot = async |verb| {
        let finished = herald(&["snapshot", verb, &address, &token, &path]).await;
        assert_eq!(finished.code, 0, "{finished:?}");
    };
    snapshot("save").await;
    // No agent registers this node again, so only the snapshot can bring it back.
    manage(server, "PUT /v1/catalog/deregister", json!({"Node": "vm"})).await;
    wait_for_grpc_ports(&client, "db", &[]).await;
    snapshot("restore").await;
    for agent in [server, &client] {
        wait_for_grpc_ports(agent, "db", &[9090]).await;
    }

    client.kill();
    client.start();
    wait_until_ready(&client).await;
    let restored = manage(&client, "GET /v1/agent/service/api", Value::Null).await;
    assert_eq!(restored["Ports"][1]["Port"], 9090);
    wait_for_grpc_ports(&client, "api", &[9090]).await;
}
