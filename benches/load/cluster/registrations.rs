//! Registrations per second of new services, each with a passing check, over persistent
//! connections.
//!
//! Every round starts with an empty catalog. The round fails unless, at its end, every server has
//! every acknowledged registration. An agent may acknowledge first and update the catalog later, so
//! CPU is counted until the servers are idle.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;

use super::{CATALOG_SERVICES, Cluster, keys, node_count, wait_until_gone};
use crate::agent::{Agent, CATALOG_REGISTER, Launch, connect, registration, wait_until_idle};
use crate::bench::{Bench, full_or_smoke};
use crate::http::Connection;
use crate::rounds::interleave;
use crate::stats::{Samples, micros_each, per_second, percent_of_core};
use crate::table::Table;
use crate::throughput::{Throughput, drive, during};
use crate::time::seconds;

const AGENT_SERVICES: &str = "/v1/agent/services";
/// The pause between a failed registration and the next connection attempt.
const RECONNECT_DELAY: Duration = Duration::from_millis(20);

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Measure only this case
    #[arg(long)]
    case: Option<Case>,
    /// Rounds
    #[arg(long, default_value_t = full_or_smoke(5, 1))]
    rounds: usize,
    /// Seconds of each load
    #[arg(long = "seconds", value_parser = seconds, default_value = full_or_smoke("5", "0.2"))]
    time: Duration,
    /// Maximum registrations per round in the agent case; an agent accepts at most 20,000 services
    #[arg(long, default_value_t = 20_000)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=20_000))]
    count: u16,
}

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
enum Case {
    /// /v1/catalog/register at three servers, over 1, 64 and 512 connections
    Cluster,
    /// /v1/agent/service/register at one agent with -dev on one core, over 1 and 64 connections
    Agent,
}

/// The results of one round for one program.
pub(super) struct Sample {
    pub(super) load: Throughput,
    /// The servers' CPU time, including the work that they do after the last response.
    total_cpu: Duration,
    pub(super) acknowledged: usize,
    /// Number of acknowledged services that were not yet in the catalog when the load ended. Only
    /// [`Case::Agent`] counts them; otherwise this is 0.
    pending: usize,
}

/// The result of [`register`].
pub(super) struct Registered {
    load: Throughput,
    /// The names of the services whose registration was acknowledged.
    acknowledged: BTreeSet<String>,
}

pub(crate) async fn run(bench: &Bench, options: &Options) -> Result<()> {
    let programs = bench.programs()?;
    if options.case != Some(Case::Agent) {
        let clusters = Cluster::start_each(bench, &programs).await?;
        compare(options, Case::Cluster, clusters).await?;
    }
    // This case runs last, because the load generator stays pinned to one core afterwards.
    if options.case != Some(Case::Cluster) {
        bench.pin_load()?;
        let mut clusters = Vec::new();
        for program in programs {
            let launch = Launch::new("bench", &["-dev"]).pinned(bench);
            let agent = Agent::start_single(bench, program, launch).await?;
            clusters.push(Cluster::from_servers(program, vec![agent]));
        }
        compare(options, Case::Agent, clusters).await?;
    }
    Ok(())
}

async fn compare(options: &Options, case: Case, mut clusters: Vec<Cluster>) -> Result<()> {
    let (title, connection_counts): (_, &[usize]) = match case {
        Case::Cluster => ("at three servers", &[1, 64, 512]),
        Case::Agent => ("at one agent", &[1, 64]),
    };
    let mut table = Table::new(title, clusters.iter().map(|cluster| cluster.name));
    for &connections in connection_counts {
        let measure = async |cluster: &mut Cluster, round| {
            let prefix = format!("web-{connections}-{round}");
            match case {
                Case::Cluster => measure_cluster(options.time, cluster, connections, &prefix).await,
                Case::Agent => measure_agent(options, cluster, connections, &prefix).await,
            }
        };
        let results = interleave(options.rounds, &mut clusters, measure).await?;
        add_rows(&mut table, case, connections, &results);
    }
    table.print();
    Ok(())
}

/// Adds the results for one number of `connections`.
fn add_rows(table: &mut Table, case: Case, connections: usize, results: &[Samples<Sample>]) {
    let title = format!("{connections} connections: registrations/s");
    table.median(title, results, |sample| per_second(sample.acknowledged, sample.load.elapsed));
    table.latencies("… latency", results, |sample| &sample.load.latencies);
    table.median("… CPU of all servers per registration, µs", results, |sample| {
        micros_each(sample.total_cpu, sample.acknowledged)
    });
    table.median("… server CPU, % of a core", results, |sample| {
        percent_of_core(sample.load.server_cpu, sample.load.elapsed)
    });
    table.median("… load generator CPU, % of a core", results, |sample| {
        percent_of_core(sample.load.load_cpu, sample.load.elapsed)
    });

    match case {
        Case::Cluster => {
            table.sum("… not acknowledged", results, |sample| {
                sample.load.latencies.len() - sample.acknowledged
            });
        }
        Case::Agent => {
            let title = "… not in the catalog at the last response";
            table.fraction(title, results, |sample| sample.pending, |sample| sample.acknowledged);
        }
    }
    // This count is always 0, because a lost registration would already have failed the round.
    let title = "… acknowledged and lost";
    table.fraction(title, results, |_| 0, |sample| sample.acknowledged).target("0");
}

/// For the duration `time`, registers services whose names start with `prefix`. Then verifies that
/// none was lost, and removes them.
pub(super) async fn measure_cluster(
    time: Duration,
    cluster: &Cluster,
    connections: usize,
    prefix: &str,
) -> Result<Sample> {
    // Rotate the servers, so that the first connection goes to the leader. Forwarding from a
    // follower costs time. With few connections, the result would otherwise depend on which server
    // had won the election.
    let (before_leader, from_leader) = cluster.servers.split_at(cluster.leader_index().await?);
    let connections = connect(from_leader.iter().chain(before_leader), connections).await?;

    let cpu_before = wait_until_idle(&cluster.servers).await?;
    let Registered { load, acknowledged } =
        register(cluster, connections, prefix, during(time)).await?;
    let total_cpu = wait_until_idle(&cluster.servers).await?.saturating_sub(cpu_before);

    cluster.verify(&acknowledged).await?;
    cluster.clear(prefix).await?;
    Ok(Sample { load, total_cpu, acknowledged: acknowledged.len(), pending: 0 })
}

/// Registers new services in the catalog while `proceed` returns true.
pub(super) async fn register(
    cluster: &Cluster,
    connections: Vec<Connection>,
    prefix: &str,
    proceed: impl Fn(usize) -> bool,
) -> Result<Registered> {
    let acknowledged = RefCell::new(BTreeSet::new());
    let has_failed = Cell::new(false);
    let nodes = node_count();
    let request = async |connection: &mut Connection, number| {
        let service = format!("{prefix}-{number}");
        let body = registration(&service, number % nodes);
        let Err(error) = connection.put(CATALOG_REGISTER, body).await else {
            acknowledged.borrow_mut().insert(service);
            return Ok(());
        };
        // An overloaded cluster may lose its leader. Count the write as unacknowledged instead of
        // failing the run.
        // Print only the first error.
        if !has_failed.get() {
            has_failed.set(true);
            eprintln!("{}: not acknowledged: {error:#}", cluster.name);
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
        connection.reconnect().await
    };

    let load = Throughput::measure(&cluster.servers, drive(connections, proceed, request)).await?;
    Ok(Registered { load, acknowledged: acknowledged.take() })
}

/// Registers services whose names start with `prefix` at a single agent. Then verifies that none
/// was lost, and removes them.
async fn measure_agent(
    options: &Options,
    cluster: &Cluster,
    connections: usize,
    prefix: &str,
) -> Result<Sample> {
    let agents = &cluster.servers;
    let agent = &cluster.servers[0];
    let id = |number: usize| format!("{prefix}-{number}");
    let register = async |connection: &mut Connection, number| {
        let id = id(number);
        let check = json!({"TTL": "30m", "Status": "passing"});
        let body = json!({"ID": id, "Name": id, "Port": 8080, "Tags": ["bench"], "Check": check});
        connection.put("/v1/agent/service/register", body.to_string()).await
    };

    let connections = connect(agents, connections).await?;
    let cpu_before = wait_until_idle(agents).await?;
    let has_time = during(options.time);
    let proceed = |number| number < options.count.into() && has_time(number);
    let load = Throughput::measure(agents, drive(connections, proceed, register)).await?;
    // Read the catalog at once, to see how far it lags behind the acknowledgements. This read is
    // included in the measured CPU time, but is negligible compared with the registrations.
    let in_catalog = keys(agent, CATALOG_SERVICES).await?;
    let total_cpu = wait_until_idle(agents).await?.saturating_sub(cpu_before);

    // A failed request would have failed the load, so every request was acknowledged.
    let count = load.latencies.len();
    let acknowledged: BTreeSet<_> = (0..count).map(id).collect();
    let is_complete = keys(agent, AGENT_SERVICES).await?.is_superset(&acknowledged);
    ensure!(is_complete, "{}: the agent has lost acknowledged services", cluster.name);
    cluster.verify(&acknowledged).await?;

    let deregister = async |connection: &mut Connection, number| {
        let path = format!("/v1/agent/service/deregister/{}", id(number));
        connection.put(&path, String::new()).await
    };
    drive(connect(agents, 64).await?, |number| number < count, deregister).await?;
    for path in [AGENT_SERVICES, CATALOG_SERVICES] {
        wait_until_gone(agent, path, prefix).await?;
    }
    Ok(Sample {
        load,
        total_cpu,
        acknowledged: count,
        pending: acknowledged.difference(&in_catalog).count(),
    })
}
