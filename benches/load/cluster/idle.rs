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

/// The results of one round for one program.
struct Sample {
    /// The traffic between one client agent and all servers.
    bytes_per_second: f64,
    /// The CPU time of a server for each client agent that the control cluster does not have.
    extra_micros_per_second: f64,
    /// The CPU time of a server in the control cluster.
    control_micros_per_second: f64,
    control_memory: LargestRss,
    memory: LargestRss,
}

/// The largest resident memory among the servers of a cluster, and among its client agents.
pub(super) struct LargestRss {
    pub(super) server_megabytes: f64,
    pub(super) client_megabytes: f64,
}

impl LargestRss {
    pub(super) fn read(cluster: &Cluster) -> Result<Self> {
        Ok(Self {
            server_megabytes: max_megabytes(&cluster.servers)?,
            client_megabytes: max_megabytes(&cluster.clients)?,
        })
    }
}

pub(crate) async fn run(bench: &Bench, options: &Options) -> Result<()> {
    let programs = bench.programs()?;
    // Each pair is a cluster with many client agents, followed by its control cluster.
    let mut pairs = Vec::new();
    // Start one program at a time, because many agents joining at once use all cores.
    for program in &programs {
        let starts = [options.agents.into(), 1].map(|agents| start(bench, program, agents));
        pairs.push(try_join_all(starts).await?);
    }

    // Let the agents settle for as long as all rounds will take.
    sleep(options.time * options.rounds).await;
    let measure =
        async |pair: &mut Vec<Cluster>, _| measure(&pair[0], &pair[1], options.time).await;
    let results = side_by_side(options.rounds as usize, &mut pairs, measure).await?;

    let Options { rounds, time, agents } = options;
    let title = format!("{agents} idle agents, medians of {rounds} rounds of {time:?}");
    let mut table = Table::new(title, programs.iter().map(|program| program.name));
    let mut row = |title: &str, target: &'static str, metric: fn(&Sample) -> f64| {
        table.median(title, &results, metric).target(target);
    };
    row("bytes/s between an agent and all servers", "<= Consul", |sample| sample.bytes_per_second);
    row("server CPU per additional client agent, µs/s", "<= 10", |sample| {
        sample.extra_micros_per_second
    });
    row("control cluster: CPU of a server, µs/s", "", |sample| sample.control_micros_per_second);
    row("control cluster: RSS of the largest server, MB", "<= 18", |sample| {
        sample.control_memory.server_megabytes
    });
    row("control cluster: RSS of the client agent, MB", "<= 11", |sample| {
        sample.control_memory.client_megabytes
    });
    row("RSS of the largest server, MB", "", |sample| sample.memory.server_megabytes);
    row("RSS of the largest agent, MB", "", |sample| sample.memory.client_megabytes);
    table.print();
    Ok(())
}

/// Starts three servers and `agents` client agents, and waits until all have joined.
pub(super) async fn start(bench: &Bench, program: &Program, agents: usize) -> Result<Cluster> {
    let mut cluster = Cluster::start(bench, program, 3).await?;
    let joining = cluster.join_clients(bench, program, agents);
    let joined = tokio::time::timeout(scaled(JOIN_TIMEOUT), joining).await;
    // The outer error is the timeout, and the inner error is a failure to join.
    joined.with_context(|| format!("{}: the agents have not joined", program.name))??;
    Ok(cluster)
}

/// Observes both clusters for `time`.
async fn measure(cluster: &Cluster, control: &Cluster, time: Duration) -> Result<Sample> {
    let mut traffic = Traffic::default();
    // The first call sets the baseline; the next one returns the bytes transferred since.
    traffic.advance(&cluster.clients)?;
    let cluster_cpu_before = total_cpu(&cluster.servers)?;
    let control_cpu_before = total_cpu(&control.servers)?;
    let start = monotonic();

    sleep(time).await;

    let cluster_cpu = total_cpu(&cluster.servers)?.saturating_sub(cluster_cpu_before);
    let control_cpu = total_cpu(&control.servers)?.saturating_sub(control_cpu_before);
    let seconds = start.elapsed().as_secs_f64();
    let bytes = traffic.advance(&cluster.clients)?;

    // The CPU time of one server in each cluster, in microseconds per second.
    let cluster_micros = micros_each(cluster_cpu, cluster.servers.len()) / seconds;
    let control_micros = micros_each(control_cpu, control.servers.len()) / seconds;
    let agents = cluster.clients.len() as f64;
    Ok(Sample {
        bytes_per_second: bytes as f64 / seconds / agents,
        extra_micros_per_second: (cluster_micros - control_micros) / (agents - 1.0),
        control_micros_per_second: control_micros,
        control_memory: LargestRss::read(control)?,
        memory: LargestRss::read(cluster)?,
    })
}

/// Returns the largest resident memory of any of `agents`, in MB.
pub(super) fn max_megabytes(agents: &[Agent]) -> Result<f64> {
    let mut bytes = 0;
    for agent in agents {
        bytes = bytes.max(agent.daemon.resident_bytes()?);
    }
    Ok(bytes as f64 / 1e6)
}
