//! Kills the leader repeatedly, and measures how long no write is acknowledged and whether DNS
//! lookups on the other two servers fail meanwhile. At the end, every acknowledged write must be on
//! every server.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{sleep, timeout};

use herald_runtime::clock::monotonic;

use super::{Cluster, node_count};
use crate::agent::{Agent, CATALOG_REGISTER, count_addresses, registration, wait_until_idle};
use crate::bench::{Bench, Program, full_or_smoke};
use crate::http::Connection;
use crate::rounds::interleave;
use crate::table::Table;
use crate::time::{CONVERGENCE, scaled};

/// The time between two writes at each surviving server while there is no leader.
const WRITE_INTERVAL: Duration = Duration::from_millis(20);
const MAX_WRITES_IN_FLIGHT: usize = 400;
const LOOKUP_INTERVAL: Duration = Duration::from_millis(5);
/// How long lookups run before the kill, and how long they continue once writes are acknowledged
/// again.
const MARGIN: Duration = Duration::from_millis(500);
/// The service that is looked up.
const SERVICE: &str = "known";

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Leaders killed in each cluster
    #[arg(long, default_value_t = full_or_smoke(20, 1))]
    kills: usize,
}

/// The results of one kill.
pub(super) struct Sample {
    /// The time from the kill until a write was acknowledged again.
    pub(super) outage: Duration,
    lookups: usize,
    failed_lookups: usize,
    /// The names of the services whose registration was acknowledged after the kill.
    acknowledged: Vec<String>,
}

/// The writes that followed the kill of a leader.
struct Recovery {
    /// The time until the first acknowledgement.
    outage: Duration,
    /// The names of the services whose registration was acknowledged, up to [`MARGIN`] after the
    /// first acknowledgement.
    acknowledged: Vec<String>,
}

pub(crate) async fn run(bench: &Bench, options: &Options) -> Result<()> {
    let mut clusters = start(bench, &bench.programs()?).await?;
    let results = interleave(options.kills, &mut clusters, kill_leader).await?;
    for (cluster, samples) in clusters.iter().zip(&results) {
        // Wait until the server that was killed last has rejoined.
        cluster.wait_for_service(SERVICE).await?;
        cluster.leader().await?;
        let acknowledged = samples.0.iter().flat_map(|sample| sample.acknowledged.clone());
        cluster.verify(&acknowledged.collect::<BTreeSet<_>>()).await?;
    }

    let title = format!("leader killed {} times", options.kills);
    let mut table = Table::new(title, clusters.iter().map(|cluster| cluster.name));
    let outages = results.iter().map(|samples| samples.median_and_range(|sample| sample.outage));
    table.row("write outage: median (range)", outages).target("<= 1 s");
    let title = "failed lookups on the two surviving servers";
    table
        .fraction(title, &results, |sample| sample.failed_lookups, |sample| sample.lookups)
        .target("0");
    // This count is always 0, because `verify` would already have failed the run for a lost write.
    let title = "writes acknowledged and then lost";
    table.fraction(title, &results, |_| 0, |sample| sample.acknowledged.len()).target("0");
    table.print();
    Ok(())
}

/// Starts three servers of each program, with the service that is looked up.
pub(super) async fn start(bench: &Bench, programs: &[&Program]) -> Result<Vec<Cluster>> {
    let clusters = Cluster::start_each(bench, programs).await?;
    for cluster in &clusters {
        let node = 0;
        let body = registration(SERVICE, node);
        cluster.servers[0].register(body).await?;
    }
    Ok(clusters)
}

/// Kills the leader, waits until a write is acknowledged again, and restarts the killed server.
pub(super) async fn kill_leader(cluster: &mut Cluster, round: usize) -> Result<Sample> {
    // Wait until the server that the previous round restarted has caught up.
    cluster.wait_for_service(SERVICE).await?;
    let leader = cluster.leader_index().await?;
    wait_until_idle(&cluster.servers).await?;

    let survivors = [1, 2].map(|offset| &cluster.servers[(leader + offset) % 3]);
    let dns = survivors.map(Agent::dns);
    let http = survivors.map(Agent::http);

    let lookups = Cell::new(0);
    let failed_lookups = Cell::new(0);
    let is_done = Cell::new(false);
    let look_up = async |server: SocketAddr| {
        while !is_done.get() {
            let result = count_addresses(server, SERVICE).await;
            lookups.update(|count| count + 1);
            // The service has one instance.
            if !matches!(result, Ok(1)) {
                eprintln!("lookup at {server}: {result:?}");
                failed_lookups.update(|count| count + 1);
            }
            sleep(LOOKUP_INTERVAL).await;
        }
        Ok(())
    };

    let process = &mut cluster.servers[leader].daemon.process;
    let failover = async {
        sleep(MARGIN).await;
        process.kill()?;
        let result = timeout(scaled(CONVERGENCE), write_until_acknowledged(http, round)).await;
        is_done.set(true);
        result.context("no write is acknowledged after the kill")
    };
    let (recovery, (), ()) = tokio::try_join!(failover, look_up(dns[0]), look_up(dns[1]))?;

    process.restart()?;
    Ok(Sample {
        outage: recovery.outage,
        lookups: lookups.get(),
        failed_lookups: failed_lookups.get(),
        acknowledged: recovery.acknowledged,
    })
}

/// Starts new writes at a steady rate until one is acknowledged. Waiting for a single write would
/// overstate the outage, because a server may hold a request far longer than the election takes.
async fn write_until_acknowledged(servers: [SocketAddr; 2], round: usize) -> Recovery {
    let write = async |number: usize| {
        let service = format!("kill-{round}-{number}");
        let mut connection = Connection::open(servers[number % 2]).await?;
        connection.put(CATALOG_REGISTER, registration(&service, number % node_count())).await?;
        anyhow::Ok(service)
    };

    let start = monotonic();
    let mut writes = FuturesUnordered::new();
    let mut started = 0;
    let mut ticks = tokio::time::interval(WRITE_INTERVAL);
    let mut acknowledged = Vec::new();
    while acknowledged.is_empty() {
        tokio::select! {
            _ = ticks.tick(), if writes.len() < MAX_WRITES_IN_FLIGHT => {
                // Consecutive numbers go to different servers, so each server gets one write.
                writes.extend([write(started), write(started + 1)]);
                started += 2;
            }
            // Errors are expected while there is no leader.
            Some(result) = writes.next() => acknowledged.extend(result.ok()),
        }
    }
    let outage = start.elapsed();

    // Collect the acknowledgements of the writes that are still in flight.
    let end = herald_runtime::clock::now() + MARGIN;
    while let Ok(Some(result)) = tokio::time::timeout_at(end, writes.next()).await {
        acknowledged.extend(result.ok());
    }
    // The caller's lookups stop when this function returns, so use up the whole margin.
    tokio::time::sleep_until(end).await;
    Recovery { outage, acknowledged }
}
