//! Replays the discovery requests of widely used programs, with their exact parameters, and checks
//! the properties that each program relies on. Each module is named after a program, and most test
//! names say what that program does.

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::{Value, json};

use herald_runtime::clock::monotonic;

use crate::support::agent::TestAgent;
use crate::support::http::{Reply, get, put};

/// A blocking query in flight.
type BlockingQuery = tokio::task::JoinHandle<Reply>;

/// Starts a blocking query in the background. The caller need not wait for the query to arrive
/// before making a change: if the change comes first, the query returns it immediately.
fn watch(address: SocketAddr, path: String) -> BlockingQuery {
    #[expect(clippy::disallowed_methods, reason = "the test itself awaits it")]
    tokio::spawn(async move { get(address, &path).await })
}

async fn await_wakeup(waiting: BlockingQuery) -> Reply {
    let response = tokio::time::timeout(Duration::from_secs(30), waiting).await;
    response.expect("a change wakes the blocking query").unwrap()
}

/// Builds an agent registration of the instance `id` of `web`, with a passing TTL check.
fn web(id: &str, tags: &[&str]) -> Value {
    json!({"ID": id, "Name": "web", "Address": "10.0.0.1", "Port": 80, "Tags": tags,
           "Check": {"TTL": "60s", "Status": "passing"}})
}

/// Returns the instance IDs in a response of `/v1/health/service`.
fn ids(reply: &Reply) -> Vec<String> {
    let body = reply.json();
    let rows = body.as_array().expect("the response is a JSON array");
    let id = |row: &Value| row["Service"]["ID"].as_str().unwrap().to_owned();
    rows.iter().map(id).collect()
}

/// The requests that Prometheus sends for `consul_sd_configs`.
mod prometheus {
    use super::*;

    const SERVICES: &str = "/v1/catalog/services?stale=&wait=120000ms";
    const WEB: &str = "/v1/health/service/web?stale=&tag=metrics&tag=v1&wait=120000ms";

    #[tokio::test]
    async fn reads_the_datacenter_first() {
        let agent = TestAgent::start_registered().await;
        let agent_self = get(agent.http_address(), "/v1/agent/self").await.json();
        assert_eq!(agent_self["Config"]["Datacenter"], "dc1");
        agent.stop().await;
    }

    #[tokio::test]
    async fn watches_the_list_of_services_and_each_of_them() {
        let agent = TestAgent::start_registered().await;
        let address = agent.http_address();
        let first = get(address, &format!("{SERVICES}&index=0")).await;
        let waiting = watch(address, format!("{SERVICES}&index={}", first.index()));
        agent.register(web("web-1", &["metrics", "v1"])).await;
        let services = await_wakeup(waiting).await;
        assert!(services.index() > first.index());
        assert_eq!(services.json()["web"], json!(["metrics", "v1"]));

        let instances = get(address, &format!("{WEB}&index=0")).await;
        assert_eq!(ids(&instances), ["web-1"]);
        let row = &instances.json()[0];
        for field in ["Node", "Address", "Datacenter", "Meta", "TaggedAddresses"] {
            assert!(!row["Node"][field].is_null(), "{field} in {row}");
        }

        // Only instances with both tags match. Registering another such instance wakes the watch.
        let waiting = watch(address, format!("{WEB}&index={}", instances.index()));
        agent.register(web("web-2", &["v1", "metrics", "x"])).await;
        assert_eq!(ids(&await_wakeup(waiting).await), ["web-1", "web-2"]);

        // A service that disappears is dropped from the watched list.
        let before = get(address, SERVICES).await;
        let waiting = watch(address, format!("{SERVICES}&index={}", before.index()));
        agent.put("/v1/agent/service/deregister/web-1", Value::Null).await;
        agent.put("/v1/agent/service/deregister/web-2", Value::Null).await;
        // The query may wake after the first deregistration, so repeat it until `web` is gone.
        let mut after = await_wakeup(waiting).await;
        while after.json().get("web").is_some() {
            let waiting = watch(address, format!("{SERVICES}&index={}", after.index()));
            after = await_wakeup(waiting).await;
        }
        agent.stop().await;
    }

    #[tokio::test]
    async fn timed_out_wait_returns_the_same_index_within_its_deadline() {
        let agent = TestAgent::start_registered().await;
        agent.register(web("web-1", &["metrics", "v1"])).await;
        let path = "/v1/health/service/web?stale=&tag=metrics&tag=v1";
        let first = get(agent.http_address(), path).await;

        let start = monotonic();
        let blocking_path = format!("{path}&index={}&wait=1600ms", first.index());
        let second = get(agent.http_address(), &blocking_path).await;

        // Prometheus gives up on a request 15 s after its wait time has passed. The server adds
        // jitter of at most 1/16 of the wait time, which must fit in those 15 s.
        assert!(start.elapsed() >= Duration::from_millis(1_600));
        assert!(start.elapsed() < Duration::from_millis(1_600 + 15_000));
        assert_eq!((second.index(), &second.body), (first.index(), &first.body));
        agent.stop().await;
    }

    #[tokio::test]
    async fn parses_last_contact_and_known_leader() {
        let agent = TestAgent::start_registered().await;
        let reply = get(agent.http_address(), SERVICES).await;
        let last_contact: u64 = reply.header("X-Consul-LastContact").unwrap().parse().unwrap();
        assert_eq!(last_contact, 0);
        assert_eq!(reply.header("X-Consul-KnownLeader"), Some("true"));
        agent.stop().await;
    }

    #[tokio::test]
    async fn filters_by_node_meta() {
        let agent = TestAgent::with_config(r#"{"node_meta": {"rack": "a"}}"#).await;
        let address = agent.http_address();
        agent.register(web("web-1", &[])).await;

        let services = get(address, &format!("{SERVICES}&node-meta=rack:a&index=0")).await;
        assert_eq!(services.json()["web"], json!([]));
        let services = get(address, &format!("{SERVICES}&node-meta=rack:b&index=0")).await;
        assert!(services.json().get("web").is_none());
        let path = "/v1/health/service/web?stale=&node-meta=rack:a&index=0&wait=120000ms";
        assert_eq!(ids(&get(address, path).await), ["web-1"]);
        agent.stop().await;
    }
}

/// The requests that Traefik's `consulCatalog` provider sends.
mod traefik {
    use super::*;

    /// Returns the node name and the instance ID of each row, given the JSON pointers to them.
    fn order(rows: &Value, node_pointer: &str, id_pointer: &str) -> Vec<String> {
        let mut instances = Vec::new();
        for row in rows.as_array().unwrap() {
            let node = row.pointer(node_pointer).unwrap();
            let id = row.pointer(id_pointer).unwrap();
            instances.push(format!("{node} {id}"));
        }
        instances
    }

    #[tokio::test]
    async fn catalog_and_health_rows_can_be_matched_by_position() {
        let agent = TestAgent::start_registered().await;
        let address = agent.http_address();
        for (node, id) in
            [("zoo", "b"), ("Alpha", "c"), ("zoo", "a"), ("mid", "d"), ("alpha2", "e")]
        {
            let body = json!({"Node": node, "Address": "10.0.0.2",
                "Service": {"ID": id, "Service": "web", "Tags": ["traefik.enable=true"], "Port": 80},
                "Check": {"CheckID": id, "Name": "c", "Status": "passing", "ServiceID": id}});
            agent.register_in_catalog(body).await;
        }

        let services = get(address, "/v1/catalog/services?stale=").await;
        assert_eq!(services.json()["web"], json!(["traefik.enable=true"]));

        for parameters in ["stale=", "consistent=", "cached=", "tag=traefik.enable%3Dtrue&stale="] {
            let path = |group: &str| format!("/v1/{group}/service/web?{parameters}");
            let catalog = get(address, &path("catalog")).await.json();
            let health = get(address, &path("health")).await.json();

            let catalog_order = order(&catalog, "/Node", "/ServiceID");
            let health_order = order(&health, "/Node/Node", "/Service/ID");
            assert_eq!(catalog_order.len(), 5, "{parameters}");
            assert_eq!(catalog_order, health_order, "{parameters}");
        }
        agent.stop().await;
    }

    #[tokio::test]
    async fn watches_with_index_and_wait() {
        let agent = TestAgent::start_registered().await;
        let address = agent.http_address();
        agent.register(web("web-1", &["a"])).await;
        let path = "/v1/health/service/web?stale=&tag=a";
        let first = get(address, path).await;

        let waiting = watch(address, format!("{path}&index={}&wait=300000ms", first.index()));
        agent.put("/v1/agent/check/fail/service:web-1", Value::Null).await;

        let after = await_wakeup(waiting).await.json();
        let checks = after[0]["Checks"].as_array().unwrap();
        let failing = checks.iter().find(|check| check["Status"] == "critical").unwrap();
        assert_eq!(failing["CheckID"], "service:web-1");
        agent.stop().await;
    }
}

/// The requests that Spring Cloud Consul sends.
mod spring_cloud {
    use super::*;

    fn registration(check: &Value) -> Value {
        // Spring sends unset fields as `null` instead of omitting them.
        json!({
            "ID": "orders-8080", "Name": "orders", "Tags": ["secure=false"], "Address": "10.0.0.7",
            "Meta": {"secure": "false"}, "Port": 8080, "EnableTagOverride": null, "Check": check,
            "Checks": null,
        })
    }

    fn ttl_check() -> Value {
        json!({"Script": null, "DockerContainerID": null, "Shell": null, "Interval": null,
               "TTL": "30s", "HTTP": null, "Method": null, "Header": {}, "TCP": null,
               "Timeout": null, "DeregisterCriticalServiceAfter": "10m", "TLSSkipVerify": null,
               "Status": null, "GRPC": null, "GRPCUseTLS": null})
    }

    #[tokio::test]
    async fn registers_with_nulls_and_sends_heartbeats() {
        let agent = TestAgent::start_registered().await;
        let address = agent.http_address();
        let mut check = ttl_check();

        // Consul removed `Script` in 1.1, so the field is rejected even when it is null.
        let rejected =
            put(address, "/v1/agent/service/register", &registration(&check).to_string()).await;
        assert_eq!(rejected.status, 400, "{}", rejected.text());

        check.as_object_mut().unwrap().remove("Script");
        let path = "/v1/agent/service/register?token=";
        let reply = put(address, path, &registration(&check).to_string()).await;
        assert_eq!((reply.status, reply.body.len()), (200, 0), "{}", reply.text());

        let heartbeat = put(address, "/v1/agent/check/pass/service:orders-8080?note=", "").await;
        assert_eq!(heartbeat.status, 200);
        let healthy = "/v1/health/service/orders?passing=true&tag=&token=&dc=";
        assert_eq!(ids(&get(address, healthy).await), ["orders-8080"]);

        let deregistered =
            put(address, "/v1/agent/service/deregister/orders-8080?token=", "").await;
        assert_eq!(deregistered.status, 200);
        // The heartbeat must now return 404, because Spring re-registers only after a 404 or 500.
        let heartbeat = put(address, "/v1/agent/check/pass/service:orders-8080", "").await;
        assert_eq!(heartbeat.status, 404);
        agent.stop().await;
    }

    #[tokio::test]
    async fn registers_an_http_check() {
        let agent = TestAgent::start_registered().await;
        let check = json!({"Interval": "10s", "HTTP": "http://127.0.0.1:9/actuator/health",
            "Header": {"X-Config-Token": ["abc"]}, "Timeout": "5s", "TLSSkipVerify": false,
            "DeregisterCriticalServiceAfter": "60s"});
        agent.register(registration(&check)).await;

        let checks = get(agent.http_address(), "/v1/agent/checks").await.json();
        assert_eq!(checks["service:orders-8080"]["Type"], "http");
        assert_eq!(checks["service:orders-8080"]["Status"], "critical");
        let all = "/v1/health/service/orders?passing=false";
        assert_eq!(ids(&get(agent.http_address(), all).await), ["orders-8080"]);
        agent.stop().await;
    }

    #[tokio::test]
    async fn sets_and_reads_a_status_through_maintenance() {
        let agent = TestAgent::start_registered().await;
        let address = agent.http_address();
        let mut check = ttl_check();
        check.as_object_mut().unwrap().remove("Script");
        agent.register(registration(&check)).await;
        let path = "/v1/agent/service/maintenance/orders-8080?enable=";
        let maintenance_statuses = async || {
            let checks = get(address, "/v1/health/checks/orders").await.json();
            checks
                .as_array()
                .unwrap()
                .iter()
                .filter(|check| check["Name"] == "Service Maintenance Mode")
                .map(|check| check["Status"].clone())
                .collect::<Vec<_>>()
        };

        assert_eq!(put(address, &format!("{path}true"), "").await.status, 200);
        assert_eq!(maintenance_statuses().await, ["critical"]);

        assert_eq!(put(address, &format!("{path}false"), "").await.status, 200);
        assert!(maintenance_statuses().await.is_empty());
        agent.stop().await;
    }

    #[tokio::test]
    async fn watches_the_catalog_each_second() {
        let agent = TestAgent::start_registered().await;
        let address = agent.http_address();
        // Spring sends no index in its first request, and always gives the wait in whole seconds.
        let first = get(address, "/v1/catalog/services?wait=2s&token=").await;
        let text = first.header("X-Consul-Index").unwrap();
        assert!(text.parse::<u64>().unwrap() > 0);

        let waiting =
            watch(address, format!("/v1/catalog/services?wait=2s&index={}&token=", first.index()));
        agent.register(web("web-1", &[])).await;
        assert!(await_wakeup(waiting).await.json().get("web").is_some());

        let leader = get(address, "/v1/status/leader").await.json();
        assert!(leader.as_str().unwrap().parse::<SocketAddr>().is_ok());
        let agent_self = get(address, "/v1/agent/self").await.json();
        assert_eq!(agent_self["Config"]["NodeName"], "n1");
        agent.stop().await;
    }
}

/// The requests that consul-template sends.
mod consul_template {
    use super::*;

    #[tokio::test]
    async fn watches_passing_instances() {
        let agent = TestAgent::start_registered().await;
        let address = agent.http_address();
        agent.register(web("web-1", &["a"])).await;
        let path = "/v1/health/service/web?passing=1&stale=&tag=a&near=_agent&dc=dc1";
        let first = get(address, path).await;
        assert_eq!(ids(&first), ["web-1"]);
        let known = ["passing", "warning", "critical"];
        for check in first.json()[0]["Checks"].as_array().unwrap() {
            assert!(known.contains(&check["Status"].as_str().unwrap()), "{check}");
        }

        let waiting = watch(address, format!("{path}&index={}&wait=60000ms", first.index()));
        agent.put("/v1/agent/check/warn/service:web-1", Value::Null).await;
        assert!(ids(&await_wakeup(waiting).await).is_empty());
        agent.stop().await;
    }

    #[tokio::test]
    async fn query_with_a_future_index_returns_the_lower_current_index() {
        let agent = TestAgent::start_registered().await;
        let address = agent.http_address();
        let current = get(address, "/v1/catalog/nodes?stale=").await;
        let future_index = current.index() + 1_000;

        let start = monotonic();
        let path = format!("/v1/catalog/nodes?stale=&index={future_index}&wait=800ms");
        let reply = get(address, &path).await;

        // A query whose `index` parameter is higher than the current `X-Consul-Index` blocks for
        // its wait time, but for at most a second. It then returns the current index.
        assert!(start.elapsed() >= Duration::from_millis(800));
        assert!(reply.index() < future_index);
        agent.stop().await;
    }

    #[tokio::test]
    async fn reads_nodes_datacenters_and_agent_info() {
        let agent = TestAgent::start_registered().await;
        let address = agent.http_address();
        let nodes = get(address, "/v1/catalog/nodes?stale=&near=_agent").await;
        assert_eq!(nodes.json()[0]["Node"], "n1");
        let node = get(address, "/v1/catalog/node/n1?stale=").await.json();
        assert_eq!(node["Node"]["Node"], "n1");

        let datacenters = get(address, "/v1/catalog/datacenters").await.json();
        assert_eq!(datacenters, json!(["dc1"]));
        let agent_self = get(address, "/v1/agent/self").await.json();
        assert_eq!(agent_self["Config"]["NodeName"], "n1");
        agent.stop().await;
    }
}
