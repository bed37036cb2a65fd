//! The key/value store: reads, lists, transactions, writes and blocking queries at three servers,
//! and the memory per key at a single server.

mod watchers;

use std::ops::Range;
use std::slice;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use data_encoding::BASE64;
use itertools::Itertools;

use self::watchers::Wakeups;
use super::Cluster;
use crate::agent::{Agent, connect, wait_until_idle};
use crate::bench::{Bench, Program, full_or_smoke};
use crate::http::Connection;
use crate::rounds::interleave;
use crate::stats::Samples;
use crate::table::Table;
use crate::throughput::{Throughput, drive, during};
use crate::time::seconds;

/// The size of the values that are stored before the measurement starts.
const STORED_BYTES: usize = 100;
/// The size of the values that the write load sends.
pub(super) const WRITTEN_BYTES: usize = 200;
/// Number of connections for the loads that read or write single keys.
const CONNECTIONS: usize = 64;
/// Operations per transaction: the most that Consul accepts.
pub(super) const OPERATIONS: usize = 64;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Rounds, each with a new cluster
    #[arg(long, default_value_t = full_or_smoke(5, 1))]
    rounds: usize,
    /// Seconds of each load
    #[arg(long = "seconds", value_parser = seconds, default_value = full_or_smoke("5", "0.1"))]
    time: Duration,
    /// Number of keys in the three-server cluster; the list benchmark reads all of them, and each
    /// has a blocking query
    #[arg(long, default_value_t = full_or_smoke(10_000, 100))]
    keys: usize,
    /// Keys at the single server whose memory is measured
    #[arg(long, default_value_t = full_or_smoke(1_000_000, 2_000))]
    memory_keys: usize,
}

/// The results of one round for one program.
struct Sample {
    leader_reads: Throughput,
    stale_reads: Throughput,
    lists: Throughput,
    transactions: Throughput,
    writes: Throughput,
    wakeups: Wakeups,
}

pub(crate) async fn run(bench: &Bench, options: &Options) -> Result<()> {
    let min_keys = options.keys.min(options.memory_keys);
    ensure!(min_keys >= OPERATIONS, "the keys must fill a transaction of {OPERATIONS}");
    let mut programs = bench.programs()?;
    let measure = async |program: &mut &Program, _| measure(bench, options, program).await;
    let results = interleave(options.rounds, &mut programs, measure).await?;
    let overhead =
        async |program: &mut &Program, _| overhead(bench, program, options.memory_keys).await;
    let overheads = interleave(1, &mut programs, overhead).await?;

    let mut table = Table::new("keys", programs.iter().map(|program| program.name));
    let title = format!("writes/s of {WRITTEN_BYTES} bytes");
    add_load(&mut table, &title, ">= 6 times Consul", &results, |sample| &sample.writes);
    let target = ">= 4 times Consul";
    add_load(&mut table, "reads/s on the leader", target, &results, |sample| &sample.leader_reads);
    let title = "reads/s on a follower, `?stale`";
    add_load(&mut table, title, target, &results, |sample| &sample.stale_reads);

    let keys = options.keys;
    let at_leader = options.keys.min(watchers::MAX_AT_LEADER);
    let title = format!(
        "time from a write to its watchers' responses, with {keys} other blocking queries open \
         ({at_leader} of them on the leader)"
    );
    table.latencies(title, &results, |sample| &sample.wakeups.latencies).target("p99 <= 10 ms");
    let title = "… queries of other keys woken";
    table.sum(title, &results, |sample| sample.wakeups.other_keys).target("0");

    let title = format!(
        "bytes of memory per key beyond its name and value, with {} keys",
        options.memory_keys
    );
    table.median(title, &overheads, |bytes| *bytes).target("<= 300");

    let target = "<= 0.25 times Consul";
    let title = format!("CPU of the leader for a list of {keys} keys, µs");
    table.median(title, &results, |sample| sample.lists.server_micros()).target(target);
    let title = format!("CPU of the leader for a transaction of {OPERATIONS} operations, µs");
    table.median(title, &results, |sample| sample.transactions.server_micros()).target(target);
    table.print();
    Ok(())
}

/// Adds the table rows for one load: its rate, its latency, and the CPU time per request. `load`
/// selects that load's result from a sample.
fn add_load(
    table: &mut Table,
    title: &str,
    target: &'static str,
    results: &[Samples<Sample>],
    load: fn(&Sample) -> &Throughput,
) {
    table.median(title, results, |sample| load(sample).rate()).target(target);
    table.latencies("… latency", results, |sample| &load(sample).latencies);
    table.median("… server CPU per request, µs", results, |sample| load(sample).server_micros());
    table.median("… load generator CPU per request, µs", results, |sample| {
        load(sample).load_micros()
    });
}

async fn measure(bench: &Bench, options: &Options, program: &Program) -> Result<Sample> {
    let keys = options.keys;
    let time = options.time;
    let cluster = Cluster::start(bench, program, 3).await?;
    let leader_index = cluster.leader_index().await?;
    let leader = &cluster.servers[leader_index];
    let follower = &cluster.servers[(leader_index + 1) % 3];
    // `run_load` takes a slice of servers.
    let at_leader = slice::from_ref(leader);
    let at_follower = slice::from_ref(follower);

    fill(leader, keys).await?;
    // Wait for the last key, because a stale read of a key that has not reached the follower yet
    // would fail.
    follower.daemon.wait_until(async || expect_key(follower, keys - 1).await).await?;
    wait_until_idle(&cluster.servers).await?;

    let read = async |servers, query: &str| {
        let request = async |connection: &mut Connection, number| {
            connection.get(&format!("/v1/kv/{}{query}", key(number % keys))).await.map(drop)
        };
        run_load(servers, CONNECTIONS, time, request).await
    };
    let list = async |connection: &mut Connection, _| {
        let bytes = connection.get("/v1/kv/stored/?recurse").await?.body().len();
        ensure!(bytes > keys * STORED_BYTES, "a list of only {bytes} bytes");
        Ok(())
    };
    let transact = async |connection: &mut Connection, number: usize| {
        // Rewrite the stored keys one block at a time, and start over after the last full block.
        let first = number % (keys / OPERATIONS) * OPERATIONS;
        set_all(connection, first..first + OPERATIONS).await
    };
    let write = async |connection: &mut Connection, number| {
        let path = format!("/v1/kv/written/{}", number % keys);
        connection.put(&path, new_value(WRITTEN_BYTES)).await
    };

    // Run the reads first, because they leave no deferred work that would distort the next load.
    let leader_reads = read(at_leader, "").await?;
    let stale_reads = read(at_follower, "?stale").await?;
    let one_connection = 1;
    let lists = run_load(at_leader, one_connection, time, list).await?;
    let transactions = run_load(at_leader, one_connection, time, transact).await?;
    wait_until_idle(&cluster.servers).await?;
    Ok(Sample {
        leader_reads,
        stale_reads,
        lists,
        transactions,
        writes: run_load(&cluster.servers, CONNECTIONS, time, write).await?,
        wakeups: watchers::measure(&cluster, keys).await?,
    })
}

/// Sends `request` repeatedly for `time`, over `connections` connections spread across `servers`.
async fn run_load(
    servers: &[Agent],
    connections: usize,
    time: Duration,
    request: impl AsyncFn(&mut Connection, usize) -> Result<()>,
) -> Result<Throughput> {
    let connections = connect(servers, connections).await?;
    Throughput::measure(servers, drive(connections, during(time), request)).await
}

/// Writes `keys` keys to a new server. Returns the growth of its resident memory per key, in bytes,
/// excluding the key's name and value.
async fn overhead(bench: &Bench, program: &Program, keys: usize) -> Result<f64> {
    let cluster = Cluster::start(bench, program, 1).await?;
    let server = &cluster.servers[0];
    wait_until_idle(&cluster.servers).await?;
    let empty_bytes = server.daemon.resident_bytes()?;
    fill(server, keys).await?;
    wait_until_idle(&cluster.servers).await?;
    let growth = server.daemon.resident_bytes()?.saturating_sub(empty_bytes);
    expect_key(server, 0).await?;
    expect_key(server, keys - 1).await?;

    let payload_bytes = key(0).len() + STORED_BYTES;
    Ok(growth as f64 / keys as f64 - payload_bytes as f64)
}

/// Writes the keys with the numbers `0..keys`, in transactions.
pub(super) async fn fill(leader: &Agent, keys: usize) -> Result<()> {
    let transact = async |connection: &mut Connection, number: usize| {
        let first = number * OPERATIONS;
        set_all(connection, first..keys.min(first + OPERATIONS)).await
    };
    let connections = connect(slice::from_ref(leader), 8).await?;
    drive(connections, |number| number * OPERATIONS < keys, transact).await.map(drop)
}

/// Writes new values to the keys with these `numbers`, in one transaction.
pub(super) async fn set_all(connection: &mut Connection, numbers: Range<usize>) -> Result<()> {
    let mut operations = numbers.map(|number| {
        let key = key(number);
        let value = BASE64.encode(new_value(STORED_BYTES).as_bytes());
        format!(r#"{{"KV":{{"Verb":"set","Key":"{key}","Value":"{value}"}}}}"#)
    });
    connection.put("/v1/txn", format!("[{}]", operations.join(","))).await
}

/// Succeeds if `server` has the key with this `number` in its own copy of the store.
async fn expect_key(server: &Agent, number: usize) -> Result<()> {
    let key = key(number);
    let stored = server.get(&format!("/v1/kv/{key}?stale")).await?;
    ensure!(stored[0]["Key"] == key, "{key} is {stored}");
    Ok(())
}

/// Returns the name of stored key `number`, which is 40 bytes long.
fn key(number: usize) -> String {
    format!("stored/app-{:04}/setting-{number:016}", number / 1_000)
}

/// Returns a unique value of `bytes` bytes. Rewriting an unchanged value would be cheaper for the
/// server than a real write.
pub(super) fn new_value(bytes: usize) -> String {
    static COUNT: AtomicUsize = AtomicUsize::new(0);
    // The value is a counter, padded with `v` to the requested length.
    format!("{:v>bytes$}", COUNT.fetch_add(1, Ordering::Relaxed))
}
