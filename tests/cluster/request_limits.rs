//! `limits.request_limits` on the HTTP port and on the server port.
//!
//! The tests use a rate of one request per second, which allows a burst of ten.

use std::net::{IpAddr, SocketAddr};

use serde_json::{Value, json};

use herald_testkit::Directory;

use crate::support::agent::TestAgent;
use crate::support::cluster::{Server, TestCluster, wait_until};
use crate::support::http::{Connection, Reply, get, put};

/// More requests than a limited client can send in the time that a test takes.
const FLOOD: usize = 100;
/// The number of requests that may be sent at once.
const BURST: usize = 10;
/// A source address whose rates the floods do not use up.
const OPERATOR_IP: [u8; 4] = [127, 0, 0, 9];
/// A path for requests that count as reads.
const READ: &str = "/v1/catalog/nodes";
/// A path for requests that count as writes.
const WRITE: &str = "/v1/kv/key";
/// A flag that enforces the lowest rates.
const ENFORCING: &str =
    r#"-hcl=limits { request_limits { mode = "enforcing", read_rate = 1, write_rate = 1 } }"#;

/// The first response with status 429 in a flood of requests.
struct Rejection {
    /// The number of requests that succeeded before it.
    served: usize,
    reply: Reply,
}

/// Sends up to [`FLOOD`] requests, and stops at the first one that is rate limited. Returns `None`
/// if all of them succeed.
async fn flood(send: impl AsyncFn() -> Reply) -> Option<Rejection> {
    for served in 0..FLOOD {
        let reply = send().await;
        if reply.status == 429 {
            return Some(Rejection { served, reply });
        }
        assert_eq!(reply.status, 200, "{}", reply.text());
    }
    None
}

/// Sends a request without a body from the address `source`.
async fn send_from(source: impl Into<IpAddr>, to: SocketAddr, method: &str, path: &str) -> Reply {
    let mut connection = Connection::open_from(source.into(), to).await;
    let request = format!("{method} {path} HTTP/1.1\r\nHost: localhost\r\n\r\n");
    connection.send(request.as_bytes()).await;
    connection.reply().await.unwrap()
}

fn http(agent: &Server) -> SocketAddr {
    (agent.ip, 8500).into()
}

/// Configures `limits` for an agent that was started from `directory`.
async fn reload(agent: &TestAgent, directory: &Directory, limits: Value) -> Reply {
    let config = json!({"limits": {"request_limits": limits}});
    directory.write("limits.json", &config.to_string());
    // A reload is a write, and 127.0.0.1 may have used up its writes.
    send_from(OPERATOR_IP, agent.http_address(), "PUT", "/v1/agent/reload").await
}

/// Returns the number of HTTP requests of this kind that exceeded the limit in this mode, or `None`
/// if the agent exports no such metric.
async fn exceeded(agent: &TestAgent, kind: &str, mode: &str) -> Option<usize> {
    let path = "/v1/agent/metrics?format=prometheus";
    let text = send_from(OPERATOR_IP, agent.http_address(), "GET", path).await.text();
    let labels = format!(r#"{{port="http",kind="{kind}",mode="{mode}"}} "#);
    let name = format!("herald_requests_rate_limited_total{labels}");
    text.lines().find_map(|line| line.strip_prefix(&name)?.parse().ok())
}

#[tokio::test]
async fn each_address_has_its_own_rates_for_reads_and_writes() {
    let directory = Directory::new();
    let agent = TestAgent::with_config_dir(&directory).await;
    let address = agent.http_address();
    let limits = json!({"mode": "enforcing", "read_rate": 1, "write_rate": 1.0});
    assert_eq!(reload(&agent, &directory, limits).await.status, 200);

    let Rejection { served, reply } = flood(async || get(address, READ).await).await.unwrap();
    assert!(served >= BURST, "{served}");
    assert_eq!(reply.header("Retry-After"), Some("1"));
    let text = "rate limit exceeded: 127.0.0.1 may send 1 reads per second \
                (limits.request_limits.read_rate)";
    assert_eq!(reply.text(), text);
    // A rejected read reports the `X-Consul-Index` 1, because clients treat 0 as no index.
    assert_eq!(reply.index(), 1);
    assert_eq!(exceeded(&agent, "read", "enforcing").await, Some(1));

    // The same address may still write, and a rejected write changes nothing.
    let next_key = std::cell::Cell::new(0);
    let write = async || {
        let path = format!("{WRITE}{}", next_key.get());
        next_key.set(next_key.get() + 1);
        put(address, &path, "").await
    };
    let Rejection { served, reply } = flood(write).await.unwrap();
    assert!(served >= BURST && reply.text().contains("write_rate"), "{served}");
    // Read from another address, because 127.0.0.1 has used up its reads.
    let keys = send_from([127, 0, 0, 2], address, "GET", "/v1/kv/?keys").await;
    assert_eq!(keys.json().as_array().unwrap().len(), served);

    // The limit is a rate, not a ban.
    wait_until(async || get(address, READ).await.status == 200).await;
    agent.stop().await;
}

#[tokio::test]
async fn reload_switches_between_the_modes() {
    let directory = Directory::new();
    let agent = TestAgent::with_config_dir(&directory).await;
    let is_rejected =
        async || flood(async || get(agent.http_address(), READ).await).await.is_some();
    let configure = async |mode: &str, rate: i32| {
        reload(&agent, &directory, json!({"mode": mode, "read_rate": rate})).await
    };

    configure("disabled", 1).await;
    assert!(!is_rejected().await);

    configure("permissive", 1).await;
    assert!(!is_rejected().await);
    assert!(exceeded(&agent, "read", "permissive").await > Some(0));

    configure("enforcing", 1).await;
    assert!(is_rejected().await);

    // An invalid setting is named, and leaves the limits as they are.
    for (mode, rate, problem) in [
        ("off", 1, "mode: \"off\" is not disabled, permissive or enforcing"),
        ("disabled", -2, "read_rate: rate of -2, it must be a whole number from -1 to 1000000"),
    ] {
        let error = configure(mode, rate).await.text();
        assert!(error.contains(problem), "{error}");
        assert!(is_rejected().await);
    }

    // A rate of -1 means no limit.
    configure("enforcing", -1).await;
    assert!(!is_rejected().await);
    agent.stop().await;
}

#[tokio::test]
async fn client_agent_over_the_servers_limit_responds_with_429_and_hinders_no_other() {
    let mut cluster = TestCluster::empty();
    cluster.add(1, &["-bootstrap", ENFORCING]);
    // The second argument is the last byte of the agent's IP address.
    let busy = cluster.client("c1", 11);
    let quiet = cluster.client("c2", 12);
    for client in [&busy, &quiet] {
        wait_until(async || !client.leader().await.is_empty()).await;
    }

    for (method, path, setting) in [("GET", READ, "read_rate"), ("PUT", WRITE, "write_rate")] {
        let send = async |agent| send_from([127, 0, 0, 1], http(agent), method, path).await;
        let Rejection { reply, .. } = flood(async || send(&busy).await).await.unwrap();
        assert_eq!(reply.header("Retry-After"), Some("1"));
        let start = format!("rpc error making call: RPC rate limit exceeded: {} may ", busy.ip);
        let text = reply.text();
        assert!(text.starts_with(&start) && text.contains(setting), "{text}");
        assert_eq!(send(&quiet).await.status, 200);
    }
    // The calls with which an agent monitors its servers have no limit.
    assert!(flood(async || get(http(&busy), "/v1/status/leader").await).await.is_none());

    // Many rejections make one line in the log.
    let message = format!("rate limit exceeded: {} may send", busy.ip);
    wait_until(async || cluster.servers[0].log().contains(&message)).await;
    let log = cluster.servers[0].log();
    let lines: Vec<_> = log.lines().filter(|line| line.contains(&message)).collect();
    assert!(matches!(lines[..], [only] if only.contains("limits.request_limits.")), "{log}");
}

#[tokio::test]
async fn calls_that_servers_forward_have_no_limit() {
    // Only the leader has limits, so that the floods below pass the other servers' HTTP ports.
    let mut cluster = TestCluster::empty();
    cluster.add(1, &["-bootstrap", ENFORCING]);
    let wan_join = format!("-retry-join-wan={}", cluster.servers[0].ip);
    let follower = cluster.add(2, &[]);
    let mut dc2 = TestCluster::empty();
    let remote = dc2.add(21, &["-bootstrap", "-datacenter=dc2", &wan_join]);
    wait_until(async || follower.get(READ).await.is_ok()).await;
    wait_until(async || remote.get(&format!("{READ}?dc=dc1")).await.is_ok()).await;

    wait_until(async || follower.put("/v1/session/create", &json!({})).await.is_ok()).await;
    let sessions = follower.get("/v1/session/list").await.unwrap();
    // A write travels over Raft's connection, and the renewal of a session is an RPC to the leader.
    let renew = format!("/v1/session/renew/{}", sessions[0]["ID"].as_str().unwrap());

    for server in [follower, remote] {
        for (method, path) in [("GET", READ), ("PUT", WRITE), ("PUT", &renew)] {
            let path = format!("{path}?dc=dc1");
            let send = async || send_from([127, 0, 0, 1], http(server), method, &path).await;
            assert!(flood(send).await.is_none(), "{path} at {}", server.name);
        }
    }
}
