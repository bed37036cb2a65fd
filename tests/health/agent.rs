//! An agent that runs its health checks. The tests register checks over HTTP and observe the
//! results over DNS. Each agent's node is named `n1`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::agent::TestAgent;
use crate::support::eventually;
use crate::support::http::{get, put};
use crate::support::network::Network;
use crate::support::peers::{Peer, http_response, redirect};

/// Returns the status and output of the check `id` as the agent reports them, separated by a space.
async fn check(agent: &TestAgent, id: &str) -> String {
    let checks = agent.http.get::<Value>("/v1/agent/checks").await.unwrap();
    let field = |name| checks[id][name].as_str().unwrap_or_default();
    format!("{} {}", field("Status"), field("Output"))
}

async fn wait_for_check(agent: &TestAgent, id: &str, fragment: &str) {
    eventually(async || check(agent, id).await.contains(fragment)).await;
}

/// Returns the number of A records that DNS returns for `name`.
async fn instances(agent: &TestAgent, name: &str) -> usize {
    let answer = agent.query(&format!("{name} A")).await;
    answer.message.answers.len()
}

/// A web server that responds with 200 while it is healthy, as it is at first, and otherwise with
/// 500.
struct WebServer {
    peer: Peer,
    is_healthy: Arc<AtomicBool>,
    requests: Arc<AtomicUsize>,
}

impl WebServer {
    async fn start() -> Self {
        let is_healthy = Arc::new(AtomicBool::new(true));
        let requests = Arc::new(AtomicUsize::new(0));
        let shared_is_healthy = Arc::clone(&is_healthy);
        let shared_requests = Arc::clone(&requests);
        // `Peer::http` starts an HTTP server that responds with the closure's result. `None` means
        // no TLS.
        let peer = Peer::http(None, move |_| {
            shared_requests.fetch_add(1, Ordering::Relaxed);
            if shared_is_healthy.load(Ordering::Relaxed) {
                http_response("200 OK", "up")
            } else {
                http_response("500 Internal Server Error", "down")
            }
        })
        .await;
        Self { peer, is_healthy, requests }
    }

    fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.peer.address)
    }

    fn port(&self) -> u16 {
        self.peer.address.port()
    }

    fn set_healthy(&self, is_healthy: bool) {
        self.is_healthy.store(is_healthy, Ordering::Relaxed);
    }

    fn request_count(&self) -> usize {
        self.requests.load(Ordering::Relaxed)
    }
}

#[tokio::test]
async fn instance_is_omitted_from_dns_while_its_check_fails() {
    let agent = TestAgent::start().await;
    let web = WebServer::start().await;
    let url = web.url("/health");
    // The registration is written as in Consul tutorials, including the mixed-case method.
    let service = json!({
        "ID": "hello1", "Name": "hello", "Tags": ["primary"], "Address": "127.0.0.1", "Port": 5000,
        "Checks": [{
            "HTTP": url, "TLSSkipVerify": true, "Method": "Get", "Interval": "1s", "Timeout": "5s",
        }],
    });

    agent.register(service.clone()).await;
    eventually(async || instances(&agent, "hello.service.consul.").await == 1).await;
    let passing = format!("passing HTTP GET {url}: 200 OK Output: up");
    assert_eq!(check(&agent, "service:hello1").await, passing);

    web.set_healthy(false);
    eventually(async || instances(&agent, "hello.service.consul.").await == 0).await;
    let critical = format!("critical HTTP GET {url}: 500 Internal Server Error Output: down");
    assert_eq!(check(&agent, "service:hello1").await, critical);

    // Many clients re-register periodically. Doing so must not reset the status of the check.
    agent.register(service).await;
    assert_eq!(check(&agent, "service:hello1").await, critical);

    web.set_healthy(true);
    eventually(async || instances(&agent, "hello.service.consul.").await == 1).await;
    agent.stop().await;
}

#[tokio::test]
async fn new_healthy_service_is_in_dns_before_its_first_interval() {
    let agent = TestAgent::start().await;
    let web = WebServer::start().await;
    let url = web.url("/health");
    agent
        .register(json!({
            "Name": "web", "Address": "127.0.0.1", "Check": {"HTTP": url, "Interval": "100h"},
        }))
        .await;
    eventually(async || instances(&agent, "web.service.consul.").await == 1).await;
    agent.stop().await;
}

#[tokio::test]
async fn output_of_the_first_failed_run_reaches_the_catalog() {
    let agent = TestAgent::start().await;
    let url = format!("http://{}/", crate::support::peers::closed_port());
    agent.register(json!({"Name": "web", "Check": {"HTTP": url, "Interval": "100h"}})).await;
    eventually(async || {
        let checks = get(agent.http_address(), "/v1/health/checks/web").await;
        checks.text().contains("connection refused")
    })
    .await;
    agent.stop().await;
}

#[tokio::test]
async fn http_check_with_only_a_path_uses_the_address_of_its_service() {
    let agent = TestAgent::start().await;
    let web = WebServer::start().await;
    // Quarkus, a Java framework, registers its checks with a path instead of a URL.
    agent
        .register(json!({
            "Name": "web", "Address": "127.0.0.1", "Port": web.port(),
            "Check": {"HTTP": "/q/health/live", "Interval": "100h"},
        }))
        .await;

    eventually(async || instances(&agent, "web.service.consul.").await == 1).await;
    let passing = format!("passing HTTP GET {}: 200 OK Output: up", web.url("/q/health/live"));
    assert_eq!(check(&agent, "service:web").await, passing);
    agent.stop().await;
}

#[tokio::test]
async fn services_whose_checks_share_an_id_are_checked_independently() {
    let agent = TestAgent::start().await;
    let first = WebServer::start().await;
    let second = WebServer::start().await;
    for (id, web) in [("a", &first), ("b", &second)] {
        let check = json!({"CheckID": "api", "HTTP": web.url("/"), "Interval": "1s"});
        agent.register(json!({"ID": id, "Name": "web", "Port": web.port(), "Check": check})).await;
    }
    let count_passing = async || {
        let rows = get(agent.http_address(), "/v1/health/service/web?passing").await.json();
        rows.as_array().unwrap().len()
    };
    eventually(async || count_passing().await == 2).await;

    first.set_healthy(false);

    eventually(async || count_passing().await == 1).await;
    agent.stop().await;
}

#[tokio::test]
async fn status_changes_only_after_the_configured_number_of_consecutive_results() {
    let agent = TestAgent::start().await;
    let web = WebServer::start().await;
    let url = web.url("/");
    agent
        .register(json!({
            "Name": "web", "Address": "127.0.0.1", "Check": {
                "HTTP": url, "Interval": "1s", "SuccessBeforePassing": 2,
                "FailuresBeforeWarning": 1, "FailuresBeforeCritical": 2,
            },
        }))
        .await;

    wait_for_check(&agent, "service:web", "passing").await;
    assert!(web.request_count() >= 2, "one passing result is not enough");

    web.set_healthy(false);
    let before = web.request_count();
    wait_for_check(&agent, "service:web", "warning").await;
    wait_for_check(&agent, "service:web", "critical").await;
    assert!(web.request_count() >= before + 2);
    agent.stop().await;
}

#[tokio::test]
async fn critical_service_is_deregistered_after_its_timeout() {
    let agent = TestAgent::start().await;
    let web = WebServer::start().await;
    web.set_healthy(false);
    agent
        .register(json!({
            "Name": "web", "Check": {
                "HTTP": web.url("/"), "Interval": "1s",
                "Status": "passing", "DeregisterCriticalServiceAfter": "1s",
            },
        }))
        .await;

    wait_for_check(&agent, "service:web", "critical").await;
    eventually(async || {
        let services = agent.http.get::<Value>("/v1/agent/services").await;
        services.unwrap() == json!({})
    })
    .await;
    agent.stop().await;
}

#[tokio::test]
async fn script_checks_are_rejected_unless_enabled() {
    let with_script = json!({
        "Name": "web", "Check": {"Args": ["/bin/sh", "-c", "echo ran; exit 1"], "Interval": "1s"},
    });
    let text = "Scripts are disabled on this agent from remote calls; to enable, configure \
                'enable_script_checks' to true";

    // `enable_local_script_checks` allows scripts only in configuration files, not in API requests.
    for content in ["{}", r#"{"enable_local_script_checks": true}"#] {
        let agent = TestAgent::with_config(content).await;
        let address = agent.http_address();
        let path = "/v1/agent/service/register";
        let reply = put(address, path, &with_script.to_string()).await;
        assert_eq!((reply.status, reply.text().as_str()), (500, text));

        let node_check =
            json!({"Name": "c", "DockerContainerID": "x", "Args": ["true"], "Interval": "1s"});
        let reply = put(address, "/v1/agent/check/register", &node_check.to_string()).await;
        assert_eq!((reply.status, reply.text().as_str()), (500, text));

        for path in ["/v1/agent/services", "/v1/agent/checks"] {
            assert_eq!(get(address, path).await.json(), json!({}), "{path}");
        }
        agent.stop().await;
    }

    let agent = TestAgent::with_config(r#"{"enable_script_checks": true}"#).await;
    agent.register(with_script).await;
    wait_for_check(&agent, "service:web", "warning ran\n").await;
    agent.stop().await;
}

#[tokio::test]
async fn alias_check_mirrors_a_local_service() {
    let agent = TestAgent::start().await;
    let ttl = json!({"Name": "db", "Check": {"TTL": "1h", "Name": "db up"}});
    agent.register(ttl).await;
    let alias = json!({"Name": "web", "Address": "127.0.0.1", "Check": {"AliasService": "db"}});
    agent.register(alias).await;
    wait_for_check(&agent, "service:web", "critical Aliased check \"db up\" failing: ").await;

    agent.put("/v1/agent/check/pass/service:db", Value::Null).await;
    wait_for_check(&agent, "service:web", "passing All checks passing.").await;
    eventually(async || instances(&agent, "web.service.consul.").await == 1).await;

    agent.put("/v1/agent/check/warn/service:db?note=slow", Value::Null).await;
    wait_for_check(&agent, "service:web", "warning Aliased check \"db up\" failing: slow").await;

    agent.put("/v1/agent/service/deregister/db", Value::Null).await;
    wait_for_check(&agent, "service:web", "critical Service db is not registered on node n1").await;
    agent.stop().await;
}

#[tokio::test]
async fn alias_of_an_unknown_node_is_critical_until_the_node_registers() {
    let agent = TestAgent::start().await;
    // This is too long to be a node name.
    let too_long = "x".repeat(300);
    for (id, node, service) in
        [("of-node", "n2", ""), ("of-service", "n2", "db1"), ("no-name", too_long.as_str(), "")]
    {
        let definition = json!({"ID": id, "Name": id, "AliasNode": node, "AliasService": service});
        agent.put("/v1/agent/check/register", definition).await;
    }
    wait_for_check(&agent, "of-node", "critical Node n2 is not in the catalog").await;
    wait_for_check(&agent, "no-name", "is not a valid node name").await;

    let node = |status: &str| {
        json!({
            "Node": "n2", "Address": "10.0.0.2",
            "Service": {"ID": "db1", "Service": "db"},
            "Checks": [
                {"Node": "n2", "CheckID": "disk", "Name": "disk", "Status": "passing"},
                {
                    "Node": "n2", "CheckID": "db", "Name": "db", "Status": status,
                    "ServiceID": "db1", "Output": "gone",
                },
            ],
        })
    };
    agent.register_in_catalog(node("passing")).await;
    wait_for_check(&agent, "of-node", "passing All checks passing.").await;
    wait_for_check(&agent, "of-service", "passing All checks passing.").await;

    agent.register_in_catalog(node("critical")).await;
    wait_for_check(&agent, "of-service", "critical Aliased check \"db\" failing: gone").await;
    // A failing service check does not affect an alias of the node.
    assert!(check(&agent, "of-node").await.starts_with("passing"));

    let deregistration = json!({"Node": "n2"});
    agent.put("/v1/catalog/deregister", deregistration).await;
    wait_for_check(&agent, "of-node", "critical Node n2 is not in the catalog").await;
    wait_for_check(&agent, "of-service", "critical Node n2 is not in the catalog").await;
    agent.stop().await;
}

#[tokio::test]
async fn deregistering_a_running_check_closes_its_connection() {
    use tokio::io::AsyncReadExt as _;

    let agent = TestAgent::start().await;
    let (sender, mut events) = tokio::sync::mpsc::channel(8);
    // The peer never responds, and reports when the check connects and when it disconnects.
    let peer = Peer::start(None, move |mut stream| {
        let sender = sender.clone();
        async move {
            let _ = sender.send("connected").await;
            while matches!(stream.read(&mut [0; 512]).await, Ok(1..)) {}
            let _ = sender.send("closed").await;
        }
    })
    .await;

    let url = format!("http://{}/", peer.address);
    let definition =
        json!({"ID": "c", "Name": "c", "HTTP": url, "Interval": "1s", "Timeout": "10m"});
    agent.put("/v1/agent/check/register", definition).await;
    let limit = Duration::from_secs(20);
    assert_eq!(tokio::time::timeout(limit, events.recv()).await.unwrap(), Some("connected"));

    agent.put("/v1/agent/check/deregister/c", Value::Null).await;

    assert_eq!(tokio::time::timeout(limit, events.recv()).await.unwrap(), Some("closed"));
    agent.stop().await;
}

#[tokio::test]
#[ignore = "needs root and ip"]
async fn check_from_the_api_shows_only_the_status_line_of_an_unrelated_host() {
    let _network = Network::with_foreign_addresses("quote");
    let peer = Peer::http(None, |request| match request.split(' ').nth(1) {
        Some("/away") => redirect("http://other/secret"),
        Some("/around" | "/around?secret") => redirect("/around?secret"),
        _ => http_response("200 OK", "secret"),
    })
    .await;

    // Relay connections to port 80 of every address to the peer, which listens on loopback.
    let target = peer.address;
    let relay = tokio::net::TcpListener::bind("0.0.0.0:80").await.unwrap();
    herald_runtime::task::Tasks::new().spawn(async move {
        while let Ok((mut stream, _)) = relay.accept().await {
            let mut peer = tokio::net::TcpStream::connect(target).await.unwrap();
            drop(tokio::io::copy_bidirectional(&mut stream, &mut peer).await);
        }
    });

    let config = json!({
        "check_allowed_networks": ["203.0.113.0/24"],
        "check": {"id": "file", "http": "http://198.51.100.7/", "interval": "1h"},
    });
    let agent = TestAgent::with_config(&config.to_string()).await;
    wait_for_check(&agent, "file", "200 OK Output: secret").await;

    let hidden = "200 OK (the body is not shown unless check_allowed_networks includes this host)";
    // The body is shown for loopback, for an address of one of this machine's interfaces, for the
    // address of the check's own service, and for `check_allowed_networks`.
    for (id, url, expected) in [
        ("loopback", "127.0.0.1/", "200 OK Output: secret"),
        ("interface", "10.78.0.254/", "200 OK Output: secret"),
        ("service", "198.51.100.1/", "200 OK Output: secret"),
        ("allowed", "203.0.113.7/", "200 OK Output: secret"),
        ("unrelated", "198.51.100.7/", hidden),
        ("away", "198.51.100.7/away", "is not followed"),
        ("around", "198.51.100.7/around", "stopped after 5 redirects"),
        // The check `file` showed the body above because it came from a file. It no longer does
        // once a client has replaced it.
        ("file", "198.51.100.7/other", hidden),
    ] {
        let definition = json!({"CheckID": id, "HTTP": format!("http://{url}"), "Interval": "1s"});
        agent.register(json!({"Name": id, "Address": "198.51.100.1", "Check": definition})).await;
        wait_for_check(&agent, id, expected).await;
        let output = check(&agent, id).await;
        assert_eq!(output.contains("secret"), expected.contains("secret"), "{output}");
    }
    agent.stop().await;
}
