//! The reads of `speed`. All go to the leader.

use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::stream::{FuturesUnordered, TryStreamExt as _};

use herald_runtime::clock::monotonic;

use super::{CONNECTIONS, instance};
use crate::agent::{CATALOG_REGISTER, total_cpu, wait_until_idle};
use crate::bench::full_or_smoke;
use crate::cluster::tokens::{READ_ALL, create_tokens, secret_id};
use crate::cluster::{Cluster, keys};
use crate::http::Connection;
use crate::rounds::{Rounds, interleave};
use crate::stats::micros_each;
use crate::table::Table;
use crate::throughput::during;

type Headers = [(&'static str, String)];

/// The title, path, connections and target of each read of an unchanged state.
const READS: [(&str, &str, usize, &str); 6] = [
    ("key", "/v1/kv/one", CONNECTIONS, "0.25"),
    ("… gzip accepted", "/v1/kv/one", CONNECTIONS, "0.18"),
    ("… 1 connection", "/v1/kv/one", 1, "0.3"),
    ("`health/service`, 3 instances", "/v1/health/service/small", CONNECTIONS, "0.13"),
    ("… 1,000 instances, 4 connections", "/v1/health/service/large", 4, "0.01"),
    ("`catalog/services`, 500 services, 4 connections", "/v1/catalog/services", 4, "0.01"),
];

/// Returns `count`, or a twentieth of it in a smoke run.
fn sized(count: usize) -> usize {
    full_or_smoke(count, count.div_ceil(20))
}

pub(super) async fn run(mut clusters: Vec<Cluster>, has_acls: bool, rounds: Rounds) -> Result<()> {
    for cluster in &clusters {
        fill(cluster, has_acls).await?;
    }
    let headers = Vec::from_iter(has_acls.then(|| ("X-Consul-Token", secret_id(0))));
    let title = if has_acls { "reads with a token: CPU, µs" } else { "reads: CPU, µs" };
    let mut table = Table::new(title, clusters.iter().map(|it| it.name));
    for (title, path, connections, target) in READS {
        let mut headers = headers.clone();
        headers.extend(title.contains("gzip").then(|| ("Accept-Encoding", "gzip".to_owned())));
        let read = async |connection: &mut Connection, _| {
            // A token without permissions would get an empty list.
            ensure!(connection.skim(path).await?.body_bytes > 100, "{path} is empty");
            Ok(())
        };
        let measure = async |cluster: &mut Cluster, _| {
            let connections = cluster.connect_to_leader(connections, &headers).await?;
            cluster.cpu_per_request(connections, rounds.time, read).await
        };
        let results = interleave(rounds.count, &mut clusters, measure).await?;
        table.median(title, &results, |it| *it).target(target);
    }
    for (title, encoding, targets) in [
        ("each of 1,000 woken readers of 200 instances", "identity", ["0.02", "120 ms"]),
        ("… gzip accepted", "gzip", ["", ""]),
    ] {
        let headers = [&headers[..], &[("Accept-Encoding", encoding.to_owned())]].concat();
        let wake = async |cluster: &mut Cluster, _| wake_readers(cluster, &headers).await;
        let results = interleave(rounds.count, &mut clusters, wake).await?;
        table.median(title, &results, |it| it.0).target(targets[0]);
        table
            .median("… ms until the last has its response", &results, |it| {
                it.1.as_secs_f64() * 1e3
            })
            .target(targets[1]);
    }
    let list =
        async |cluster: &mut Cluster, _| list_after_change(cluster, &headers, rounds.time).await;
    let results = interleave(rounds.count, &mut clusters, list).await?;
    table
        .median("list of 10,000 keys that has just changed, 1 connection", &results, |it| *it)
        .target("0.4");
    table.print();
    Ok(())
}

async fn fill(cluster: &Cluster, has_acls: bool) -> Result<()> {
    let leader = cluster.leader().await?;
    // With ACLs, this waits until the management token works.
    leader.register(instance("small", 0, 0).to_string()).await?;
    for (service, count) in [("small", 3), ("medium", sized(200)), ("large", sized(1_000))] {
        leader.register_all(count, |number| instance(service, number, 0)).await?;
    }
    leader
        .register_all(sized(496), |number| instance(&format!("service-{number}"), number, 0))
        .await?;
    keys::fill(leader, sized(10_000)).await?;
    let mut connection = leader.connect().await?;
    connection.put("/v1/kv/one", keys::new_value(keys::WRITTEN_BYTES)).await?;
    if has_acls {
        create_tokens(&mut connection, 0, READ_ALL).await?;
    }
    wait_until_idle(&cluster.servers).await.map(drop)
}

/// Changes a service on which many readers wait. Returns the CPU time for each in microseconds, and the
/// time from sending the change until the last has its response.
async fn wake_readers(cluster: &Cluster, headers: &Headers) -> Result<(f64, Duration)> {
    let path = "/v1/health/service/medium";
    let mut readers = cluster.connect_to_leader(sized(1_000), headers).await?;
    let mut writer = cluster.leader().await?.connect().await?;
    // As real watchers do, each first reads the current state. That also sizes the buffers of its connection.
    let mut index = 0;
    for reader in &mut readers {
        index = reader.skim(path).await?.index;
    }
    let path = format!("{path}?index={index}");
    let responses: FuturesUnordered<_> = readers.iter_mut().map(|it| it.skim(&path)).collect();
    let change = async {
        // The servers are idle once all queries are waiting.
        let (cpu, start) = (wait_until_idle(&cluster.servers).await?, monotonic());
        writer.put(CATALOG_REGISTER, instance("medium", 0, index as usize).to_string()).await?;
        Ok((cpu, start))
    };
    let (responses, (cpu_before, start)) =
        tokio::try_join!(responses.try_collect::<Vec<_>>(), change)?;
    let elapsed = start.elapsed();
    let cpu = total_cpu(&cluster.servers)?.saturating_sub(cpu_before);
    ensure!(
        responses.iter().all(|response| response.index > index),
        "a response without the change"
    );
    Ok((micros_each(cpu, responses.len()), elapsed))
}

/// Changes a key and lists all keys, in turn. Returns the CPU time for each list, in microseconds.
async fn list_after_change(cluster: &Cluster, headers: &Headers, time: Duration) -> Result<f64> {
    let mut reader = cluster.connect_to_leader(1, headers).await?.remove(0);
    let mut writer = cluster.leader().await?.connect().await?;
    let (proceed, mut lists, mut cpu) = (during(time), 0, Duration::ZERO);
    while proceed(lists) {
        keys::set_all(&mut writer, 0..1).await?;
        // The followers apply the write a little later, which is no cost of the list.
        tokio::time::sleep(Duration::from_millis(5)).await;
        let before = total_cpu(&cluster.servers)?;
        let bytes = reader.skim("/v1/kv/stored/?recurse").await?.body_bytes;
        cpu += total_cpu(&cluster.servers)?.saturating_sub(before);
        ensure!(bytes > 100 * sized(10_000), "a list of only {bytes} bytes");
        lists += 1;
    }
    Ok(micros_each(cpu, lists))
}
