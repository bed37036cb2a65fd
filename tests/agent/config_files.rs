//! Services and checks defined in configuration files, and configuration reloads, observed over DNS
//! and HTTP. Each `TestAgent` is a server named `n1`.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use herald_testkit::Directory;

use crate::support::agent::TestAgent;
use crate::support::cluster::TestCluster;
use crate::support::eventually;
use crate::support::http::{Connection, get, put};

/// A service definition in the style of Consul tutorials, with an HTTP check that starts as
/// passing.
const TUTORIAL: &str = r#"{
  "services": [
    {
      "id": "hello1",
      "name": "hello",
      "tags": ["primary"],
      "address": "127.0.0.1",
      "port": 5050,
      "checks": [
        {
          "http": "http://127.0.0.1:5050/health",
          "tls_skip_verify": false,
          "method": "GET",
          "interval": "10s",
          "timeout": "1s",
          "status": "passing"
        }
      ]
    }
  ]
}"#;

/// Returns the definition of a service with a TTL check of the same name.
fn service(name: &str, port: u16) -> String {
    json!({"service": {"name": name, "port": port,
        "check": {"id": name, "ttl": "1h", "status": "passing"}}})
    .to_string()
}

async fn get_json(agent: &TestAgent, path: &str) -> Value {
    let reply = get(agent.http_address(), path).await;
    assert_eq!(reply.status, 200, "{}", reply.text());
    reply.json()
}

/// Returns the IDs of the agent's local services.
async fn services(agent: &TestAgent) -> Vec<String> {
    let services = get_json(agent, "/v1/agent/services").await;
    services.as_object().unwrap().keys().cloned().collect()
}

/// The latest result of a check.
#[derive(Debug, PartialEq, Eq)]
struct CheckResult {
    status: String,
    output: String,
}

/// Returns the latest result of a local check.
async fn check(agent: &TestAgent, id: &str) -> CheckResult {
    let checks = get_json(agent, "/v1/agent/checks").await;
    let text = |key: &str| checks[id][key].as_str().unwrap().to_owned();
    CheckResult { status: text("Status"), output: text("Output") }
}

/// Waits until the DNS response to `question`, formatted like the output of `dig`, contains
/// `fragment`. On a busy machine, a change may be acknowledged before it reaches the catalog.
async fn wait_for_answer(agent: &TestAgent, question: &str, fragment: &str) {
    eventually(async || agent.query(question).await.to_string().contains(fragment)).await;
}

async fn reload(agent: &TestAgent) {
    let reply = put(agent.http_address(), "/v1/agent/reload", "").await;
    assert_eq!((reply.status, reply.text()), (200, String::new()));
}

/// Requests a reload that must fail, and returns the error.
async fn reload_error(agent: &TestAgent) -> String {
    let reply = put(agent.http_address(), "/v1/agent/reload", "").await;
    assert_eq!(reply.status, 500);
    reply.text()
}

#[tokio::test]
async fn tutorial_service_file_resolves_over_dns() {
    let directory = Directory::new();
    directory.write("hello.json", TUTORIAL);
    let agent = TestAgent::with_config_dir(&directory).await;
    wait_for_answer(&agent, "hello.service.consul SRV", "5050 7f000001.addr.dc1.consul.").await;
    wait_for_answer(&agent, "primary.hello.service.consul A", "127.0.0.1").await;
    // DNS has a change a moment before HTTP.
    eventually(async || get_json(&agent, "/v1/health/service/hello").await[0].is_object()).await;
    let rows = get_json(&agent, "/v1/health/service/hello").await;
    let checks = rows[0]["Checks"].as_array().unwrap();
    let is_service_check = |check: &&Value| check["ServiceID"] == "hello1";
    let check = checks.iter().find(is_service_check).unwrap();
    assert_eq!(check["CheckID"], "service:hello1");
    assert_eq!(check["Name"], "Service 'hello' check");
    assert_eq!(check["Type"], "http");
    agent.stop().await;
}

#[tokio::test]
async fn a_check_without_service_belongs_to_the_node() {
    let directory = Directory::new();
    directory.write("web.json", &service("web", 80));
    let file = r#"{"checks": [
        {"id": "mem", "name": "memory", "ttl": "1h", "status": "passing", "notes": "n"},
        {"id": "extra", "name": "more", "ttl": "1h", "status": "warning", "service_id": "web"}
    ]}"#;
    directory.write("checks.json", file);
    let agent = TestAgent::with_config_dir(&directory).await;
    wait_for_answer(&agent, "web.service.consul A", "ANSWER: 1").await;
    eventually(async || {
        get_json(&agent, "/v1/health/checks/web").await.to_string().contains("extra")
    })
    .await;

    let checks = get_json(&agent, "/v1/health/node/n1").await;
    let row = |id: &str| {
        let rows = checks.as_array().unwrap();
        rows.iter().find(|row| row["CheckID"] == id).unwrap()
    };
    let text = |id: &str, key: &str| row(id)[key].as_str().unwrap().to_owned();
    assert_eq!(text("mem", "ServiceID"), "");
    assert_eq!(text("mem", "Notes"), "n");
    assert_eq!(text("extra", "ServiceID"), "web");
    assert_eq!(text("extra", "Status"), "warning");
    // Only a check defined inside a service reports its type.
    assert_eq!(text("mem", "Type"), "");
    assert_eq!(text("extra", "Type"), "");
    assert_eq!(text("web", "Type"), "ttl");

    // A critical node check removes the node's services from DNS answers.
    agent.put("/v1/agent/check/fail/mem", Value::Null).await;
    eventually(async || {
        agent.query("web.service.consul A").await.to_string().contains("ANSWER: 0")
    })
    .await;
    agent.stop().await;
}

#[tokio::test]
async fn reload_adds_removes_and_preserves_services() {
    let directory = Directory::new();
    directory.write("gone.json", &service("gone", 1));
    directory.write("kept.json", &service("kept", 2));
    let agent = TestAgent::with_config_dir(&directory).await;
    agent.register(json!({"Name": "api", "Check": {"CheckID": "api", "TTL": "1h"}})).await;
    agent.put("/v1/agent/check/warn/kept?note=look", Value::Null).await;
    let warning = CheckResult { status: "warning".into(), output: "look".into() };

    std::fs::remove_file(directory.0.join("gone.json")).unwrap();
    directory.write("new.json", &service("new", 3));
    reload(&agent).await;

    assert_eq!(services(&agent).await, ["api", "kept", "new"]);
    assert_eq!(check(&agent, "kept").await, warning);
    eventually(async || {
        let catalog = get_json(&agent, "/v1/catalog/services").await;
        let names: Vec<_> = catalog.as_object().unwrap().keys().cloned().collect();
        names == ["api", "consul", "kept", "new"]
    })
    .await;
    // The fragment is the port in the SRV record.
    wait_for_answer(&agent, "new.service.consul SRV", " 3 ").await;

    // A service that is modified in place keeps its check's status and output.
    directory.write("kept.json", &service("kept", 4));
    reload(&agent).await;
    assert_eq!(check(&agent, "kept").await, warning);
    wait_for_answer(&agent, "kept.service.consul SRV", " 4 ").await;
    agent.stop().await;
}

#[tokio::test]
async fn rejected_reload_names_file_line_and_key_and_changes_nothing() {
    let directory = Directory::new();
    directory.write("web.json", &service("web", 80));
    let agent = TestAgent::with_config_dir(&directory).await;

    // These two valid changes must not take effect as long as `z.json` is invalid.
    std::fs::remove_file(directory.0.join("web.json")).unwrap();
    directory.write("a.json", &service("new", 1));
    for (text, expected_error) in [
        ("{\n\"serevr\": true}", "z.json:2: invalid config key serevr, did you mean server?"),
        ("{\"ui\":\n1}", "z.json:2: ui: expected a boolean, found 1"),
        ("{\"ui\": true,\n\"UI\": true}", "z.json:2: UI: is given twice, first as \"ui\""),
        ("{\"ui\": tru}", "z.json:1: not valid JSON"),
        (
            "{\"check\":\n{\"name\": \"c\", \"ttl\": \"1s\", \"service_id\": \"web\"}}",
            "z.json:2: ServiceID \"web\" does not exist",
        ),
        (
            r#"{"service": {"name": "consul"}}"#,
            "z.json:1: service id \"consul\" is managed by the servers",
        ),
        (
            r#"{"check": {"name": "c", "args": ["true"], "interval": "10s"}}"#,
            "z.json:1: check \"c\": Scripts are disabled on this agent; to enable, configure",
        ),
    ] {
        directory.write("z.json", text);
        let reason = reload_error(&agent).await;
        assert!(reason.contains(expected_error), "{reason}");
        assert_eq!(services(&agent).await, ["web"]);
    }

    std::fs::remove_file(directory.0.join("z.json")).unwrap();
    reload(&agent).await;
    assert_eq!(services(&agent).await, ["new"]);
    agent.stop().await;
}

#[tokio::test]
async fn agent_fails_to_start_with_invalid_definitions() {
    let started = TestAgent::try_with_config("{\"service\":\n{\"name\": \"consul\"}}").await;
    let error = started.err().unwrap().to_string();
    assert!(error.contains("test.json:2: service id"), "{error}");
}

#[tokio::test]
async fn reload_applies_node_meta_dns_config_and_limits() {
    let directory = Directory::new();
    directory.write("web.json", &service("web", 80));
    let agent = TestAgent::with_config_dir(&directory).await;
    directory.write(
        "more.json",
        r#"{"node_meta": {"rack": "7"}, "dns_config": {"service_ttl": {"web": "42s"}},
            "check_update_interval": "0s", "limits": {"http_max_conns_per_client": 57},
            "log_level": "warn", "datacenter": "other", "ports": {"serf_lan": 9}}"#,
    );

    reload(&agent).await;

    eventually(async || {
        let node = get_json(&agent, "/v1/catalog/node/n1").await;
        node["Node"]["Meta"]["rack"] == "7"
    })
    .await;
    // The fragment is the record's TTL.
    wait_for_answer(&agent, "web.service.consul A", "\t42\t").await;
    // With `check_update_interval` at 0, a change of only the check's output reaches the catalog
    // immediately.
    agent.put("/v1/agent/check/pass/web?note=fine", Value::Null).await;
    eventually(async || {
        let checks = get_json(&agent, "/v1/health/checks/web").await;
        checks[0]["Output"] == "fine"
    })
    .await;
    let agent_self = get_json(&agent, "/v1/agent/self").await;
    assert_eq!(agent_self["Meta"]["rack"], "7");
    let debug_config = &agent_self["DebugConfig"];
    assert_eq!(debug_config["HTTPMaxConnsPerClient"], 57);
    assert_eq!(debug_config["LogLevel"], "WARN");
    assert_eq!(debug_config["NodeMeta"]["rack"], "7");
    // Settings that need a restart are unchanged.
    assert_eq!(debug_config["Datacenter"], "dc1");
    assert_eq!(agent_self["Config"]["Datacenter"], "dc1");
    agent.stop().await;
}

#[tokio::test]
async fn checks_reach_link_local_addresses_once_a_reload_allows_it() {
    let directory = Directory::new();
    let agent = TestAgent::with_config_dir(&directory).await;
    // A link-local address without an interface cannot be connected to, so the check never sends a
    // packet.
    agent
        .register(json!({"Name": "web", "Check":
            {"CheckID": "web", "TCP": "[fe80::1]:80", "Interval": "1s", "Timeout": "1s"}}))
        .await;
    // Returns whether the check's address is blocked by `check_allowed_networks`, or `None` before
    // the check's first result.
    let is_blocked = async || {
        let output = check(&agent, "web").await.output;
        if output.is_empty() {
            return None;
        }
        Some(output.contains("check_allowed_networks"))
    };
    eventually(async || is_blocked().await == Some(true)).await;

    let text = r#"{"check_allowed_networks": ["fe80::/10"]}"#;
    directory.write("allowed.json", text);
    reload(&agent).await;
    eventually(async || is_blocked().await == Some(false)).await;

    directory.write("allowed.json", "{}");
    reload(&agent).await;
    eventually(async || is_blocked().await == Some(true)).await;
    agent.stop().await;
}

#[tokio::test]
async fn reload_changes_the_http_connection_limit_per_client() {
    let directory = Directory::new();
    let agent = TestAgent::with_config_dir(&directory).await;
    let set_limit = async |count: u32| {
        let text = json!({"limits": {"http_max_conns_per_client": count}}).to_string();
        directory.write("limits.json", &text);
        reload(&agent).await;
    };

    set_limit(2).await;
    // These two connections use up the limit, so the next request is rejected.
    let first = Connection::open(agent.http_address()).await;
    let second = Connection::open(agent.http_address()).await;
    let path = "/v1/status/leader";
    eventually(async || get(agent.http_address(), path).await.status == 429).await;

    drop(first);
    drop(second);
    eventually(async || get(agent.http_address(), path).await.status == 200).await;

    // 0 disables the per-client limit.
    set_limit(0).await;
    assert_eq!(get(agent.http_address(), path).await.status, 200);
    agent.stop().await;
}

#[tokio::test]
async fn reload_changes_the_catalog_memory_limit() {
    let directory = Directory::new();
    let set_limit = |bytes: u32| {
        let text = json!({"limits": {"catalog_max_bytes": bytes}}).to_string();
        directory.write("limits.json", &text);
    };

    // With a limit of 1 byte, the catalog is always full.
    set_limit(1);
    let agent = TestAgent::with_config_dir(&directory).await;
    // The servers' own writes, such as the registration of the `consul` service, are exempt from
    // the limit.
    wait_for_answer(&agent, "consul.service.consul A", "ANSWER: 1").await;
    let register = async |address: &str| {
        let body = json!({"Node": "other", "Address": address}).to_string();
        put(agent.http_address(), "/v1/catalog/register", &body).await
    };
    let rejected = register("10.0.0.1").await;
    assert_eq!(rejected.status, 429);
    let text = rejected.text();
    assert!(text.contains("limits.catalog_max_bytes"), "{text}");

    // 0 disables the limit.
    set_limit(0);
    reload(&agent).await;
    assert_eq!(register("10.0.0.1").await.status, 200);

    set_limit(1);
    reload(&agent).await;
    // The catalog is full again, but changing an address does not make it grow.
    assert_eq!(register("10.0.0.2").await.status, 200);
    wait_for_answer(&agent, "other.node.consul A", "10.0.0.2").await;
    agent.stop().await;
}

#[tokio::test]
async fn reload_changes_the_rpc_connection_limit_per_client() {
    let directory = Directory::new();
    let agent = TestAgent::with_config_dir(&directory).await;
    let set_limit = async |count: u32| {
        let text = json!({"limits": {"rpc_max_conns_per_client": count}}).to_string();
        directory.write("limits.json", &text);
        reload(&agent).await;
    };
    // Opens a connection and returns whether the server closes it, which it does immediately if the
    // connection is over the limit.
    let is_closed = async || {
        let mut stream = TcpStream::connect(agent.rpc()).await.unwrap();
        // The first byte selects the protocol. 0 selects RPC calls.
        stream.write_all(&[0]).await.unwrap();
        // The server sends nothing, so the read ends before the timeout only if the server closes
        // the connection.
        let read = tokio::time::timeout(Duration::from_secs(1), stream.read_u8());
        read.await.is_ok()
    };

    // This connection uses up the limit of 1.
    let _open_connection = TcpStream::connect(agent.rpc()).await.unwrap();
    set_limit(1).await;
    assert!(is_closed().await);

    // 0 disables the per-client limit.
    set_limit(0).await;
    assert!(!is_closed().await);
    let agent_self = get_json(&agent, "/v1/agent/self").await;
    // With no per-client limit, the reported value is the limit on all RPC connections together.
    assert_eq!(agent_self["DebugConfig"]["RPCMaxConnsPerClient"], 16_384);
    agent.stop().await;
}

#[tokio::test]
async fn low_limit_on_open_files_lowers_the_connection_limits_per_client() {
    let limits = "-hcl=limits { http_max_conns_per_client = 0 rpc_max_conns_per_client = 0 }";
    let mut server = TestCluster::empty().prepare("s1", 1, &["-bootstrap", limits]);
    // Start the server through a shell that limits it to 1,024 file descriptors.
    let argv = ["sh", "-c", "ulimit -n 1024 && exec \"$0\" \"$@\""];
    server.wrapper = argv.map(str::to_owned).to_vec();
    server.start();
    let effective_limits = async || {
        let agent_self = server.get("/v1/agent/self").await.ok()?;
        let debug_config = &agent_self["DebugConfig"];
        let effective_limits =
            [&debug_config["HTTPMaxConnsPerClient"], &debug_config["RPCMaxConnsPerClient"]];
        Some(effective_limits.map(Value::as_u64))
    };

    // With 1,024 file descriptors, the server accepts 384 HTTP and 256 RPC connections. One client
    // may use three quarters of each.
    let expected = Some([Some(288), Some(192)]);
    eventually(async || effective_limits().await == expected).await;
    // Wait for the log line, because it is printed after the startup banner, and HTTP already
    // responds before that.
    let message =
        "256 RPC connections, 384 HTTP connections and 128 DNS connections; raise LimitNOFILE";
    eventually(async || server.log().contains(message)).await;

    server.put("/v1/agent/reload", &Value::Null).await.unwrap();
    assert_eq!(effective_limits().await, expected);
}

#[tokio::test]
async fn reload_completes_after_the_client_disconnects() {
    let directory = Directory::new();
    let agent = TestAgent::with_config_dir(&directory).await;
    directory.write("web.json", &service("web", 80));
    let mut connection = Connection::open(agent.http_address()).await;
    let request = "PUT /v1/agent/reload HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n";
    assert!(connection.send(request.as_bytes()).await);
    drop(connection);
    wait_for_answer(&agent, "web.service.consul SRV", " 80 ").await;
    agent.stop().await;
}

#[tokio::test]
async fn concurrent_reloads_are_serialised() {
    let directory = Directory::new();
    let agent = TestAgent::with_config_dir(&directory).await;
    for round in 1..=5 {
        // The round number is also the service's port.
        directory.write("web.json", &service("web", round));
        tokio::join!(reload(&agent), reload(&agent), reload(&agent));
        wait_for_answer(&agent, "web.service.consul SRV", &format!(" {round} ")).await;
    }
    agent.stop().await;
}

#[tokio::test]
async fn script_check_from_a_file_runs_while_one_registered_over_http_is_rejected() {
    let directory = Directory::new();
    let definition =
        r#"{"id": "c", "name": "c", "args": ["/bin/sh", "-c", "echo alive"], "interval": "1s"}"#;
    directory.write(
        "c.json",
        &format!(r#"{{"enable_local_script_checks": true, "check": {definition}}}"#),
    );
    let agent = TestAgent::with_config_dir(&directory).await;
    let passing = CheckResult { status: "passing".into(), output: "alive\n".into() };
    eventually(async || check(&agent, "c").await == passing).await;

    let reply = put(
        agent.http_address(),
        "/v1/agent/check/register",
        r#"{"Name": "d", "Args": ["true"], "Interval": "1s"}"#,
    )
    .await;
    assert_eq!(reply.status, 500, "{}", reply.text());
    agent.stop().await;
}

/// Returns a service file whose HTTP check targets `address`, runs every second and starts as
/// critical.
fn service_file_checking(address: std::net::SocketAddr) -> String {
    TUTORIAL
        .replace("http://127.0.0.1:5050/health", &format!("http://{address}/health"))
        .replace("\"10s\"", "\"1s\"")
        .replace("\"passing\"", "\"critical\"")
}

#[tokio::test]
async fn dns_reflects_the_check_in_a_service_file() {
    let directory = Directory::new();
    let agent = TestAgent::with_config_dir(&directory).await;
    // The agent's own API is the check target: first a path that returns 404, then a valid one.
    let address = agent.http_address();
    directory.write("hello.json", &service_file_checking(address));
    reload(&agent).await;
    eventually(async || check(&agent, "service:hello1").await.output.contains("404")).await;
    wait_for_answer(&agent, "hello.service.consul SRV", "ANSWER: 0").await;

    let text = service_file_checking(address).replace("/health\"", "/v1/status/leader\"");
    directory.write("hello.json", &text);
    reload(&agent).await;
    wait_for_answer(&agent, "hello.service.consul SRV", "5050 7f000001.addr.dc1.consul.").await;
    agent.stop().await;
}
