//! The part of `speed` that measures reads. All reads go to the leader.
//!
//! A target without a unit is the highest acceptable ratio of herald's CPU time to Consul's.

use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::stream::{FuturesUnordered, TryStreamExt as _};

use herald_runtime::clock::monotonic;

use super::{CONNECTIONS, INITIAL_OUTPUT, instance};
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

/// The time that the followers get to apply a write.
const APPLY_DELAY: Duration = Duration::from_millis(5);

/// Whether the servers have ACLs enabled, so that reads need a token.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Acls {
    Enabled,
    Disabled,
}

/// A read of state that does not change.
struct Read {
    title: &'static str,
    path: &'static str,
    connections: usize,
    accepts_gzip: bool,
    target: &'static str,
}

const READS: [Read; 6] = [
    Read {
        title: "key",
        path: "/v1/kv/one",
        connections: CONNECTIONS,
        accepts_gzip: false,
        target: "0.25",
    },
    Read {
        title: "… gzip accepted",
        path: "/v1/kv/one",
        connections: CONNECTIONS,
        accepts_gzip: true,
        target: "0.18",
    },
    Read {
        title: "… 1 connection",
        path: "/v1/kv/one",
        connections: 1,
        accepts_gzip: false,
        target: "0.3",
    },
    Read {
        title: "`health/service`, 3 instances",
        path: "/v1/health/service/small",
        connections: CONNECTIONS,
        accepts_gzip: false,
        target: "0.13",
    },
    Read {
        title: "… 1,000 instances, 4 connections",
        path: "/v1/health/service/large",
        connections: 4,
        accepts_gzip: false,
        target: "0.01",
    },
    Read {
        title: "`catalog/services`, 500 services, 4 connections",
        path: "/v1/catalog/services",
        connections: 4,
        accepts_gzip: false,
        target: "0.01",
    },
];

/// The cost of waking the readers of a service, each of which has a blocking query on it.
struct Wakeups {
    cpu_micros_per_reader: f64,
    /// The time from sending the change until the last reader has its response.
    elapsed: Duration,
}

/// Returns `count`, or a twentieth of it in a smoke run.
fn sized(count: usize) -> usize {
    full_or_smoke(count, count.div_ceil(20))
}

pub(super) async fn run(mut clusters: Vec<Cluster>, acls: Acls, rounds: Rounds) -> Result<()> {
    for cluster in &clusters {
        fill(cluster, acls).await?;
    }
    let headers = match acls {
        Acls::Enabled => vec![("X-Consul-Token", secret_id(0))],
        Acls::Disabled => Vec::new(),
    };
    let title = match acls {
        Acls::Enabled => "reads with a token: CPU, µs",
        Acls::Disabled => "reads: CPU, µs",
    };
    let mut table = Table::new(title, clusters.iter().map(|cluster| cluster.name));

    add_unchanged_reads(&mut table, &mut clusters, &headers, rounds).await?;
    add_wakeups(&mut table, &mut clusters, &headers, rounds).await?;

    let list =
        async |cluster: &mut Cluster, _| list_after_change(cluster, &headers, rounds.time).await;
    let results = interleave(rounds.count, &mut clusters, list).await?;
    let title = "list of 10,000 keys that has just changed, 1 connection";
    table.median(title, &results, |micros| *micros).target("0.4");
    table.print();
    Ok(())
}

async fn add_unchanged_reads(
    table: &mut Table,
    clusters: &mut [Cluster],
    headers: &Headers,
    rounds: Rounds,
) -> Result<()> {
    for Read { title, path, connections, accepts_gzip, target } in READS {
        let mut headers = headers.to_vec();
        if accepts_gzip {
            headers.push(("Accept-Encoding", "gzip".to_owned()));
        }
        let read = async |connection: &mut Connection, _| {
            // A token without permissions would get an empty list.
            ensure!(connection.skim(path).await?.body_bytes > 100, "{path} is empty");
            Ok(())
        };
        let measure = async |cluster: &mut Cluster, _| {
            let connections = cluster.connect_to_leader(connections, &headers).await?;
            cluster.cpu_per_request(connections, rounds.time, read).await
        };
        let results = interleave(rounds.count, clusters, measure).await?;
        table.median(title, &results, |micros| *micros).target(target);
    }
    Ok(())
}

async fn add_wakeups(
    table: &mut Table,
    clusters: &mut [Cluster],
    headers: &Headers,
    rounds: Rounds,
) -> Result<()> {
    for (title, encoding, cpu_target, time_target) in [
        ("each of 1,000 woken readers of 200 instances", "identity", "0.02", "120 ms"),
        ("… gzip accepted", "gzip", "", ""),
    ] {
        let mut headers = headers.to_vec();
        headers.push(("Accept-Encoding", encoding.to_owned()));
        let wake = async |cluster: &mut Cluster, _| wake_readers(cluster, &headers).await;
        let results = interleave(rounds.count, clusters, wake).await?;

        table.median(title, &results, |wakeups| wakeups.cpu_micros_per_reader).target(cpu_target);
        let title = "… ms until the last has its response";
        table
            .median(title, &results, |wakeups| wakeups.elapsed.as_secs_f64() * 1e3)
            .target(time_target);
    }
    Ok(())
}

/// Writes the services, keys and tokens that the reads need.
async fn fill(cluster: &Cluster, acls: Acls) -> Result<()> {
    let leader = cluster.leader().await?;
    // With ACLs, the management token may not work yet. Unlike `register_all`, `register` retries.
    leader.register(instance("small", 0, INITIAL_OUTPUT).to_string()).await?;
    for (service, count) in [("small", 3), ("medium", sized(200)), ("large", sized(1_000))] {
        leader.register_all(count, |number| instance(service, number, INITIAL_OUTPUT)).await?;
    }
    // With the three services above and `consul`, the catalog has 500 services.
    let other_service = |number| instance(&format!("service-{number}"), number, INITIAL_OUTPUT);
    leader.register_all(sized(496), other_service).await?;

    keys::fill(leader, sized(10_000)).await?;
    let mut connection = leader.connect().await?;
    connection.put("/v1/kv/one", keys::new_value(keys::WRITTEN_BYTES)).await?;
    if acls == Acls::Enabled {
        create_tokens(&mut connection, 0, READ_ALL).await?;
    }
    wait_until_idle(&cluster.servers).await.map(drop)
}

/// Changes a service for which many readers have a blocking query.
async fn wake_readers(cluster: &Cluster, headers: &Headers) -> Result<Wakeups> {
    let path = "/v1/health/service/medium";
    let mut readers = cluster.connect_to_leader(sized(1_000), headers).await?;
    let mut writer = cluster.leader().await?.connect().await?;

    // Like a real watcher, each reader first reads the current state. That read also grows the
    // buffers of the connection before the measurement starts.
    let mut index = 0;
    for reader in &mut readers {
        index = reader.skim(path).await?.index;
    }

    let blocking_path = format!("{path}?index={index}");
    let queries: FuturesUnordered<_> =
        readers.iter_mut().map(|reader| reader.skim(&blocking_path)).collect();
    let change = async {
        // The servers are idle once all queries are waiting.
        let cpu = wait_until_idle(&cluster.servers).await?;
        let start = monotonic();
        // The index becomes the output of the check. It differs in each round, so the write is a
        // real change.
        writer.put(CATALOG_REGISTER, instance("medium", 0, index as usize).to_string()).await?;
        Ok((cpu, start))
    };
    let (responses, (cpu_before, start)) =
        tokio::try_join!(queries.try_collect::<Vec<_>>(), change)?;
    let elapsed = start.elapsed();
    let cpu = total_cpu(&cluster.servers)?.saturating_sub(cpu_before);

    let all_changed = responses.iter().all(|response| response.index > index);
    ensure!(all_changed, "a response without the change");
    Ok(Wakeups { cpu_micros_per_reader: micros_each(cpu, responses.len()), elapsed })
}

/// Changes a key and lists all keys, in turn. Returns the CPU time for each list, in microseconds.
async fn list_after_change(cluster: &Cluster, headers: &Headers, time: Duration) -> Result<f64> {
    let mut reader = cluster.connect_to_leader(1, headers).await?.remove(0);
    let mut writer = cluster.leader().await?.connect().await?;

    let proceed = during(time);
    let mut lists = 0;
    let mut cpu = Duration::ZERO;
    while proceed(lists) {
        keys::set_all(&mut writer, 0..1).await?;
        // The followers apply the write a little later. Wait for them, so that their CPU time does
        // not count towards the list.
        tokio::time::sleep(APPLY_DELAY).await;
        let before = total_cpu(&cluster.servers)?;
        let bytes = reader.skim("/v1/kv/stored/?recurse").await?.body_bytes;
        cpu += total_cpu(&cluster.servers)?.saturating_sub(before);
        // Each stored value has 100 bytes.
        ensure!(bytes > 100 * sized(10_000), "a list of only {bytes} bytes");
        lists += 1;
    }
    Ok(micros_each(cpu, lists))
}
