//! Passthrough fields: what is registered over HTTP is returned unchanged, even if herald does not
//! use it.

use serde_json::{Value, json};

use crate::support::agent::TestAgent;
use crate::support::eventually;
use crate::support::http::{get, put};
use crate::support::parts::Parts;

async fn first(parts: &Parts, path: &str) -> Value {
    let reply = get(parts.address, path).await;
    assert_eq!(reply.status, 200, "{}", reply.text());
    reply.json()[0].clone()
}

#[tokio::test]
async fn fields_without_effect_are_shown_as_they_were_registered() {
    let parts = Parts::start().await;
    let locality = json!({"Region": "eu", "Zone": "eu-1"});
    let service = json!({
        "Service": "web", "Port": 80, "Meta": {}, "SocketPath": "/run/web.sock",
        "Locality": locality, "Connect": {"Native": true},
    });
    let body = json!({"Node": "a", "Address": "10.0.0.1", "Service": service});
    let plain = json!({"Node": "a", "Address": "10.0.0.1", "Service": {"Service": "db"}});
    for body in [body, plain] {
        let reply = put(parts.address, "/v1/catalog/register", &body.to_string()).await;
        assert_eq!(reply.text(), "true");
    }
    let row = first(&parts, "/v1/catalog/service/web").await;
    assert_eq!(row["ServiceSocketPath"], "/run/web.sock");
    assert_eq!(row["ServiceLocality"], locality);
    assert_eq!(row["ServiceConnect"], json!({"Native": true}));
    let shown = first(&parts, "/v1/health/service/web").await["Service"].clone();
    assert_eq!(shown["SocketPath"], "/run/web.sock");
    assert_eq!(shown["Locality"], locality);
    assert_eq!(shown["Connect"], json!({"Native": true}));
    assert_eq!(shown["Meta"], json!({}));
    // Fields that were not registered stay absent.
    let shown = first(&parts, "/v1/health/service/db").await["Service"].clone();
    assert_eq!(
        (&shown["Meta"], &shown["Connect"]),
        (&Value::Null, &json!({}))
    );
    assert!(shown.get("SocketPath").is_none() && shown.get("Locality").is_none());
}

/// Returns the `Proxy` object of a sidecar proxy, and a service definition that contains it.
fn proxy() -> (Value, Value) {
    let said = json!({
        "DestinationServiceName": "web", "LocalServicePort": 8080, "Mode": "direct",
        "Config": {"limit": 0, "ratio": 0.5, "names": ["a", null]},
        "Upstreams": [{"DestinationName": "db", "LocalBindPort": 9191}],
        "MeshGateway": {"Mode": "local"}, "Expose": {"Checks": true},
    });
    let body = json!({
        "Kind": "connect-proxy", "Port": 21_000, "Proxy": said, "Connect": {"Native": true},
        "Meta": {},
    });
    (said, body)
}

#[tokio::test]
async fn what_a_service_says_as_a_proxy_is_shown_in_the_catalog() {
    let parts = Parts::start().await;
    let (said, mut service) = proxy();
    service["Service"] = "web-proxy".into();
    let body = json!({"Node": "a", "Address": "10.0.0.1", "Service": service});
    let reply = put(parts.address, "/v1/catalog/register", &body.to_string()).await;
    assert_eq!(reply.text(), "true");
    let row = first(&parts, "/v1/catalog/service/web-proxy").await;
    assert_eq!(
        (&row["ServiceProxy"], &row["ServiceKind"]),
        (&said, &json!("connect-proxy"))
    );
    let row = first(&parts, "/v1/health/service/web-proxy").await;
    assert_eq!(row["Service"]["Proxy"], said);
    // A value of the wrong type is rejected, and the error names the field.
    let body = json!({"Node": "a", "Address": "10.0.0.1", "Service":
        {"Service": "x", "Proxy": {"Upstreams": [], "LocalServicePort": "80"}}});
    let reply = put(parts.address, "/v1/catalog/register", &body.to_string()).await;
    assert_eq!(reply.status, 400);
    assert!(
        reply.text().contains("Service.Proxy.LocalServicePort"),
        "{}",
        reply.text()
    );
}

#[tokio::test]
async fn what_a_service_says_at_its_agent_is_shown_there_and_in_the_catalog() {
    let agent = TestAgent::start().await;
    let (said, mut service) = proxy();
    service["Name"] = "web-proxy".into();
    agent.register(service).await;
    let shown = get(agent.http_address(), "/v1/agent/service/web-proxy")
        .await
        .json();
    assert_eq!(
        (&shown["Proxy"], &shown["Kind"]),
        (&said, &json!("connect-proxy"))
    );
    assert_eq!(shown["Connect"], json!({"Native": true}));
    eventually(async || {
        let rows = get(agent.http_address(), "/v1/health/service/web-proxy")
            .await
            .json();
        let service = &rows[0]["Service"];
        (&service["Proxy"], &service["Meta"]) == (&said, &json!({}))
            && service["Connect"] == json!({"Native": true})
    })
    .await;
    agent.stop().await;
}

#[tokio::test]
async fn the_default_among_named_ports_is_the_port_in_the_catalog() {
    let agent = TestAgent::start().await;
    let ports = json!([{"Name": "a", "Port": 81}, {"Name": "b", "Port": 82, "Default": true}]);
    let service = json!({"Service": "web", "Ports": ports});
    agent
        .register_in_catalog(json!({"Node": "x", "Address": "10.0.0.1", "Service": service}))
        .await;
    assert_eq!(
        agent.ask("web.service.consul SRV").await.data(),
        ["1 1 82 x.node.dc1.consul."]
    );
    agent.stop().await;
}

#[tokio::test]
async fn an_agent_says_that_it_has_no_service_mesh() {
    let agent = TestAgent::start().await;
    let shown = get(agent.http_address(), "/v1/agent/self").await.json()["DebugConfig"].take();
    assert_eq!(
        json!([shown["ConnectEnabled"], shown["GRPCPort"]]),
        json!([false, -1])
    );
    agent.stop().await;
}
