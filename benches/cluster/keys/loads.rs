//! Loads on the key/value store. Each connection sends its next request when it has an answer.

use std::cell::Cell;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use data_encoding::BASE64;
use futures_util::future::try_join_all;
use herald::clock::monotonic;

use crate::connection::Connection;
use crate::servers::{Cluster, Server, cpu};

/// Length of the values that transactions write.
pub(super) const STORED_OCTETS: usize = 100;
/// Length of the values that single requests write.
const WRITTEN_OCTETS: usize = 200;
/// Connections that write or read single keys.
const CONNECTIONS: usize = 64;
/// Connections that fill a store.
const FILLERS: usize = 8;
/// Operations of a transaction: the most that the reference takes.
const OPERATIONS: usize = 64;

/// The figures of one load.
pub(super) struct Round {
    /// Requests a second.
    pub(super) rate: f64,
    pub(super) latencies: Vec<Duration>,
    /// CPU for each request, of the servers that were asked and of this program.
    pub(super) server_micros: f64,
    pub(super) load_micros: f64,
}

/// Names a key of 40 octets.
pub(super) fn key(number: usize) -> String {
    format!("stored/app-{:04}/setting-{number:016}", number / 1_000)
}

/// Makes a value that no key has had: a write that changes nothing costs less.
pub(super) fn new_value(octets: usize) -> String {
    static MADE: AtomicUsize = AtomicUsize::new(0);
    format!("{:v>octets$}", MADE.fetch_add(1, Ordering::Relaxed))
}

async fn set_all(connection: &mut Connection, numbers: Range<usize>) -> Result<()> {
    let set = |number| {
        let value = BASE64.encode(new_value(STORED_OCTETS).as_bytes());
        let key = key(number);
        format!(r#"{{"KV":{{"Verb":"set","Key":"{key}","Value":"{value}"}}}}"#)
    };
    let operations = numbers.map(set).collect::<Vec<_>>().join(",");
    connection.put("/v1/txn", format!("[{operations}]")).await
}

/// Writes the first `keys` keys by transactions.
pub(super) async fn fill(cluster: &Cluster, keys: usize) -> Result<()> {
    let leader = &cluster.servers[cluster.leader().await?];
    let filler = async |filler: usize| {
        let mut connection = leader.connect().await?;
        for first in (filler * OPERATIONS..keys).step_by(FILLERS * OPERATIONS) {
            set_all(&mut connection, first..keys.min(first + OPERATIONS)).await?;
        }
        Ok(())
    };
    try_join_all((0..FILLERS).map(filler)).await.map(drop)
}

/// Writes single keys at all servers, apart from those that are read and listed.
pub(super) async fn write(cluster: &Cluster, keys: usize, time: Duration) -> Result<Round> {
    let servers: Vec<_> = cluster.running().collect();
    let request = async |connection: &mut Connection, number: usize| {
        let path = format!("/v1/kv/written/{}", number % keys);
        connection.put(&path, new_value(WRITTEN_OCTETS)).await
    };
    drive(&servers, CONNECTIONS, time, request).await
}

/// Reads single keys.
pub(super) async fn read(
    server: &Server,
    query: &str,
    keys: usize,
    time: Duration,
) -> Result<Round> {
    let request = async |connection: &mut Connection, number: usize| {
        let path = format!("/v1/kv/{}{query}", key(number % keys));
        connection.get(&path).await.map(drop)
    };
    drive(&[server], CONNECTIONS, time, request).await
}

/// Lists all keys with their values.
pub(super) async fn list(server: &Server, keys: usize, time: Duration) -> Result<Round> {
    let request = async |connection: &mut Connection, _| {
        let answer = connection.get("/v1/kv/stored/?recurse").await?;
        let octets = answer.body().len();
        ensure!(octets > keys * STORED_OCTETS, "a list of {octets} octets");
        Ok(())
    };
    drive(&[server], 1, time, request).await
}

/// Changes keys by transactions, one at a time.
pub(super) async fn transact(server: &Server, keys: usize, time: Duration) -> Result<Round> {
    let request = async |connection: &mut Connection, number: usize| {
        let first = number % (keys / OPERATIONS) * OPERATIONS;
        set_all(connection, first..first + OPERATIONS).await
    };
    drive(&[server], 1, time, request).await
}

/// Sends numbered requests for `time`, over connections that are spread over the servers.
async fn drive(
    servers: &[&Server],
    connections: usize,
    time: Duration,
    request: impl AsyncFn(&mut Connection, usize) -> Result<()>,
) -> Result<Round> {
    let spread = servers.iter().cycle().take(connections);
    let connections = try_join_all(spread.map(|server| server.connect())).await?;
    let used = || -> Result<_> {
        let servers = servers.iter().map(|server| server.cpu());
        Ok((servers.sum::<Result<Duration>>()?, cpu("self")?))
    };
    let (before, begin, next) = (used()?, monotonic(), Cell::new(0));
    let repeat = async |mut connection: Connection| {
        let mut latencies = Vec::new();
        while begin.elapsed() < time {
            let sent = monotonic();
            request(&mut connection, next.replace(next.get() + 1)).await?;
            latencies.push(sent.elapsed());
        }
        anyhow::Ok(latencies)
    };
    let latencies = try_join_all(connections.into_iter().map(repeat)).await?;
    let (after, requests) = (used()?, next.get() as f64);
    let each = |cpu: Duration| cpu.as_secs_f64() * 1e6 / requests;
    Ok(Round {
        rate: requests / begin.elapsed().as_secs_f64(),
        latencies: latencies.concat(),
        server_micros: each(after.0.saturating_sub(before.0)),
        load_micros: each(after.1.saturating_sub(before.1)),
    })
}
