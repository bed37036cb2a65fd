//! Passthrough fields are service fields that herald stores but does not use, such as the service
//! mesh settings. They must be returned exactly as they were registered.
//!
//! The last tests cover neighbouring behaviour: named ports, how the agent reports the service
//! mesh, and addresses that are neither IP addresses nor host names.

use serde_json::{Value, json};

use crate::support::agent::TestAgent;
use crate::support::eventually;
use crate::support::http::{get, put};
use crate::support::in_process::InProcessApi;

async fn first_row(api: &InProcessApi, path: &str) -> Value {
    let reply = get(api.address, path).await;
    assert_eq!(reply.status, 200, "{}", reply.text());
    reply.json()[0].clone()
}

#[tokio::test]
async fn passthrough_fields_are_returned_as_registered() {
    let api = InProcessApi::start().await;
    let locality = json!({"Region": "eu", "Zone": "eu-1"});
    let service = json!({
        "Service": "web", "Port": 80, "Meta": {}, "SocketPath": "/run/web.sock",
        "Locality": locality, "Connect": {"Native": true},
    });
    let with_fields = json!({"Node": "a", "Address": "10.0.0.1", "Service": service});
    let plain = json!({"Node": "a", "Address": "10.0.0.1", "Service": {"Service": "db"}});
    for body in [with_fields, plain] {
        let reply = put(api.address, "/v1/catalog/register", &body.to_string()).await;
        assert_eq!(reply.text(), "true");
    }

    let row = first_row(&api, "/v1/catalog/service/web").await;
    assert_eq!(row["ServiceSocketPath"], "/run/web.sock");
    assert_eq!(row["ServiceLocality"], locality);
    assert_eq!(row["ServiceConnect"], json!({"Native": true}));

    let returned = first_row(&api, "/v1/health/service/web").await["Service"].clone();
    assert_eq!(returned["SocketPath"], "/run/web.sock");
    assert_eq!(returned["Locality"], locality);
    assert_eq!(returned["Connect"], json!({"Native": true}));
    assert_eq!(returned["Meta"], json!({}));

    let usage = get(api.address, "/v1/operator/usage").await.json();
    let mesh = &usage["Usage"]["dc1"]["ConnectServiceInstances"];
    assert_eq!(mesh["connect-native"], 1, "{usage}");

    // Of the fields that were not registered, `Meta` is null, `Connect` is empty, and the others
    // are omitted.
    let returned = first_row(&api, "/v1/health/service/db").await["Service"].clone();
    assert_eq!(returned["Meta"], Value::Null);
    assert_eq!(returned["Connect"], json!({}));
    assert!(returned.get("SocketPath").is_none());
    assert!(returned.get("Locality").is_none());
}

/// Returns the `Proxy` object of a sidecar proxy.
fn proxy_config() -> Value {
    json!({
        "DestinationServiceName": "web", "LocalServicePort": 8080, "Mode": "direct",
        "Config": {"limit": 0, "ratio": 0.5, "names": ["a", null]},
        "Upstreams": [{"DestinationName": "db", "LocalBindPort": 9191}],
        "MeshGateway": {"Mode": "local"}, "Expose": {"Checks": true},
    })
}

/// Returns the service definition of a sidecar proxy, without a name.
fn proxy_service() -> Value {
    json!({
        "Kind": "connect-proxy", "Port": 21_000, "Proxy": proxy_config(),
        "Connect": {"Native": true}, "Meta": {},
    })
}

#[tokio::test]
async fn proxy_fields_are_returned_by_the_catalog() {
    let api = InProcessApi::start().await;
    let mut service = proxy_service();
    service["Service"] = "web-proxy".into();
    let body = json!({"Node": "a", "Address": "10.0.0.1", "Service": service});
    let reply = put(api.address, "/v1/catalog/register", &body.to_string()).await;
    assert_eq!(reply.text(), "true");

    let row = first_row(&api, "/v1/catalog/service/web-proxy").await;
    assert_eq!(row["ServiceProxy"], proxy_config());
    assert_eq!(row["ServiceKind"], "connect-proxy");
    let row = first_row(&api, "/v1/health/service/web-proxy").await;
    assert_eq!(row["Service"]["Proxy"], proxy_config());

    // A value of the wrong type is rejected, and the error names the field.
    let body = json!({"Node": "a", "Address": "10.0.0.1", "Service":
        {"Service": "x", "Proxy": {"Upstreams": [], "LocalServicePort": "80"}}});
    let reply = put(api.address, "/v1/catalog/register", &body.to_string()).await;
    assert_eq!(reply.status, 400);
    assert!(reply.text().contains("Service.Proxy.LocalServicePort"), "{}", reply.text());
}

#[tokio::test]
async fn proxy_fields_registered_at_the_agent_are_returned_by_agent_and_catalog() {
    let agent = TestAgent::start().await;
    let mut service = proxy_service();
    service["Name"] = "web-proxy".into();
    agent.register(service).await;

    let returned = get(agent.http_address(), "/v1/agent/service/web-proxy").await.json();
    assert_eq!(returned["Proxy"], proxy_config());
    assert_eq!(returned["Kind"], "connect-proxy");
    assert_eq!(returned["Connect"], json!({"Native": true}));

    eventually(async || {
        let rows = get(agent.http_address(), "/v1/health/service/web-proxy").await.json();
        let service = &rows[0]["Service"];
        service["Proxy"] == proxy_config()
            && service["Meta"] == json!({})
            && service["Connect"] == json!({"Native": true})
    })
    .await;
    agent.stop().await;
}

#[tokio::test]
async fn named_port_marked_as_default_becomes_the_service_port() {
    let agent = TestAgent::start().await;
    let ports = json!([{"Name": "a", "Port": 81}, {"Name": "b", "Port": 82, "Default": true}]);
    let service = json!({"Service": "web", "Ports": ports});
    agent
        .register_in_catalog(json!({"Node": "x", "Address": "10.0.0.1", "Service": service}))
        .await;

    assert_eq!(agent.query("web.service.consul SRV").await.data(), ["1 1 82 x.node.dc1.consul."]);
    agent.stop().await;
}

#[tokio::test]
async fn agent_reports_service_mesh_as_disabled() {
    let agent = TestAgent::start().await;
    let agent_self = get(agent.http_address(), "/v1/agent/self").await.json();
    assert_eq!(agent_self["DebugConfig"]["ConnectEnabled"], false);
    // The port -1 means disabled.
    assert_eq!(agent_self["DebugConfig"]["GRPCPort"], -1);
    agent.stop().await;
}

/// The Go framework Kratos registers the URL of each endpoint as a tagged address, with the URL's
/// scheme as the tag. Its clients connect to these URLs.
#[tokio::test]
async fn kratos_service_is_registered_and_found() {
    let agent = TestAgent::start().await;
    let endpoint = json!({"Address": "grpc://10.1.5.1:9000?isSecure=false", "Port": 9000});
    let service = json!({
        "ID": "k1", "Name": "greeter", "Tags": ["version="], "Address": "10.1.5.1", "Port": 9000,
        "TaggedAddresses": {"grpc": endpoint}, "Check": null,
        "Checks": [{"CheckID": "service:k1", "TTL": "20s", "DeregisterCriticalServiceAfter": "600s"}],
    });
    agent.register(service).await;
    let heartbeat = json!({"Status": "passing", "Output": "pass"});
    agent.put("/v1/agent/check/update/service:k1", heartbeat).await;

    eventually(async || {
        let rows = get(agent.http_address(), "/v1/health/service/greeter?passing=1").await.json();
        rows[0]["Service"]["TaggedAddresses"]["grpc"] == endpoint
    })
    .await;
    assert_eq!(agent.query("greeter.service.consul A").await.data(), ["10.1.5.1"]);
    agent.stop().await;
}

#[tokio::test]
async fn node_address_that_is_no_host_name_is_omitted_from_dns() {
    let agent = TestAgent::start().await;
    // The first address is no host name, because it has a colon. `esm` stands for consul-esm, a
    // program that runs without an agent.
    for (node, address) in [("esm", "esm-consul-esm:1"), ("db", "db.example.com")] {
        let service = json!({"Service": "web", "Port": 80});
        agent
            .register_in_catalog(json!({"Node": node, "Address": address, "Service": service}))
            .await;
    }

    assert_eq!(agent.query("web.service.consul SRV").await.data(), ["1 1 80 db.example.com."]);
    assert!(agent.query("esm.node.consul A").await.data().is_empty());
    agent.stop().await;
}
