//! The writes of `speed`. All go to the leader.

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

pub(super) async fn run(bench: &Bench, programs: &[&Program], rounds: Rounds) -> Result<()> {
    let (mut clusters, etcd) =
        tokio::try_join!(Cluster::start_each(bench, programs), Etcd::start(bench))?;
    let mut table =
        Table::new("writes: CPU, µs", clusters.iter().map(|it| it.name).chain(["etcd"]));
    let path = |number| format!("/v1/kv/written/{}", number % KEYS);
    let put =
        async |it: &mut Connection, number| it.put(&path(number), new_value(WRITTEN_BYTES)).await;
    let mut subjects: Vec<_> = clusters.iter().map(Some).chain([None]).collect();
    for (title, count, target) in [
        ("key, 1 connection", 1, "0.6, and below etcd"),
        ("key", CONNECTIONS, "0.25, and below etcd"),
    ] {
        let measure = async |subject: &mut Option<&Cluster>, _| match subject {
            Some(cluster) => cpu_per_write(cluster, count, rounds, put).await,
            None => {
                etcd.cpu_per_put(count, rounds.time, |it| (path(it), new_value(WRITTEN_BYTES)))
                    .await
            }
        };
        let results = interleave(rounds.count, &mut subjects, measure).await?;
        table.median(title, &results, |it| *it).target(target);
    }
    drop(etcd);

    let transact = async |it: &mut Connection, number: usize| {
        let first = number * OPERATIONS % KEYS;
        set_all(it, first..first + OPERATIONS).await
    };
    let measure = async |it: &mut Cluster, _| cpu_per_write(it, 1, rounds, transact).await;
    let results = interleave(rounds.count, &mut clusters, measure).await?;
    table.median("transaction of 64 keys, 1 connection", &results, |it| *it).target("0.3");

    let nodes = node_count();
    let register = async |it: &mut Connection, number| {
        it.put(CATALOG_REGISTER, registration(&format!("web-{number}"), number % nodes)).await
    };
    for (title, count, target) in
        [("registration, 1 connection", 1, "0.4"), ("registration", CONNECTIONS, "0.09")]
    {
        let measure = async |cluster: &mut Cluster, _| {
            let micros = cpu_per_write(cluster, count, rounds, register).await?;
            cluster.clear("web-").await?;
            wait_until_idle(&cluster.servers).await?;
            Ok(micros)
        };
        let results = interleave(rounds.count, &mut clusters, measure).await?;
        table.median(title, &results, |it| *it).target(target);
    }
    table.print();
    Ok(())
}

async fn cpu_per_write(
    cluster: &Cluster,
    connections: usize,
    rounds: Rounds,
    write: impl AsyncFn(&mut Connection, usize) -> Result<()>,
) -> Result<f64> {
    let connections = cluster.connect_to_leader(connections, &[]).await?;
    cluster.cpu_per_request(connections, rounds.time, write).await
}
