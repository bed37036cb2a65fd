//! Keys, sessions and transactions over HTTP, on a single agent. The cluster tests cover several
//! agents.

mod sessions;
mod transactions;
mod values;

use std::net::SocketAddr;

use serde_json::{Value, json};

use crate::support::http::{Reply, put, request};

/// Sends a request. `line` is the method and a path relative to `/v1/`, such as `GET kv/a`.
pub(crate) async fn send(address: SocketAddr, line: &str, body: &str) -> Reply {
    let (method, path) = line.split_once(' ').unwrap();
    request(address, method, &format!("/v1/{path}"), &[], body).await
}

/// Sends a request, and returns the response as `STATUS BODY`.
pub(crate) async fn status_and_text(address: SocketAddr, line: &str, body: &str) -> String {
    let reply = send(address, line, body).await;
    format!("{} {}", reply.status, reply.text().trim_end())
}

/// Creates a session and returns its ID.
pub(crate) async fn create_session(address: SocketAddr, body: Value) -> String {
    let reply = put(address, "/v1/session/create", &body.to_string()).await;
    reply.json()["ID"].as_str().unwrap().to_owned()
}

/// Tries to acquire the lock on `key`, and returns whether the session got it.
pub(crate) async fn try_acquire(address: SocketAddr, key: &str, session: &str) -> bool {
    let reply = send(address, &format!("PUT kv/{key}?acquire={session}"), "").await;
    reply.json() == true
}

/// Builds a KV operation for a transaction. Its value is "v" ("dg==" in base64).
pub(crate) fn kv_op(verb: &str, key: &str) -> Value {
    json!({"KV": {"Verb": verb, "Key": key, "Value": "dg=="}})
}

/// Executes a transaction.
pub(crate) async fn transact(address: SocketAddr, operations: &[Value]) -> Reply {
    put(address, "/v1/txn", &json!(operations).to_string()).await
}
