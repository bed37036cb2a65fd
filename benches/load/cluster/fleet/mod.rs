//! Three closed servers with ACLs, and thousands of client agents without gossip.
//!
//! The agents are the real client components, in a few worker processes. These run at a low
//! priority, since real agents have machines of their own. Each agent has its own address and TLS
//! connections, but all share one certificate and one token.
//!
//! - Answers are read from the agents' DNS views. Each agent looks up one name a second.
//! - A latency starts before a check is updated at its agent, and ends when a poll of a sampled
//!   agent shows the change. It is thus an upper bound for the time from the commit.
//! - After a fault, a marker instance is added to the service that all watch. The agents are current
//!   once all have it and are monitored, and the servers have subscriptions for all names.
//! - Bytes are TCP payload. Those of a connection that closes between two readings are missed.

mod client;
mod processes;
mod protocol;
pub(crate) mod worker;

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use procfs::{Current, Meminfo};
use tokio::time::sleep;

use herald_runtime::clock::monotonic;
use herald_testkit::Signal;

use self::processes::{Fleet, connect};
use self::protocol::{INSTANCES, NAMES, Phase, SHARED_INSTANCES, SHARED_SERVICE};
use self::worker::MAX_LATENCY;
use crate::agent::{CATALOG_REGISTER, registration, total_cpu};
use crate::bench::{Bench, full_or_smoke, require};
use crate::stats::{Latencies, micros_each, per_second};
use crate::time::{eventually, scaled, seconds};

/// The agents' addresses must fit in a /17.
const MAX_AGENTS: u16 = 32_000;
const START_TIMEOUT: Duration = Duration::from_secs(240);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// How long a leader is observed after a fault. It grants agents 30 s before it fails their nodes.
const OBSERVATION: Duration = Duration::from_secs(35);
/// How long a server is suspended before it is killed. Its agents give it up within 5 s.
const SILENCE: Duration = Duration::from_secs(6);
/// A fleet is given up when the machine has less memory available.
const MIN_AVAILABLE_BYTES: u64 = 1 << 30;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The sizes of the fleets, separated by commas; each has as many services as agents
    #[arg(long, value_delimiter = ',', default_value = full_or_smoke("10000", "100"))]
    #[arg(value_parser = clap::value_parser!(u16).range(100..=i64::from(MAX_AGENTS)))]
    agents: Vec<u16>,
    /// The duration of the steady state
    #[arg(long, value_parser = seconds, default_value = full_or_smoke("30", "2"))]
    seconds: Duration,
    /// Do not kill or restart servers
    #[arg(long)]
    no_faults: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, derive_more::Display)]
enum Fault {
    #[display("A follower is killed")]
    Follower,
    #[display("The leader is killed")]
    Leader,
    #[display("All servers are killed and restarted")]
    All,
    #[display("A follower falls silent")]
    Silence,
}

/// The traffic with which that of a recovery is compared.
struct Baseline {
    cold_start_bytes: u64,
    steady_bytes_per_second: f64,
}

/// Totals of what should not happen.
struct Incidents {
    failed_nodes: usize,
    marked_nodes: usize,
    term: u64,
    lookups: usize,
    failed_lookups: usize,
}

pub(crate) async fn run(bench: &Bench, options: &Options) -> Result<()> {
    require("ss", "iproute2")?;
    for &size in &options.agents {
        println!("\n## {size} agents\n");
        let mut fleet = Box::pin(Fleet::start(bench, usize::from(size))).await?;
        fleet.print_process_ids();
        tokio::select! {
            result = Box::pin(measure(&mut fleet, options)) => result?,
            result = wait_for_low_memory() => {
                result?;
                bail!("the machine is out of memory");
            }
        }
        println!("\n### At the end\n");
        print_memory(&fleet)?;
    }
    Ok(())
}

async fn wait_for_low_memory() -> Result<()> {
    loop {
        let available = Meminfo::current()?.mem_available;
        if available.is_some_and(|bytes| bytes < MIN_AVAILABLE_BYTES) {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn measure(fleet: &mut Fleet, options: &Options) -> Result<()> {
    let baseline = Baseline {
        cold_start_bytes: cold_start(fleet).await?,
        steady_bytes_per_second: steady_state(fleet, options.seconds).await?,
    };
    if !options.no_faults {
        for fault in [Fault::Follower, Fault::Leader, Fault::All, Fault::Silence] {
            println!("\n### {fault}\n");
            inject(fleet, fault, &baseline).await?;
        }
    }
    Ok(())
}

/// Lets all agents register, and then fetch their names. Returns the bytes that this takes.
async fn cold_start(fleet: &mut Fleet) -> Result<u64> {
    println!("\n### Cold start\n");
    let before = Incidents::read(fleet).await?;
    let start = monotonic();
    let mut total = 0;
    for (phase, goal) in
        [(Phase::Register, "all registered"), (Phase::Fetch, "all have their names")]
    {
        fleet.request.phase = phase;
        wait_for_agents(fleet, goal, start, START_TIMEOUT).await?;
        total += fleet.advance_traffic()?;
        println!("- traffic so far: {}", describe_bytes(total as f64, fleet));
        let servers = total_cpu(&fleet.cluster.servers)?;
        println!("- CPU so far: servers {servers:.1?}, workers {:.1?}", fleet.worker_cpu()?);
        print_memory(fleet)?;
    }
    before.print_growth(fleet).await?;
    Ok(total)
}

/// Measures while checks change. Returns the bytes per second.
async fn steady_state(fleet: &mut Fleet, duration: Duration) -> Result<f64> {
    println!("\n### Steady state\n");
    let before = Incidents::read(fleet).await?;
    fleet.advance_traffic()?;
    let first_index = fleet.max_metric("catalog_index").await;
    let servers_before = total_cpu(&fleet.cluster.servers)?;
    let workers_before = fleet.worker_cpu()?;
    let start = monotonic();
    fleet.request.phase = Phase::Measure;
    fleet.report().await?;
    sleep(duration).await;
    fleet.request.phase = Phase::Change;
    let mut report = fleet.report().await?;

    let elapsed = start.elapsed();
    let servers = total_cpu(&fleet.cluster.servers)?.saturating_sub(servers_before);
    let workers = fleet.worker_cpu()?.saturating_sub(workers_before);
    for (name, cpu) in [("the servers (target 0.6)", servers), ("the workers", workers)] {
        let cores = cpu.div_duration_f64(elapsed);
        let each = micros_each(cpu, fleet.size) / elapsed.as_secs_f64();
        println!("- CPU of {name}: {cores:.3} cores, {each:.1} µs/s for each agent");
    }
    let entries = fleet.max_metric("catalog_index").await.saturating_sub(first_index);
    let rate = per_second(report.changes, elapsed);
    println!("- changes: {rate:.1} a second; {entries} Raft entries in {elapsed:.1?}");
    let bytes_per_second = fleet.advance_traffic()? as f64 / start.elapsed().as_secs_f64();
    println!("- traffic a second: {}", describe_bytes(bytes_per_second, fleet));
    println!("- connections of the servers: {:?}", fleet.metric("rpc_connections").await);
    print_memory(fleet)?;

    // The slowest samples are still in flight.
    sleep(MAX_LATENCY).await;
    report.merge(fleet.report().await?);
    print_latencies("ordinary names (target 250 ms)", &report.ordinary_latencies);
    print_latencies("the name that all watch (target 1 s)", &report.shared_latencies);
    before.print_growth(fleet).await?;
    Ok(bytes_per_second)
}

/// Causes `fault`, measures the recovery, and leaves all servers running.
async fn inject(fleet: &mut Fleet, fault: Fault, baseline: &Baseline) -> Result<()> {
    let leader = fleet.cluster.leader_index().await?;
    let victim = if fault == Fault::Leader { leader } else { (leader + 1) % 3 };
    let agents = fleet.metric("agents_without_gossip").await;
    println!("- agents at each server: {agents:?}; s{} leads", leader + 1);
    let before = Incidents::read(fleet).await?;
    fleet.advance_traffic()?;
    let start = monotonic();
    if fault == Fault::Silence {
        fleet.cluster.servers[victim].daemon.process.signal(Signal::SIGSTOP)?;
        sleep(SILENCE).await;
    }
    fleet.cluster.servers[victim].daemon.process.kill()?;
    if fault == Fault::All {
        for server in &mut fleet.cluster.servers {
            server.daemon.process.kill()?;
        }
        for server in &mut fleet.cluster.servers {
            server.daemon.process.restart()?;
        }
    }
    fleet.print_process_ids();

    add_marker(fleet, start).await?;
    let has_leader_since = monotonic();
    wait_for_agents(fleet, "all current again", start, RECOVERY_TIMEOUT).await?;
    let total = fleet.advance_traffic()? as f64;
    let extra = total - baseline.steady_bytes_per_second * start.elapsed().as_secs_f64();
    for (name, bytes) in [("in all", total), ("beyond the steady state", extra)] {
        let percent = 100.0 * bytes / baseline.cold_start_bytes as f64;
        println!(
            "- traffic {name}: {}, {percent:.2} % of the cold start",
            describe_bytes(bytes, fleet)
        );
    }
    let observation = full_or_smoke(OBSERVATION, Duration::ZERO);
    sleep(observation.saturating_sub(has_leader_since.elapsed())).await;
    before.print_growth(fleet).await?;
    if fault != Fault::All {
        print_memory(fleet)?;
        bring_back(fleet, victim).await?;
    }
    Ok(())
}

async fn add_marker(fleet: &mut Fleet, start: Instant) -> Result<()> {
    fleet.request.markers += 1;
    let body = registration(SHARED_SERVICE, fleet.request.markers);
    let write = async || {
        let server = fleet.running_servers().next().context("no server runs")?;
        connect(server).await?.put(CATALOG_REGISTER, body.clone()).await
    };
    eventually(write).await.context("no write succeeds")?;
    println!("- first write: after {:.1?}", start.elapsed());
    Ok(())
}

/// Starts a killed server, and waits until it has caught up.
async fn bring_back(fleet: &mut Fleet, victim: usize) -> Result<()> {
    let before = Incidents::read(fleet).await?;
    let index = fleet.max_metric("catalog_index").await;
    let start = monotonic();
    fleet.cluster.servers[victim].daemon.process.restart()?;
    let has_caught_up = async || {
        sleep(POLL_INTERVAL).await;
        let applied = fleet.metric("catalog_index").await;
        ensure!(applied.iter().all(|applied| *applied >= index), "the indexes are {applied:?}");
        fleet.cluster.agreed_leader_index().await
    };
    eventually(has_caught_up).await.context("the server is not back")?;
    println!("- the server is back: after {:.1?}", start.elapsed());
    before.print_growth(fleet).await
}

/// Waits up to `limit` until all agents have completed the phase, and prints the time since `start`.
async fn wait_for_agents(fleet: &Fleet, goal: &str, start: Instant, limit: Duration) -> Result<()> {
    let size = fleet.size;
    let deadline = monotonic() + scaled(limit);
    let mut printed_at = monotonic();
    while monotonic() < deadline {
        let report = fleet.report().await?;
        let is_done = if fleet.request.phase == Phase::Register {
            let instances = (size * INSTANCES + SHARED_INSTANCES) as u64;
            report.started == size && fleet.max_metric("catalog_instances").await >= instances
        } else if report.current == size {
            let names: u64 = fleet.metric("agent_subscription_names").await.iter().sum();
            // Each agent also watches the shared service and `consul`.
            names >= (size * (NAMES + 2)) as u64
        } else {
            false
        };
        if is_done {
            println!("- {goal}: after {:.1?}", start.elapsed());
            return Ok(());
        }
        if printed_at.elapsed() >= PROGRESS_INTERVAL {
            printed_at = monotonic();
            let instances = fleet.max_metric("catalog_instances").await;
            let names = fleet.metric("agent_subscription_names").await;
            let connections = fleet.metric("rpc_connections").await;
            println!(
                "  {:.0?}: {} started, {} current, {instances} instances, names {names:?}, \
                 connections {connections:?}, workers {} MB",
                start.elapsed(),
                report.started,
                report.current,
                fleet.worker_bytes()? / 1_000_000,
            );
        }
        sleep(POLL_INTERVAL).await;
    }
    for server in &fleet.cluster.servers {
        eprintln!("--- {}\n{}", server.name, server.daemon.log_tail());
    }
    eprintln!("--- first worker\n{}", fleet.workers[0].daemon.log_tail());
    bail!("{goal}: timeout after {:.1?}", start.elapsed())
}

fn describe_bytes(bytes: f64, fleet: &Fleet) -> String {
    format!("{:.1} MB ({:.2} kB for each agent)", bytes / 1e6, bytes / 1e3 / fleet.size as f64)
}

fn print_memory(fleet: &Fleet) -> Result<()> {
    for server in fleet.running_servers() {
        let resident = describe_bytes(server.daemon.resident_bytes()? as f64, fleet);
        let peak = server.daemon.peak_resident_bytes()? / 1_000_000;
        println!("- memory of {}: {resident}, peak {peak} MB", server.name);
    }
    println!("- memory of the workers: {}", describe_bytes(fleet.worker_bytes()? as f64, fleet));
    Ok(())
}

fn print_latencies(name: &str, samples: &[Duration]) {
    let mut latencies = Latencies::default();
    for sample in samples {
        latencies.push(*sample);
    }
    let timeouts = samples.iter().filter(|sample| **sample >= MAX_LATENCY).count();
    println!("- p50, p99, max for {name}: {latencies}; {timeouts} of {} timed out", samples.len());
}

impl Incidents {
    async fn read(fleet: &Fleet) -> Result<Self> {
        let report = fleet.report().await?;
        Ok(Self {
            failed_nodes: fleet.count_logged("has failed: its agent"),
            marked_nodes: fleet.count_logged("is marked unreachable: its agent's connection"),
            term: fleet.max_metric("raft_term").await,
            lookups: report.lookups,
            failed_lookups: report.failed_lookups,
        })
    }

    async fn print_growth(&self, fleet: &Fleet) -> Result<()> {
        let now = Self::read(fleet).await?;
        println!(
            "- nodes failed: {}; marked unreachable: {}; elections: {}; failed lookups: {} of {}",
            now.failed_nodes - self.failed_nodes,
            now.marked_nodes - self.marked_nodes,
            now.term.saturating_sub(self.term),
            now.failed_lookups - self.failed_lookups,
            now.lookups - self.lookups,
        );
        Ok(())
    }
}
