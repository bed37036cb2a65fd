//! Measures DNS over UDP at half of its saturation rate (the most that the agent can answer), first
//! alone and then while the agent is flooded with other requests.
//!
//! The agent is a single-server cluster with its Raft log on disk, and all its threads run on one
//! core. The measured load and the floods share another core. The measured load sleeps between
//! sends. The TCP, HTTP and RPC floods, which are in the submodule `streams`, have idle scheduling
//! priority. Those floods run only during the sleeps, so they cannot delay the measured load.

mod recursor;
mod streams;

use std::net::UdpSocket;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use herald_runtime::clock::monotonic;

use self::streams::Priority;
use super::QUESTION;
use super::generator::{Generator, LoadStats};
use crate::agent::{Agent, Launch};
use crate::bench::{Bench, full_or_smoke};
use crate::daemon::number_after;
use crate::stats::{per_second, percent_of_core};
use crate::table::Table;
use crate::time::seconds;

/// Number of instances of `web`, the service that the measured load and the floods read.
const WEB_INSTANCES: usize = 3;
/// The measured load's share of the saturation rate.
const MEASURED_SHARE: f64 = 0.5;
/// The rate of queries for outside names (names that the agent forwards to its recursor), as a
/// fraction of the saturation rate. These queries share a queue with the measured queries, so an
/// unlimited rate would only repeat the `saturation` measurement.
const OUTSIDE_SHARE: f64 = 0.1;
/// Time allowed for the floods to open their connections and to reach the agent's limit on
/// concurrent forwarded queries.
const WARM_UP: Duration = Duration::from_millis(500);

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Seconds without floods, and seconds with them
    #[arg(long = "seconds", value_parser = seconds, default_value = full_or_smoke("30", "1"))]
    time: Duration,
    /// The floods to run
    #[arg(long, value_delimiter = ',', default_value = "tcp,http,rpc,recursor")]
    floods: Vec<Flood>,
    /// More configuration for the agent, such as `dns_config { worker_priority = 0 }`
    #[arg(long)]
    hcl: Option<String>,
}

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
enum Flood {
    /// DNS over TCP
    Tcp,
    /// Reads and registrations over HTTP
    Http,
    /// Reads and registrations over the agent RPC
    Rpc,
    /// Queries that the agent forwards to a recursor that never responds
    Recursor,
}

/// The outcomes of one kind of flooding request.
#[derive(Default)]
struct Tally {
    name: &'static str,
    succeeded: usize,
    failed: usize,
    first_error: Option<String>,
    elapsed: Duration,
}

impl Tally {
    fn new(name: &'static str) -> Self {
        Self { name, ..Self::default() }
    }

    /// Records `count` failures. `error` describes them, and is kept only for the first failure.
    fn fail(&mut self, count: usize, error: impl FnOnce() -> String) {
        self.failed += count;
        if count > 0 {
            self.first_error.get_or_insert_with(error);
        }
    }
}

/// One period of the measured load.
struct Phase {
    stats: LoadStats,
    agent_cpu: Duration,
    elapsed: Duration,
    before: Counters,
    after: Counters,
}

/// Monotonically increasing counters.
struct Counters {
    /// Queries that the agent discarded because they had waited too long.
    agent_shed: u64,
    /// Queries that the kernel dropped at the agent's socket.
    agent_drops: u64,
    /// Responses that the kernel dropped at the load generator's sockets.
    load_drops: usize,
    /// CPU ticks that the hypervisor gave to other virtual machines (steal time).
    stolen_ticks: u64,
    /// CPU ticks of every kind, including idle and stolen ticks.
    all_ticks: u64,
}

pub(crate) async fn run(bench: &Bench, options: &Options) -> Result<()> {
    bench.pin_load()?;
    // The recursor's socket is bound but never responds. Because it is bound, the kernel sends no
    // ICMP error either.
    let recursor = UdpSocket::bind((bench.new_address(), 0))?;
    let recursor_flag = format!("-recursor={}", recursor.local_addr()?);
    let mut launch = Launch::new("bench", &["-server", "-bootstrap", &recursor_flag]).pinned(bench);
    if let Some(hcl) = &options.hcl {
        launch.flags.push(format!("-hcl={hcl}"));
    }
    let agent = Agent::start_single(bench, &bench.herald, launch).await?;
    let instance = |node| {
        let service = json!({"Service": "web", "Port": 8_080});
        let name = format!("node-{node}");
        let address = format!("10.0.1.{node}");
        json!({"Node": name, "Address": address, "Service": service})
    };
    agent.register_all(WEB_INSTANCES, instance).await?;

    let mut generator = Generator::new(agent.dns(), QUESTION)?;
    let saturation = highest_saturation_rate(&mut generator, options.time)?;
    println!("Saturation: {saturation:.0} responses/s.");
    let rate = MEASURED_SHARE * saturation;
    let quiet = measure(&agent, &mut generator, rate, options.time).await?;

    let stop = CancellationToken::new();
    // A smoke run only checks that the measurement works. It does not give the floods idle
    // priority, because on a busy machine they would never be scheduled.
    let priority = if bench.smoke { Priority::Normal } else { Priority::Idle };
    let mut threads = vec![streams::spawn(&agent, &options.floods, priority, stop.clone())];
    if options.floods.contains(&Flood::Recursor) {
        let dns = agent.dns();
        let rate = OUTSIDE_SHARE * saturation;
        let stop = stop.clone();
        threads.push(std::thread::spawn(move || recursor::flood(dns, &recursor, rate, &stop)));
    }

    tokio::time::sleep(WARM_UP).await;
    // Stop the floods before returning any error of this measurement.
    let flooded = measure(&agent, &mut generator, rate, options.time).await;
    stop.cancel();
    let mut tallies = Vec::new();
    for thread in threads {
        tallies.extend(thread.join().expect("a flood does not panic")?);
    }

    print_phases(options.time, &[quiet, flooded?]);
    print_floods(&tallies);
    for tally in tallies {
        // If every request of a flood failed, the results do not show the effect of that flood.
        let name = tally.name;
        ensure!(tally.succeeded > 0 || tally.failed == 0, "every request failed: {name}");
    }
    Ok(())
}

/// Measures the saturation rate several times, and returns the highest result.
///
/// [`Generator::saturation_rate`] sends new queries only as responses arrive. A single stall makes
/// the agent drop queries, which lowers one result far below the true rate.
fn highest_saturation_rate(generator: &mut Generator, time: Duration) -> Result<f64> {
    // The five runs together take as long as one phase, but at most ten seconds.
    let time_per_run = time.min(Duration::from_secs(10)) / 5;
    let mut highest = 0.0_f64;
    for _ in 0..full_or_smoke(5, 2) {
        highest = highest.max(generator.saturation_rate(time_per_run)?);
    }
    Ok(highest)
}

async fn measure(
    agent: &Agent,
    generator: &mut Generator,
    rate: f64,
    time: Duration,
) -> Result<Phase> {
    let before = Counters::read(agent, generator).await?;
    let cpu_before = agent.daemon.cpu_time()?;
    let start = monotonic();
    let mut stats = LoadStats::default();
    generator.open_loop(rate, time, &mut stats)?;
    let agent_cpu = agent.daemon.cpu_time()?.saturating_sub(cpu_before);
    let elapsed = start.elapsed();

    generator.drain(&mut stats);
    let after = Counters::read(agent, generator).await?;
    Ok(Phase { stats, agent_cpu, elapsed, before, after })
}

impl Counters {
    async fn read(agent: &Agent, generator: &Generator) -> Result<Self> {
        let path = "/v1/agent/metrics?format=prometheus";
        let response = agent.connect().await?.get(path).await?;
        let metrics = str::from_utf8(response.body())?;
        // The newline skips the `# HELP` and `# TYPE` lines, which may also contain the name.
        let metric = |name| {
            number_after(&format!("\n{name} "), metrics)
                .with_context(|| format!("no metric {name}"))
        };

        let cpu = <procfs::KernelStats as procfs::CurrentSI>::current()?.total;
        let optional_ticks = [cpu.iowait, cpu.irq, cpu.softirq, cpu.steal].into_iter();
        let basic_ticks = cpu.user + cpu.nice + cpu.system + cpu.idle;
        Ok(Self {
            agent_shed: metric("herald_dns_shed_total{transport=\"udp\"}")?,
            agent_drops: metric("herald_dns_kernel_drops_total")?,
            load_drops: generator.kernel_drops()?,
            stolen_ticks: cpu.steal.unwrap_or_default(),
            all_ticks: basic_ticks + optional_ticks.flatten().sum::<u64>(),
        })
    }
}

impl Phase {
    /// Returns how much a counter grew during this phase.
    fn growth(&self, counter: fn(&Counters) -> u64) -> u64 {
        counter(&self.after) - counter(&self.before)
    }

    fn load_drops(&self) -> usize {
        self.after.load_drops - self.before.load_drops
    }
}

fn print_phases(time: Duration, phases: &[Phase; 2]) {
    let title = format!("UDP at half of saturation for {time:?}");
    let mut table = Table::new(title, ["no floods", "floods"]);
    let mut row = |title: &str, target, cell: fn(&Phase) -> String| {
        table.row(title, phases.iter().map(cell)).target(target);
    };
    row("queries/s", "", |phase| format!("{:.0}", per_second(phase.stats.sent, phase.elapsed)));
    row("sent", "", |phase| phase.stats.sent.to_string());
    row("lost by the agent", "0", |phase| {
        // A response that was dropped at the load generator's socket was not lost by the agent.
        let arrived = phase.stats.responses() + phase.load_drops();
        (phase.stats.sent.cast_signed() - arrived.cast_signed()).to_string()
    });
    row("answered with an error", "0", |phase| phase.stats.errors.to_string());
    row("latency: p50, p99, max", "p99 <= 10 ms", |phase| phase.stats.latencies.to_string());
    row("agent: % of a core", "", |phase| {
        format!("{:.0}", percent_of_core(phase.agent_cpu, phase.elapsed))
    });
    row("agent: shed, including outside names", "", |phase| {
        phase.growth(|counters| counters.agent_shed).to_string()
    });
    row("agent: kernel-dropped, including outside names", "", |phase| {
        phase.growth(|counters| counters.agent_drops).to_string()
    });
    row("machine: % of time stolen by its host", "", |phase| {
        let stolen_ticks = phase.growth(|counters| counters.stolen_ticks);
        let all_ticks = phase.growth(|counters| counters.all_ticks);
        (100 * stolen_ticks / all_ticks.max(1)).to_string()
    });
    row("load generator: responses dropped at its sockets", "0", |phase| {
        phase.load_drops().to_string()
    });
    row("load generator: longest lag behind its schedule", "", |phase| {
        format!("{:.2?}", phase.stats.max_lag)
    });
    table.print();
}

fn print_floods(tallies: &[Tally]) {
    let mut table = Table::new("flood", ["succeeded", "failed", "first error"]);
    for tally in tallies {
        let rate = format!("{:.0}/s", per_second(tally.succeeded, tally.elapsed));
        let error = tally.first_error.as_deref().unwrap_or_default().trim();
        table.row(tally.name, [&rate, &tally.failed.to_string(), error]);
    }
    table.print();
}
