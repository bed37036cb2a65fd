//! What operators do to a running cluster, through the commands that they use for it.
//! `tests/e2e/test_operator.py` has the comparisons with Consul, and upgrades from another release.

mod autopilot;
mod doctor;
mod faults;
mod ghosts;
mod no_gossip;
mod problems;
mod snapshots;
mod storage;

use std::net::{Ipv4Addr, SocketAddr};

use serde_json::Value;

use crate::cli::{Finished, herald_with};
use crate::support::cluster::{Server, wait_until};
use crate::support::http::{Reply, request};

/// The address that tests give to the instances that they register in the catalog.
const WEB: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);

/// Runs a command against `agent`. `line` is split at whitespace.
async fn cli(agent: &Server, line: &str) -> Finished {
    let address = format!("{}:8500", agent.client);
    let arguments: Vec<_> = line.split_whitespace().collect();
    herald_with(&[("CONSUL_HTTP_ADDR", &address)], &arguments).await
}

/// Runs a command that must succeed, and returns its output.
async fn succeeds(agent: &Server, line: &str) -> String {
    let finished = cli(agent, line).await;
    assert_eq!(finished.code, 0, "{line}: {finished:?}");
    finished.out
}

/// Runs a command that must fail with an error that contains `reason`.
async fn fails(agent: &Server, line: &str, reason: &str) {
    let finished = cli(agent, line).await;
    assert!(finished.code == 1 && finished.err.contains(reason), "{line}: {finished:?}");
}

/// Repeats a command until its output contains `text`, and returns that run.
async fn wait_for_output(agent: &Server, line: &str, text: &str) -> Finished {
    let mut last = None;
    wait_until(async || {
        let finished = cli(agent, line).await;
        let has_text = finished.out.contains(text);
        last = Some(finished);
        has_text
    })
    .await;
    last.unwrap()
}

/// Sends a request such as `GET /v1/kv/a`.
async fn call(agent: &Server, line: &str, body: &str) -> Reply {
    let (method, path) = line.split_once(' ').unwrap();
    request(SocketAddr::from((agent.client, 8500)), method, path, &[], body).await
}

/// Returns the path of a file in the agent's directory.
fn file(agent: &Server, name: &str) -> String {
    agent.directory.0.join(name).display().to_string()
}

fn node_id(agent: &Server) -> String {
    std::fs::read_to_string(file(agent, "data/node-id")).unwrap().trim().to_owned()
}

/// Registers a service at an agent, and waits until the agent resolves it.
async fn register_at(agent: &Server, service: &Value) {
    wait_until(async || agent.put("/v1/agent/service/register", service).await.is_ok()).await;

    let name = service["Name"].as_str().unwrap();
    let ip = agent.ip.to_string();
    wait_until(async || {
        agent.try_addresses(name).await.is_some_and(|addresses| addresses.contains(&ip))
    })
    .await;
}
