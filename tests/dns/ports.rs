//! Named ports, from their registration at a client agent to the answers of both agents.

use serde_json::json;

use super::client_agent::Pair;
use crate::support::eventually;
use crate::support::http::{get, put};

#[tokio::test]
async fn named_port_is_served_until_it_is_removed() {
    let pair = Pair::alike(json!({})).await;
    let ports =
        json!([{"Name": "http", "Port": 8080, "Default": true}, {"Name": "grpc", "Port": 9090}]);
    pair.client.register(json!({"Name": "api", "Ports": ports})).await;

    for agent in pair.both() {
        for (name, port) in [
            ("api.service.consul", 8080),
            ("api.service.grpc.port.consul", 9090),
            ("_grpc._tcp.api.service.consul", 9090),
        ] {
            let question = format!("{name} SRV");
            eventually(async || agent.query(&question).await.ports() == [port]).await;
        }
    }

    // Register the instance again, without named ports. If no instance has the port `grpc`, the
    // agent ignores the first label of the name below, and returns the only port.
    pair.client.register(json!({"Name": "api", "Port": 8080})).await;

    for agent in pair.both() {
        let question = "_grpc._tcp.api.service.consul SRV";
        eventually(async || agent.query(question).await.ports() == [8080]).await;
    }
    pair.stop().await;
}

#[tokio::test]
async fn named_ports_are_returned_and_can_be_sent_again() {
    let pair = Pair::alike(json!({})).await;
    let address = pair.client.http_address();
    let ports = json!([
        {"Name": "grpc", "Port": 9090, "Default": false},
        {"Name": "http", "Port": 8080, "Default": true},
    ]);
    pair.register("x", "10.0.0.1", json!({"Service": "api", "Ports": ports})).await;

    let row = get(address, "/v1/catalog/service/api").await.json()[0].take();
    assert_eq!(row["ServicePort"], 8080);
    assert_eq!(row["ServicePorts"], ports);
    let mut service = get(address, "/v1/health/service/api").await.json()[0]["Service"].take();
    assert_eq!(service["Port"], 8080);
    assert_eq!(service["Ports"], ports);

    // A registration may have `Port` beside `Ports`, as the returned service does. But `Port` must
    // then be the default port, so 9090 is rejected.
    pair.register("y", "10.0.0.2", service.clone()).await;
    service["Port"] = 9090.into();
    let body = json!({"Node": "z", "Address": "10.0.0.3", "Service": service});
    let reply = put(address, "/v1/catalog/register", &body.to_string()).await;
    assert_eq!(reply.status, 400);
    assert!(reply.text().contains("Invalid Ports"), "{}", reply.text());
    pair.stop().await;
}
