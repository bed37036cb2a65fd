//! Keys, sessions and transactions over HTTP, on one agent. `cluster::keys` has those of several.

mod sessions;
mod transactions;
mod values;

use std::net::SocketAddr;

use serde_json::{Value, json};

use crate::support::http::{Reply, put, request};

/// Sends `METHOD /path` below `/v1`.
pub(crate) async fn send(address: SocketAddr, line: &str, body: &str) -> Reply {
    let (method, path) = line.split_once(' ').unwrap();
    request(address, method, &format!("/v1/{path}"), &[], body).await
}

/// Gives the status and the text of the answer to `line`.
pub(crate) async fn said(address: SocketAddr, line: &str, body: &str) -> String {
    let reply = send(address, line, body).await;
    format!("{} {}", reply.status, reply.text().trim_end())
}

/// Creates a session, and gives its id.
pub(crate) async fn session(address: SocketAddr, body: Value) -> String {
    let reply = put(address, "/v1/session/create", &body.to_string()).await;
    reply.json()["ID"].as_str().unwrap().to_owned()
}

/// Whether the session gets the lock.
pub(crate) async fn acquires(address: SocketAddr, key: &str, session: &str) -> bool {
    let reply = send(address, &format!("PUT kv/{key}?acquire={session}"), "").await;
    reply.json() == true
}

/// Makes an operation of a transaction on a key.
pub(crate) fn on_key(verb: &str, key: &str) -> Value {
    json!({"KV": {"Verb": verb, "Key": key, "Value": "dg=="}})
}

/// Carries out a transaction.
pub(crate) async fn transact(address: SocketAddr, operations: &[Value]) -> Reply {
    put(address, "/v1/txn", &json!(operations).to_string()).await
}
