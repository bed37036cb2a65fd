//! The part of `speed` that measures writes. All writes go to the leader.
//!
//! The number in a target is the highest acceptable ratio of herald's CPU time to Consul's.

use anyhow::Result;

use super::CONNECTIONS;
use super::etcd::Etcd;
use crate::agent::{CATALOG_REGISTER, registration, wait_until_idle};
use crate::bench::{Bench, Program};
use crate::cluster::keys::{OPERATIONS, WRITTEN_BYTES, new_value, set_all};
use crate::cluster::{Cluster, node_count};
use crate::http::Connection;
use crate::rounds::{Rounds, interleave};
use crate::table::Table;

/// The number of keys that are overwritten in turn.
const KEYS: usize = 10_000;

/// A column in the comparison of key writes.
enum Subject<'a> {
    Cluster(&'a Cluster),
    Etcd(&'a Etcd),
}

pub(super) async fn run(bench: &Bench, programs: &[&Program], rounds: Rounds) -> Result<()> {
    let (mut clusters, etcd) =
        tokio::try_join!(Cluster::start_each(bench, programs), Etcd::start(bench))?;
    let columns = clusters.iter().map(|cluster| cluster.name).chain(["etcd"]);
    let mut table = Table::new("writes: CPU, µs", columns);

    add_keys(&mut table, &clusters, &etcd, rounds).await?;
    // Only the writes of single keys are compared with etcd, so stop its servers.
    drop(etcd);
    add_transactions(&mut table, &mut clusters, rounds).await?;
    add_registrations(&mut table, &mut clusters, rounds).await?;
    table.print();
    Ok(())
}

async fn add_keys(
    table: &mut Table,
    clusters: &[Cluster],
    etcd: &Etcd,
    rounds: Rounds,
) -> Result<()> {
    let path = |number: usize| format!("/v1/kv/written/{}", number % KEYS);
    let put = async |connection: &mut Connection, number| {
        connection.put(&path(number), new_value(WRITTEN_BYTES)).await
    };
    let mut subjects: Vec<_> = clusters.iter().map(Subject::Cluster).collect();
    subjects.push(Subject::Etcd(etcd));

    for (title, connections, target) in [
        ("key, 1 connection", 1, "0.6, and below etcd"),
        ("key", CONNECTIONS, "0.25, and below etcd"),
    ] {
        let measure = async |subject: &mut Subject<'_>, _| match subject {
            Subject::Cluster(cluster) => cpu_per_write(cluster, connections, rounds, put).await,
            Subject::Etcd(etcd) => {
                let entry = |number| (path(number), new_value(WRITTEN_BYTES));
                etcd.cpu_per_put(connections, rounds.time, entry).await
            }
        };
        let results = interleave(rounds.count, &mut subjects, measure).await?;
        table.median(title, &results, |micros| *micros).target(target);
    }
    Ok(())
}

async fn add_transactions(
    table: &mut Table,
    clusters: &mut [Cluster],
    rounds: Rounds,
) -> Result<()> {
    let transact = async |connection: &mut Connection, number: usize| {
        let first = number * OPERATIONS % KEYS;
        set_all(connection, first..first + OPERATIONS).await
    };
    let measure =
        async |cluster: &mut Cluster, _| cpu_per_write(cluster, 1, rounds, transact).await;
    let results = interleave(rounds.count, clusters, measure).await?;
    table.median("transaction of 64 keys, 1 connection", &results, |micros| *micros).target("0.3");
    Ok(())
}

async fn add_registrations(
    table: &mut Table,
    clusters: &mut [Cluster],
    rounds: Rounds,
) -> Result<()> {
    let nodes = node_count();
    let register = async |connection: &mut Connection, number: usize| {
        let body = registration(&format!("web-{number}"), number % nodes);
        connection.put(CATALOG_REGISTER, body).await
    };
    for (title, connections, target) in
        [("registration, 1 connection", 1, "0.4"), ("registration", CONNECTIONS, "0.09")]
    {
        let measure = async |cluster: &mut Cluster, _| {
            let micros = cpu_per_write(cluster, connections, rounds, register).await?;
            // Every round uses the same names. Remove them, so that they are new in the next round.
            cluster.clear("web-").await?;
            wait_until_idle(&cluster.servers).await?;
            Ok(micros)
        };
        let results = interleave(rounds.count, clusters, measure).await?;
        table.median(title, &results, |micros| *micros).target(target);
    }
    Ok(())
}

/// Repeats `write` at the leader for one round. Returns the CPU time of all servers per write, in
/// microseconds.
async fn cpu_per_write(
    cluster: &Cluster,
    connections: usize,
    rounds: Rounds,
    write: impl AsyncFn(&mut Connection, usize) -> Result<()>,
) -> Result<f64> {
    let connections = cluster.connect_to_leader(connections, &[]).await?;
    cluster.cpu_per_request(connections, rounds.time, write).await
}
