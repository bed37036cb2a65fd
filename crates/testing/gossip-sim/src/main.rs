//! Runs gossip pools on a simulated network, in one thread and from a seed.
//!
//! `cargo run --release -p herald-gossip-sim -- [SCENARIO] [--smoke]`
//!
//! | scenario | what is run |
//! |---|---|
//! | none | each property with many seeds, a join storm of 1,000 members, and the cost of a pool of 200 |
//! | a number | each property with that number as the seed, to reproduce a failure |
//! | `loss` | ten simulated hours with 20 % packet loss |
//! | `large` | 10,000 members, of which 1 % die each minute; takes 19 GB of memory |
//!
//! A property is a claim about a pool that must hold for every seed. In a join storm, all members
//! join at once. `--smoke` runs a scaled-down version of a scenario. Reported CPU times include the
//! simulated network.

#![expect(clippy::print_stdout, reason = "the simulator prints its results")]

mod network;
mod properties;
mod scenarios;
#[cfg(test)]
mod tests;

use std::alloc::System;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use network::{META_BYTES, Network, Traffic};
use properties::{Property, RunStats};
use scenarios::{Detection, Storm};
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};

use herald_gossip::swim::SwimConfig;
use herald_runtime::clock;

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const MINUTE: Duration = Duration::from_secs(60);

/// The command line.
#[derive(Debug, Default, PartialEq, Eq)]
struct Arguments {
    scenario: Option<Scenario>,
    smoke: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum Scenario {
    Seed(u64),
    Loss,
    Large,
}

impl Arguments {
    /// Parses the arguments after the program's name. Returns `None` if one is unknown, or if there
    /// is more than one scenario.
    fn parse(words: impl Iterator<Item = String>) -> Option<Self> {
        let mut arguments = Self::default();
        for word in words {
            match word.as_str() {
                "--smoke" => arguments.smoke = true,
                _ if arguments.scenario.is_some() => return None,
                "loss" => arguments.scenario = Some(Scenario::Loss),
                "large" => arguments.scenario = Some(Scenario::Large),
                seed => arguments.scenario = Some(Scenario::Seed(seed.parse().ok()?)),
            }
        }
        Some(arguments)
    }
}

fn main() -> ExitCode {
    let Some(Arguments { scenario, smoke }) = Arguments::parse(std::env::args().skip(1)) else {
        eprintln!("usage: herald-gossip-sim [SEED | loss | large] [--smoke]");
        return ExitCode::FAILURE;
    };
    let result = match scenario {
        None => return properties_and_costs(None, smoke),
        Some(Scenario::Seed(seed)) => return properties_and_costs(Some(seed), smoke),
        Some(Scenario::Loss) if smoke => loss(10, Duration::from_secs(30)),
        Some(Scenario::Loss) => loss(100, Duration::from_secs(3_600)),
        Some(Scenario::Large) => large(if smoke { 100 } else { 10_000 }),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            println!("failed: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Counts the live members that packet loss would wrongly remove from DNS answers, with and without
/// fast probing. With fast probing, the servers ping any member that misses an ack. If it does not
/// answer, they mark it unreachable without waiting for gossip to declare it dead.
///
/// Each of the ten runs simulates a pool of `count` members for `time`.
fn loss(count: usize, time: Duration) -> Result<()> {
    println!(
        "{count} members, 20 % loss, up to 100 ms each way; for each of ten runs of {time:?}:"
    );
    for detection in [Detection::GossipAlone, Detection::FastProbing] {
        let mut pools: Vec<_> =
            (0..10).map(|seed| scenarios::lossy(seed, count, time, detection)).collect();

        match detection {
            Detection::GossipAlone => println!("gossip alone"),
            Detection::FastProbing => println!("with fast probing"),
        }
        print_per_run("members that the leader declared dead", &pools, |pool| {
            pool.false_deaths_at_leader
        });
        print_per_run("members that any node declared dead", &pools, |pool| {
            pool.last_declared_dead.len()
        });
        print_per_run("unreachable marks", &pools, |pool| {
            pool.unreachable_marks.active.len() + pool.unreachable_marks.cleared.len()
        });
        println!("  packets in the first run {}", pools[0].traffic.packets);

        if detection == Detection::FastProbing {
            let mut times = Vec::new();
            for pool in &mut pools {
                times.extend(scenarios::false_unreachable_marks(pool)?);
            }
            print_times("wrongly marked unreachable: cleared after", times);
        }
    }
    Ok(())
}

/// Prints the value of `metric` for each pool.
fn print_per_run(title: &str, pools: &[Network], metric: fn(&Network) -> usize) {
    let values: Vec<_> = pools.iter().map(metric).collect();
    println!("  {title} {values:?}");
}

/// Measures the cost of a steady rate of failures in a large pool.
fn large(count: usize) -> Result<()> {
    let minutes = 2;
    let start = clock::monotonic();
    let seed = 3;
    let attrition = scenarios::attrition(seed, count, minutes)?;
    println!(
        "{count} members, 1 % fail in each of {minutes} minutes: no survivor dead or marked unreachable"
    );
    print_cost(count, MINUTE * minutes, attrition.traffic, start.elapsed());
    print_times("marked unreachable after", attrition.unreachable_after);
    print_times("declared dead by all after", attrition.declared_dead_after);
    Ok(())
}

fn print_times(title: &str, mut times: Vec<Duration>) {
    times.sort_unstable();
    let count = times.len();
    let median = times[count / 2];
    let p99 = times[count * 99 / 100];
    let longest = times[count - 1];
    println!("  {title}: median {median:.2?}, p99 {p99:.2?}, longest {longest:.2?}, of {count}");
}

/// Checks every property. Unless a seed is given on the command line, also measures a join storm
/// (all members joining at once) and the cost of an idle pool.
fn properties_and_costs(chosen_seed: Option<u64>, smoke: bool) -> ExitCode {
    let mut failed = false;
    println!(
        "{:50} {:>6} {:>9} {:>9} {:>9} {:>7} {:>7}",
        "property", "runs", "mean", "greatest", "bound", "deaths", "refuted"
    );
    for property in &properties::ALL {
        let seeds = match chosen_seed {
            Some(seed) => seed..seed + 1,
            None if smoke => 0..1,
            None => 0..property.runs,
        };
        if !check_property(property, seeds) {
            failed = true;
        }
    }

    if chosen_seed.is_none() {
        let storm_members = if smoke { 30 } else { 1_000 };
        let idle_members = if smoke { 20 } else { 200 };
        let results = [storm(storm_members), cost(idle_members)];
        for error in results.into_iter().filter_map(Result::err) {
            println!("failed: {error}");
            failed = true;
        }
    }
    if failed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// Runs a property with each seed and prints a summary line. Returns whether it held.
fn check_property(property: &Property, seeds: std::ops::Range<u64>) -> bool {
    let name = property.name;
    let mut runs = 0_u32;
    let mut total = RunStats::default();
    let mut greatest = RunStats::default();
    for seed in seeds {
        let run = match (property.check)(seed) {
            Ok(run) => run,
            Err(error) => {
                println!("failed: {name}: {error}");
                println!("repeat with: cargo run -p herald-gossip-sim -- {seed}");
                return false;
            }
        };
        runs += 1;
        total.took += run.took;
        total.false_deaths += run.false_deaths;
        total.refutations += run.refutations;
        greatest.took = greatest.took.max(run.took);
        greatest.bound = greatest.bound.max(run.bound);
    }

    let mean = total.took.as_secs_f64() / f64::from(runs.max(1));
    println!(
        "{name:50} {runs:>6} {mean:>7.1} s {:>7.1} s {:>7.1} s {:>7} {:>7}",
        greatest.took.as_secs_f64(),
        greatest.bound.as_secs_f64(),
        total.false_deaths,
        total.refutations,
    );
    true
}

/// Runs a join storm, in which all members join through member 0 within two seconds.
fn storm(count: usize) -> Result<()> {
    let start = clock::monotonic();
    let seed = 1;
    let Storm { mut network, took } = scenarios::storm(seed, count)?;
    println!("\n{count} members join within 2 s: converged after {took:?}");
    print_cost(count, took, network.traffic, start.elapsed());
    // Let the broadcast queues drain, so that the steady state is measured.
    network.run_for(MINUTE);
    idle_minute(&mut network)?;
    if network.false_deaths != 0 {
        bail!("{} false deaths in a storm", network.false_deaths);
    }
    Ok(())
}

/// Runs an idle pool for one minute and prints its traffic and CPU cost.
fn idle_minute(network: &mut Network) -> Result<()> {
    network.traffic = Traffic::default();
    let start = clock::monotonic();
    network.run_for(MINUTE);
    let elapsed = start.elapsed();
    println!("an idle minute of {} members", network.len());
    print_cost(network.len(), MINUTE, network.traffic, elapsed);
    network.check_converged()
}

/// Measures the memory and traffic per member in a pool of typical size.
fn cost(count: usize) -> Result<()> {
    println!();
    let region = Region::new(ALLOCATOR);
    let seed = 2;
    let mut network = Network::new(seed, SwimConfig::lan(), count, META_BYTES);
    // The members join through member 0, one every 10 ms.
    for member_index in 1..count {
        let after = Duration::from_millis(10) * u32::try_from(member_index).unwrap_or(0);
        network.join(member_index, 0, after);
    }
    let step = Duration::from_secs(1);
    network.run_until(Duration::from_secs(300), step, Network::check_converged)?;

    // Let the broadcast queues drain, so that the steady state is measured.
    network.run_for(MINUTE);
    let allocated = region.change();
    let bytes = allocated.bytes_allocated.saturating_sub(allocated.bytes_deallocated);
    idle_minute(&mut network)?;

    let per_member = bytes / count;
    // Each member knows all `count` nodes.
    println!("memory: {per_member} bytes per member, {} per known node", per_member / count);
    Ok(())
}

/// Prints a pool's cost per member and simulated second. `time` is the simulated time, and
/// `elapsed` is the real time that the simulation took.
fn print_cost(count: usize, time: Duration, traffic: Traffic, elapsed: Duration) {
    #[expect(clippy::cast_precision_loss, reason = "only for display")]
    let per_member_second = |total: u64| total as f64 / count as f64 / time.as_secs_f64();
    let nanos = u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX);
    println!(
        "  per member and second: {:.1} packets, {:.1} messages, {:.0} bytes; {:.2} streams, \
         {:.0} bytes; {:.1} us of time",
        per_member_second(traffic.packets),
        per_member_second(traffic.messages),
        per_member_second(traffic.packet_bytes),
        per_member_second(traffic.streams),
        per_member_second(traffic.stream_bytes),
        per_member_second(nanos) / 1_000.0,
    );
}
