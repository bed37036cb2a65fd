//! What idle client agents cost: traffic on the servers' RPC port (8300), server CPU, and memory.
//!
//! Each program runs one cluster with many client agents, and a control cluster with a single
//! client agent. The difference in server CPU between the two is the cost of the additional agents.
//! All clusters run at the same time.

use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::future::try_join_all;
use tokio::time::sleep;

use herald_runtime::clock::monotonic;

use super::Cluster;
use super::traffic::Traffic;
use crate::agent::{Agent, total_cpu};
use crate::bench::{Bench, Program, full_or_smoke};
use crate::rounds::side_by_side;
use crate::stats::micros_each;
use crate::table::Table;
use crate::time::{scaled, seconds};

const JOIN_TIMEOUT: Duration = Duration::from_secs(600);

/// The title and the target of each metric that [`sample`] returns.
const METRICS: [(&str, &str); 7] = [
    ("bytes/s between an agent and all servers", "<= Consul"),
    ("server CPU per additional client agent, µs/s", "<= 10"),
    ("control cluster: CPU of a server, µs/s", ""),
    ("control cluster: RSS of the largest server, MB", "<= 18"),
    ("control cluster: RSS of the client agent, MB", "<= 11"),
    ("RSS of the largest server, MB", ""),
    ("RSS of the largest agent, MB", ""),
];

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Rounds. Before the first round, the agents are left to settle for the total duration of all
    /// rounds
    #[arg(long, default_value_t = full_or_smoke(10, 1))]
    rounds: u32,
    /// Seconds per round; some periodic tasks of an agent run only every few minutes
    #[arg(long = "seconds", value_parser = seconds, default_value = full_or_smoke("18", "1"))]
    time: Duration,
    /// Client agents, each with one service
    #[arg(long, default_value_t = full_or_smoke(50, 2))]
    #[arg(value_parser = clap::value_parser!(u16).range(2..))]
    agents: u16,
}

pub(crate) async fn run(bench: &Bench, options: &Options) -> Result<()> {
    let programs = bench.programs()?;
    let mut pairs = Vec::new();
    // Start one program at a time, because many agents joining at once use all cores.
    for program in &programs {
        let starts = [options.agents.into(), 1].map(|agents| start(bench, program, agents));
        pairs.push(try_join_all(starts).await?);
    }
    sleep(options.time * options.rounds).await;
    let sample = async |pair: &mut Vec<Cluster>, _| sample(&pair[0], &pair[1], options.time).await;
    let results = side_by_side(options.rounds as usize, &mut pairs, sample).await?;

    let Options { rounds, time, agents } = options;
    let title = format!("{agents} idle agents, medians of {rounds} rounds of {time:?}");
    let mut table = Table::new(title, programs.iter().map(|it| it.name));
    for (index, (title, target)) in METRICS.into_iter().enumerate() {
        table.median(title, &results, |metrics| metrics[index]).target(target);
    }
    table.print();
    Ok(())
}

/// Starts three servers and `agents` client agents, and waits until all have joined.
pub(super) async fn start(bench: &Bench, program: &Program, agents: usize) -> Result<Cluster> {
    let mut cluster = Cluster::start(bench, program, 3).await?;
    let joined = cluster.join_clients(bench, program, agents);
    let joined = tokio::time::timeout(scaled(JOIN_TIMEOUT), joined).await;
    joined.with_context(|| format!("{}: the agents have not joined", program.name))??;
    Ok(cluster)
}

/// Observes both clusters for `time`, and returns the values of [`METRICS`] in order.
async fn sample(cluster: &Cluster, control: &Cluster, time: Duration) -> Result<[f64; 7]> {
    let cpu_times = || anyhow::Ok([total_cpu(&cluster.servers)?, total_cpu(&control.servers)?]);
    let mut traffic = Traffic::default();
    // The first call sets the baseline; the next one returns the bytes transferred since.
    traffic.advance(&cluster.clients)?;
    let (before, start) = (cpu_times()?, monotonic());
    sleep(time).await;
    let (after, seconds) = (cpu_times()?, start.elapsed().as_secs_f64());
    let bytes = traffic.advance(&cluster.clients)?;

    // The CPU per server in each cluster, in microseconds per second.
    let [server_cpu, control_cpu] = [0, 1].map(|index| {
        micros_each(after[index].saturating_sub(before[index]), cluster.servers.len()) / seconds
    });
    let agents = cluster.clients.len() as f64;
    Ok([
        bytes as f64 / seconds / agents,
        (server_cpu - control_cpu) / (agents - 1.0),
        control_cpu,
        max_megabytes(&control.servers)?,
        max_megabytes(&control.clients)?,
        max_megabytes(&cluster.servers)?,
        max_megabytes(&cluster.clients)?,
    ])
}

/// Returns the largest resident memory of any of `agents`, in MB.
pub(super) fn max_megabytes(agents: &[Agent]) -> Result<f64> {
    let mut bytes = 0;
    for agent in agents {
        bytes = bytes.max(agent.daemon.resident_bytes()?);
    }
    Ok(bytes as f64 / 1e6)
}
