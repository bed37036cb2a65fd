//! Compares the CPU per DNS query at a client agent with that at a server of the same cluster.

use std::time::Duration;

use anyhow::Result;

use super::Cluster;
use crate::agent::{Agent, registration, wait_until_idle};
use crate::bench::{Bench, full_or_smoke};
use crate::daemon::pin;
use crate::dns::{Cost, Load, QUESTION};
use crate::rounds::interleave;
use crate::table::Table;
use crate::time::seconds;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Rounds
    #[arg(long, default_value_t = full_or_smoke(5, 1))]
    rounds: usize,
    /// Seconds for each agent in a round
    #[arg(long = "seconds", value_parser = seconds, default_value = full_or_smoke("5", "0.3"))]
    time: Duration,
}

pub(crate) async fn run(bench: &Bench, options: &Options) -> Result<()> {
    let mut cluster = Cluster::start(bench, &bench.herald, 3).await?;
    cluster.add_client(bench, &bench.herald, &[])?;
    let (server, client) = (cluster.leader().await?, &cluster.clients[0]);
    server.register(registration("web", 1)).await?;
    cluster.wait_for_service("web").await?;
    client.daemon.wait_until(async || client.expect_addresses("web", 1).await).await?;
    wait_until_idle(&cluster.servers).await?;

    bench.pin_load()?;
    let mut agents = [client, server];
    for agent in agents {
        pin(agent.daemon.process.id(), bench.server_cpu)?;
    }
    let measure = async |agent: &mut &Agent, _| {
        let cpu_time = || agent.daemon.cpu_time();
        Cost::measure(agent.dns(), Load::Saturating(QUESTION), options.time, cpu_time)
    };
    let results = interleave(options.rounds, &mut agents, measure).await?;
    let mut table = Table::new(QUESTION, ["client agent", "server"]);
    // The target applies to the ratio of the client agent's CPU time to the server's.
    table.median("CPU per UDP query, µs", &results, Cost::micros).target("<= 1.1");
    table.print();
    Ok(())
}
