//! Measures the time from the acknowledgement of a registration until the service is in DNS, both
//! at the server that acknowledged it and at all three servers. Each server is polled continuously.

use std::cell::Cell;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::try_join_all;

use herald_runtime::clock::monotonic;

use super::registrations::register;
use super::{Cluster, node_count};
use crate::agent::{Agent, CATALOG_REGISTER, connect, registration, wait_until_idle};
use crate::bench::{Bench, full_or_smoke};
use crate::rounds::interleave;
use crate::stats::Latencies;
use crate::table::Table;
use crate::time::retry;

const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Rounds
    #[arg(long, default_value_t = full_or_smoke(5, 1))]
    rounds: usize,
    /// Registrations timed in each round
    #[arg(long, default_value_t = full_or_smoke(100, 3))]
    samples: usize,
}

#[derive(Default)]
struct Delays {
    /// The time from each acknowledgement until the service was in DNS at all three servers.
    all_servers: Latencies,
    /// The time from each acknowledgement until the service was in DNS at the server that sent it.
    acknowledging_server: Latencies,
    /// Number of registrations that were missing from the first DNS response of the server that
    /// acknowledged them.
    stale: usize,
}

/// How long a service took to appear in the DNS of one server.
struct Appearance {
    delay: Duration,
    /// Number of queries sent, including the one that found the service.
    queries: usize,
}

pub(crate) async fn run(bench: &Bench, options: &Options) -> Result<()> {
    let mut clusters = Cluster::start_each(bench, &bench.programs()?).await?;
    let mut table = Table::new(
        "time from acknowledgement until in DNS",
        clusters.iter().map(|cluster| cluster.name),
    );
    // `others` is the number of connections that register services in the background.
    for others in [0, full_or_smoke(64, 6)] {
        let measure = async |cluster: &mut Cluster, round| {
            measure(cluster, &format!("visible-{others}-{round}"), options.samples, others).await
        };
        let results = interleave(options.rounds, &mut clusters, measure).await?;

        let title = format!("on all three servers, with {others} other connections registering");
        table.latencies(title, &results, |delays| &delays.all_servers).target("<= 20 ms");
        table.latencies("… on the server that acknowledged", &results, |delays| {
            &delays.acknowledging_server
        });
        let title = "… missing from that server's first DNS response";
        table
            .fraction(title, &results, |delays| delays.stale, |delays| delays.all_servers.len())
            .target("0");
    }
    table.print();
    Ok(())
}

/// Times `samples` registrations, while background load registers services as fast as possible over
/// `others` additional connections.
async fn measure(cluster: &Cluster, prefix: &str, samples: usize, others: usize) -> Result<Delays> {
    // Wait until the cluster has a leader.
    cluster.leader().await?;
    wait_until_idle(&cluster.servers).await?;

    let connections = connect(&cluster.servers, others).await?;
    let is_done = Cell::new(false);
    let other_prefix = format!("{prefix}-other");
    let background = register(cluster, connections, &other_prefix, |_| !is_done.get());
    let sampling = async {
        let delays = sample(&cluster.servers, prefix, samples).await;
        is_done.set(true);
        delays
    };
    let (delays, _) = tokio::try_join!(sampling, background)?;
    cluster.clear(prefix).await?;
    Ok(delays)
}

/// Registers services one at a time, using the servers in round-robin order, and measures how long
/// each takes to appear in DNS.
async fn sample(servers: &[Agent], prefix: &str, samples: usize) -> Result<Delays> {
    let mut connections = connect(servers, servers.len()).await?;
    let mut delays = Delays::default();
    for number in 0..samples {
        let service = format!("{prefix}-{number}");
        let target = number % servers.len();
        let body = registration(&service, number % node_count());
        connections[target].put(CATALOG_REGISTER, body).await?;
        let acknowledged_at = monotonic();

        let polls = servers.iter().map(async |server| {
            let mut queries = 0;
            let is_visible = async || {
                queries += 1;
                server.expect_addresses(&service, 1).await
            };
            retry(TIMEOUT, Duration::ZERO, is_visible).await?;
            anyhow::Ok(Appearance { delay: acknowledged_at.elapsed(), queries })
        });
        let appearances = try_join_all(polls).await?;
        delays.all_servers.push(acknowledged_at.elapsed());

        let at_target = &appearances[target];
        delays.acknowledging_server.push(at_target.delay);
        if at_target.queries > 1 {
            delays.stale += 1;
        }
    }
    Ok(delays)
}
