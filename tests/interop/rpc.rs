//! The RPC protocol between agents and servers: a Consul 1.8.7 client agent works with a herald
//! server as it does with a Consul server.
//!
//! In this module and its submodules, "the agent" is the Consul client agent. Each test starts the
//! agent and a server, makes the agent join the server, and queries either one.
//!
//! The tests expect the results that the agent gives with a Consul server. To verify those
//! expectations, set `HERALD_INTEROP_CONTROL=1`, which replaces the herald server with a Consul
//! server. Every test except `unsupported_methods_fail_immediately` must then still pass.

mod blocking;
mod clean_log;
mod errors;
mod events;
mod keys;
mod lifecycle;
mod limits;
mod queries;
mod reads;
mod registration;
mod tls;

use std::net::Ipv4Addr;
use std::time::Duration;

use serde_json::{Value, json};

use super::agents::{HttpAgent, Role, wait_for_status, without_later_fields};
use crate::support::http::Reply;
use crate::support::loopback;

/// A server `h` (normally herald), and a Consul client agent `c` that has joined it.
struct Pair {
    server: HttpAgent,
    agent: HttpAgent,
}

/// Returns whether this is a control run, in which a Consul server replaces the herald server.
fn is_control() -> bool {
    std::env::var_os("HERALD_INTEROP_CONTROL").is_some()
}

/// Starts a server and a client agent with the default settings.
async fn pair() -> Pair {
    pair_with(json!({}), json!({})).await
}

/// Like `pair`, with extra configuration for the server and for the agent.
async fn pair_with(server: Value, agent: Value) -> Pair {
    let pair = joined_pair(server, agent).await;
    // Wait for the agent's first full sync. Only that sync brings the node metadata `rack: r1`,
    // which `joined_pair` sets, into the catalog.
    wait_within(30, "the agent is in the catalog", async || {
        let node = pair.server.get("/v1/catalog/node/c").await.json();
        node["Node"]["Meta"]["rack"] == "r1"
    })
    .await;
    pair
}

/// Like `pair_with`, but returns as soon as both are in one pool, without waiting for a sync.
async fn joined_pair(server: Value, mut agent: Value) -> Pair {
    agent["node_meta"] = json!({"rack": "r1"});
    let agent = HttpAgent::consul("c", loopback(2), Role::Client, agent).await;
    let server = start_server(loopback(1), server).await;
    join(&agent, server.address).await;
    wait_for_status(&server, "c", "alive").await;
    wait_for_status(&agent, "h", "alive").await;
    Pair { server, agent }
}

/// Starts the server `h`, which is herald, or Consul in a control run.
async fn start_server(address: Ipv4Addr, extra: Value) -> HttpAgent {
    if !is_control() {
        return HttpAgent::herald("h", address, Role::Server, extra).await;
    }
    let server = HttpAgent::consul("h", address, Role::Server, extra).await;
    server.wait_for_leader().await;
    server
}

async fn join(agent: &HttpAgent, address: Ipv4Addr) {
    let joined = agent.join(address).await;
    assert_eq!(joined.code, 0, "{}", joined.err);
}

/// Polls `condition` until it returns true, for at most `seconds`.
async fn wait_within(seconds: u64, description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let poll = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let waited = tokio::time::timeout(Duration::from_secs(seconds), poll).await;
    assert!(waited.is_ok(), "not within {seconds} s: {description}");
}

impl Pair {
    /// Registers a service through the Consul agent's `/v1/agent` API.
    async fn register(&self, service: Value) {
        let reply = self.agent.put("/v1/agent/service/register", &service).await;
        assert_eq!(reply.status, 200, "{service}: {}", reply.text());
    }

    /// Sends a PUT without a body to the agent's API, and asserts that it succeeds.
    async fn put_ok(&self, path: &str) {
        let reply = self.agent.put(path, &Value::Null).await;
        assert_eq!(reply.status, 200, "{path}: {}", reply.text());
    }

    /// Waits until the server lists `count` instances of `service`. `query` is the URL query
    /// string.
    async fn wait_for_count(&self, service: &str, query: &str, count: usize) {
        let path = format!("/v1/health/service/{service}?{query}");
        wait_within(15, &format!("{path} has {count}"), async || {
            let rows = self.server.get(&path).await.json();
            rows.as_array().unwrap().len() == count
        })
        .await;
    }

    /// Waits until the server's DNS returns exactly these records, in any order. An empty list
    /// means NXDOMAIN.
    async fn wait_for_records(&self, question: &str, expected: &[&str]) {
        wait_for_records(&self.server, question, expected).await;
    }

    /// Waits until the server's DNS returns no records because the service has instances, but none
    /// is healthy. Consul responds with NXDOMAIN, herald with NODATA.
    async fn wait_for_no_eligible_instances(&self, question: &str) {
        let code = if is_control() { "NXDomain" } else { "NoError" };
        wait_for_answer(&self.server, question, code, &[]).await;
    }

    /// Waits until the server and the agent return the same status, body and `X-Consul-Index` for a
    /// GET of `path`. Returns the agent's reply.
    async fn wait_for_same_response(&self, path: &str) -> Reply {
        let deadline = herald_runtime::clock::now() + Duration::from_secs(10);
        loop {
            let direct = self.server.get(path).await;
            let forwarded = self.agent.get(path).await;
            let is_match = comparable(&forwarded) == comparable(&direct);
            if is_match || herald_runtime::clock::now() > deadline {
                assert_eq!(comparable(&forwarded), comparable(&direct), "{path}");
                return forwarded;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

/// The parts of a response that must match.
#[derive(Debug, PartialEq)]
struct ComparableReply<'a> {
    status: u16,
    index: Option<&'a str>,
    body: Value,
}

fn comparable(reply: &Reply) -> ComparableReply<'_> {
    // A body that is not JSON, such as an error, is compared as text.
    let body = serde_json::from_slice(&reply.body).unwrap_or_else(|_| json!(reply.text()));
    ComparableReply {
        status: reply.status,
        index: reply.header("X-Consul-Index"),
        body: without_later_fields(body),
    }
}

/// Waits until `agent` returns exactly these records, in any order. An empty list means NXDOMAIN.
async fn wait_for_records(agent: &HttpAgent, question: &str, expected: &[&str]) {
    let code = if expected.is_empty() { "NXDomain" } else { "NoError" };
    wait_for_answer(agent, question, code, expected).await;
}

/// Waits until `agent` responds with this RCODE and these records.
async fn wait_for_answer(agent: &HttpAgent, question: &str, code: &str, expected: &[&str]) {
    let deadline = herald_runtime::clock::now() + Duration::from_secs(15);
    loop {
        let answer = agent.query(question).await;
        let actual_code = format!("{:?}", answer.code());
        let records = answer.data();
        let is_match = actual_code == code && records == expected;
        if is_match || herald_runtime::clock::now() > deadline {
            assert_eq!(actual_code, code, "{question}: {records:?}");
            assert_eq!(records, expected, "{question}");
            return;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
