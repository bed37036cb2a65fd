//! The cost of watched names that do not change: idle traffic, and the server's memory.

use std::time::Duration;

use anyhow::Result;
use itertools::Itertools;

use super::{Options, instance, start_cluster, start_clusters, watch};
use crate::agent::{Agent, wait_until_idle};
use crate::bench::{Bench, Program, full_or_smoke};
use crate::cluster::Cluster;
use crate::cluster::traffic::Traffic;
use crate::rounds::{interleave, side_by_side};
use crate::stats::per_second;
use crate::table::Table;

/// The traffic between one idle client agent and its server, in bytes per second.
struct IdleTraffic {
    one_name: f64,
    many_names: f64,
}

pub(super) async fn run(bench: &Bench, options: &Options) -> Result<()> {
    let count = full_or_smoke(200, 3);
    let mut clusters = start_clusters(bench, options).await?;
    let measure = async |cluster: &mut Cluster, _| idle_traffic(cluster, count).await;
    // One long round is enough, because traffic does not depend on the machine's speed.
    let traffic = side_by_side(1, &mut clusters, measure).await?;
    drop(clusters);

    // Each round needs a new server, because a used one would reuse memory that it has freed.
    let measure = async |program: &mut &Program, _| {
        bytes_per_watched_name(&start_cluster(bench, program, options).await?).await
    };
    let mut builds = bench.builds();
    let memory = interleave(options.rounds, &mut builds, measure).await?;

    let title = format!("nothing changes; for each of {} agents", options.agents);
    let mut table = Table::new(title, builds.iter().map(|program| program.name));
    table.median("bytes/s: 1 name", &traffic, |rates| rates.one_name);
    table.median(format!("… {count}"), &traffic, |rates| rates.many_names);
    let growth = traffic
        .iter()
        .map(|samples| format!("{:.2}", samples.median(|rates| rates.many_names / rates.one_name)));
    table.row(format!("… {count} to 1"), growth).target("<= 1.1");
    table
        .median("the server's memory for a name, bytes", &memory, |bytes| *bytes)
        .target("<= 0.05 × before");
    table.print();
    Ok(())
}

/// Lets half of the agents watch one name, and the others `count` names.
async fn idle_traffic(cluster: &Cluster, count: usize) -> Result<IdleTraffic> {
    let names = register_services(cluster.leader().await?, "idle", count).await?;
    let (with_one, with_many) = cluster.clients.split_at(cluster.clients.len() / 2);
    watch(with_one, &names[0]).await?;
    for name in &names {
        watch(with_many, name).await?;
    }
    wait_until_idle(&cluster.clients).await?;

    // This spans two blocking queries, and ends long before unused names expire.
    let time = Duration::from_secs(full_or_smoke(130, 1));
    let (one_name, many_names) =
        tokio::try_join!(bytes_per_second(with_one, time), bytes_per_second(with_many, time))?;
    Ok(IdleTraffic { one_name, many_names })
}

/// Returns the mean traffic of `agents` over `time`.
async fn bytes_per_second(agents: &[Agent], time: Duration) -> Result<f64> {
    let mut traffic = Traffic::default();
    traffic.advance(agents)?;
    tokio::time::sleep(time).await;
    let bytes = traffic.advance(agents)?;
    Ok(per_second(bytes as usize, time) / agents.len() as f64)
}

/// Returns how much the server's private memory grows for each name that an agent starts to watch.
async fn bytes_per_watched_name(cluster: &Cluster) -> Result<f64> {
    // Beyond 1,000 names, release 0.2 lets them take turns, so that they seem to need no memory.
    let count = full_or_smoke(900, 3);
    let server = cluster.leader().await?;
    let names = register_services(server, "memory", count).await?;
    wait_until_idle(&cluster.servers).await?;
    let before = server.daemon.private_bytes()?;

    for name in &names {
        watch(&cluster.clients, name).await?;
    }
    wait_until_idle(&cluster.servers).await?;
    let growth = server.daemon.private_bytes()? as f64 - before as f64;
    Ok(growth / (count * cluster.clients.len()) as f64)
}

/// Registers `count` services with one instance each, and returns their names.
async fn register_services(server: &Agent, prefix: &str, count: usize) -> Result<Vec<String>> {
    let names = (0..count).map(|number| format!("{prefix}-{number}")).collect_vec();
    // One at a time, because the memory of many closed connections would be reused for the names.
    for (number, name) in names.iter().enumerate() {
        server.register(instance(name, number).to_string()).await?;
    }
    Ok(names)
}
