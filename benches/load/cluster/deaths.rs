//! Measures how long a dead client agent's instance stays in DNS and in `health/service?passing`,
//! as seen by three servers and by another client agent. The clusters being compared are measured
//! concurrently.

use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use itertools::Itertools;
use tokio::time::sleep;

use herald_runtime::clock::monotonic;
use herald_runtime::task::spawn_blocking;
use herald_testkit::Signal;

use super::{Cluster, client_name, detection};
use crate::agent::Agent;
use crate::bench::{Bench, Program, full_or_smoke, require};
use crate::daemon::output;
use crate::rounds::side_by_side;
use crate::table::Table;
use crate::time::retry;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
const TIMEOUT: Duration = Duration::from_secs(90);

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Measure only this case
    #[arg(long)]
    case: Option<Case>,
    /// Number of agents to fail for each kind of fault
    #[arg(long, default_value_t = full_or_smoke(10, 1))]
    deaths: usize,
}

impl Options {
    /// Returns whether the selected cases install packet filter rules.
    pub(crate) fn filters_packets(&self) -> bool {
        self.case != Some(Case::Detection)
    }
}

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
enum Case {
    /// How long a dead agent's instance stays in the answers of a cluster
    Answers,
    /// How soon gossip declares one of three agents failed, compared with serf
    Detection,
}

/// A way in which the victim, a client agent, fails.
#[derive(Clone, Copy)]
pub(super) enum Fault {
    /// The agent gets SIGKILL. Its connections close, and its host refuses new ones.
    Killed,
    /// The agent's container disappears. Its connections close, and new ones get no response.
    ContainerGone,
    /// The agent's machine disappears. All packets to and from it are dropped.
    Vanished,
    /// The agent gets SIGSTOP.
    Frozen,
}

/// Which of the victim's two service instances is watched. Each victim has one of each kind.
#[derive(Clone, Copy)]
pub(super) enum Instance {
    /// The instance whose service also has an instance on a healthy agent.
    OneOfTwo,
    /// The only instance of its service.
    Only,
}

/// Each fault, with its row title and its target in the result table.
const FAULTS: [(Fault, &str, &str); 4] = [
    (Fault::Killed, "process killed", "median <= 0.8 s, max <= 2 s"),
    (Fault::ContainerGone, "container gone", "median <= 0.8 s, max <= 2 s"),
    (Fault::Vanished, "packets dropped", "median <= 2.5 s"),
    (Fault::Frozen, "process frozen", "median <= 2.5 s"),
];

/// The measured effects of restarting an agent.
struct Restart {
    /// The time from when the agent's HTTP port opened until its instance was in answers again.
    back_after: Duration,
    /// Number of lookups, during the restart, of the service whose only instance is on the agent.
    lookups: usize,
    failed_lookups: usize,
}

/// The number of lookups in some period, and how many of them failed.
#[derive(Default)]
struct Lookups {
    total: usize,
    failed: usize,
}

/// Re-executes this program in a new network namespace, so that the packet filter rules of the
/// faults cannot affect the host. `in_namespace` is true in the re-executed process, which only
/// brings up the loopback interface.
pub(crate) fn enter_network_namespace(in_namespace: bool) -> Result<()> {
    require("nft", "nftables")?;
    if in_namespace {
        return output(&["ip", "link", "set", "lo", "up"]).map(drop);
    }
    let mut unshare = Command::new("unshare");
    // In a user namespace, root would lose the capabilities to raise priorities and to load BPF
    // programs.
    if !nix::unistd::geteuid().is_root() {
        unshare.arg("--map-root-user");
    }
    unshare.arg("--net").arg(std::env::current_exe()?);
    unshare.args(std::env::args_os().skip(1)).arg("--in-namespace");
    // `exec` returns only if it fails.
    Err(unshare.exec()).context("cannot run unshare")
}

pub(crate) async fn run(bench: &Bench, options: &Options) -> Result<()> {
    let answers = measure(bench, options.deaths);
    let detection = detection::run(bench, options.deaths);
    match options.case {
        Some(Case::Answers) => answers.await,
        Some(Case::Detection) => detection.await,
        // Both measurements spend nearly all their time waiting, so they can run concurrently.
        None => tokio::try_join!(answers, detection).map(drop),
    }
}

async fn measure(bench: &Bench, deaths: usize) -> Result<()> {
    let mut starts = Vec::new();
    // In these clusters, the servers and the client agents run the same program.
    for program in bench.programs()? {
        starts.push(start(bench, program.name, program, program, deaths));
    }
    if let Some(consul) = bench.consul()? {
        let name = "Consul's agents, herald's servers";
        starts.push(start(bench, name, &bench.herald, consul, deaths));
    }
    let mut clusters = try_join_all(starts).await?;

    let title = format!("{deaths} agents: median (range)");
    let mut table = Table::new(title, clusters.iter().map(|cluster| cluster.name));
    // `side_by_side` runs `deaths` rounds, each in all clusters concurrently. The round number
    // selects the victim.
    let restarts = side_by_side(deaths, &mut clusters, restart).await?;
    for (fault, title, target) in FAULTS {
        let inject = async |cluster: &mut Cluster, victim| {
            inject(cluster, victim, fault, Instance::OneOfTwo).await
        };
        let results = side_by_side(deaths, &mut clusters, inject).await?;
        let cells = results.iter().map(|samples| samples.median_and_range(|time| *time));
        let title = format!("{title}: time until the instance leaves the answers");
        table.row(title, cells).target(target);
    }

    let delay = restart_delay();
    let title = format!("restarted after {delay:?}: time until the instance is in answers again");
    let cells =
        restarts.iter().map(|samples| samples.median_and_range(|restart| restart.back_after));
    table.row(title, cells).target("<= 0.5 s");
    let title = "… failed lookups of a single-instance service during the restart";
    table
        .fraction(title, &restarts, |restart| restart.failed_lookups, |restart| restart.lookups)
        .target("0");
    table.print();
    Ok(())
}

/// Starts three servers, `victims` client agents that will be made to fail, and one more client
/// agent as an observer. `name` is the heading of the cluster's column.
///
/// A victim named `NAME` has an instance of the service `NAME` and the only instance of the service
/// `only-NAME`. The observer is the last client, and has a second instance of each service `NAME`.
pub(super) async fn start(
    bench: &Bench,
    name: &'static str,
    server_program: &Program,
    client_program: &Program,
    victims: usize,
) -> Result<Cluster> {
    let mut cluster = Cluster::start(bench, server_program, 3).await?;
    cluster.name = name;
    let names = (0..victims).map(client_name).collect_vec();
    for name in &names {
        cluster.add_client(bench, client_program, &[name.clone(), format!("only-{name}")])?;
    }
    cluster.add_client(bench, client_program, &names)?;

    for name in &names {
        wait_for_instances(&cluster, name, 2).await?;
        wait_for_instances(&cluster, &format!("only-{name}"), 1).await?;
    }
    Ok(cluster)
}

/// The time that a supervisor takes to restart an agent.
fn restart_delay() -> Duration {
    Duration::from_secs(full_or_smoke(3, 1))
}

/// Kills an agent and restarts it as a supervisor would. Meanwhile, counts the failed lookups of
/// the service whose only instance is on that agent.
async fn restart(cluster: &mut Cluster, victim: usize) -> Result<Restart> {
    let service = format!("only-{}", client_name(victim));
    cluster.clients[victim].daemon.process.kill()?;
    let while_down = count_lookups(cluster, &service, restart_delay()).await;

    cluster.clients[victim].daemon.process.restart()?;
    // Keep counting during the first moments after the start.
    let counting = count_lookups(cluster, &service, restart_delay() / 3);
    let (back_after, while_starting) = tokio::join!(wait_until_back(cluster, victim), counting);
    Ok(Restart {
        back_after: back_after?,
        lookups: while_down.total + while_starting.total,
        failed_lookups: while_down.failed + while_starting.failed,
    })
}

/// Repeatedly looks up `service` at each of the [`observers`], for `time`. A lookup fails unless it
/// finds exactly one instance.
async fn count_lookups(cluster: &Cluster, service: &str, time: Duration) -> Lookups {
    let start = monotonic();
    let mut lookups = Lookups::default();
    while start.elapsed() < time {
        for agent in observers(cluster) {
            lookups.total += 1;
            if expect_instances(agent, service, 1).await.is_err() {
                lookups.failed += 1;
            }
        }
        sleep(full_or_smoke(3, 20) * POLL_INTERVAL).await;
    }
    lookups
}

/// Injects `fault` into the client agent with the index `victim`, and then restores the agent.
/// Returns how long `instance` remained in answers after the fault.
pub(super) async fn inject(
    cluster: &mut Cluster,
    victim: usize,
    fault: Fault,
    instance: Instance,
) -> Result<Duration> {
    let agent = &mut cluster.clients[victim];
    let ip = agent.ip;
    // `remaining` is the number of instances that the service has without the victim.
    let (service, remaining) = match instance {
        Instance::OneOfTwo => (agent.name.clone(), 1),
        Instance::Only => (format!("only-{}", agent.name), 0),
    };
    let rules = match fault {
        Fault::ContainerGone => format!("ip daddr {ip} drop;"),
        Fault::Vanished => format!("ip daddr {ip} drop; ip saddr {ip} drop;"),
        Fault::Killed | Fault::Frozen => String::new(),
    };
    // Each victim has its own nftables table, because several clusters have faults at once.
    let table = format!("table ip fault{}", ip.to_bits());

    // Wait a random time, so that faults are not synchronized with the periodic failure detection
    // probes.
    sleep(Duration::from_secs_f64(full_or_smoke(rand::random(), 0.0))).await;
    let chain = format!("chain input {{ type filter hook input priority 0; {rules} }}");
    nft(format!("{table} {{ {chain}; }}")).await?;

    let start = monotonic();
    match fault {
        Fault::Killed | Fault::ContainerGone => agent.daemon.process.kill()?,
        // The drop rules do not match connections that the agent opens from another source address.
        // A dead machine would open none, so a vanished agent is also stopped.
        Fault::Vanished | Fault::Frozen => agent.daemon.process.signal(Signal::SIGSTOP)?,
    }
    wait_for_instances(cluster, &service, remaining).await?;
    let answered_for = start.elapsed();

    nft(format!("delete {table}")).await?;
    cluster.clients[victim].daemon.process.restart()?;
    wait_until_back(cluster, victim).await?;
    Ok(answered_for)
}

/// Runs an `nft` command on a blocking thread, because the other clusters are being timed on the
/// current thread.
async fn nft(command: String) -> Result<()> {
    spawn_blocking(move || output(&["nft", &command]).map(drop)).await?
}

/// Waits for a restarted agent. Returns the time from when its HTTP port opens until its instance
/// is in answers again.
async fn wait_until_back(cluster: &Cluster, victim: usize) -> Result<Duration> {
    let agent = &cluster.clients[victim];
    let connected = retry(TIMEOUT, POLL_INTERVAL, async || agent.connect().await).await;
    connected.with_context(|| agent.daemon.log_tail())?;
    let start = monotonic();
    wait_for_instances(cluster, &agent.name, 2).await?;
    Ok(start.elapsed())
}

/// Waits until each of the [`observers`] has exactly `count` healthy instances of `service`.
async fn wait_for_instances(cluster: &Cluster, service: &str, count: usize) -> Result<()> {
    // A smoke run only checks that the measurement works. It polls less often, because polling
    // would otherwise use most of its CPU time.
    let interval = full_or_smoke(1, 10) * POLL_INTERVAL;
    for agent in observers(cluster) {
        let has_instances = async || expect_instances(agent, service, count).await;
        retry(TIMEOUT, interval, has_instances).await.context(cluster.name)?;
    }
    Ok(())
}

/// Returns the agents that stay alive: the servers and the last client agent.
fn observers(cluster: &Cluster) -> impl Iterator<Item = &Agent> {
    cluster.servers.iter().chain(cluster.clients.last())
}

/// Succeeds if the agent has exactly `count` healthy instances, in DNS and over HTTP.
async fn expect_instances(agent: &Agent, service: &str, count: usize) -> Result<()> {
    agent.expect_addresses(service, count).await?;
    let path = format!("/v1/health/service/{service}?passing&stale");
    let found = agent.list(&path).await?.len();
    ensure!(found == count, "{}{path} has {found} instances, not {count}", agent.http());
    Ok(())
}
