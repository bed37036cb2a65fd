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
//! `--smoke` runs a scaled-down version of a scenario. Reported CPU times include the simulated
//! network.

#![expect(clippy::print_stdout, reason = "the simulator prints its results")]

mod network;
mod properties;
mod scenarios;
#[cfg(test)]
mod tests;

use std::alloc::System;
use std::process::ExitCode;
use std::time::Duration;

use network::{META_BYTES, Network, Traffic};
use properties::{Property, RunStats};
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};

use herald_gossip::swim::SwimConfig;
use herald_runtime::clock;

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

fn main() -> ExitCode {
    let smoke = std::env::args().any(|argument| argument == "--smoke");
    let result = match std::env::args().nth(1).as_deref() {
        Some("loss") if smoke => loss(10, Duration::from_secs(30)),
        Some("loss") => loss(100, Duration::from_secs(3_600)),
        Some("large") => large(if smoke { 100 } else { 10_000 }),
        _ => return properties_and_costs(smoke),
    };
    let result = result.inspect_err(|error| println!("failed: {error}"));
    ExitCode::from(u8::from(result.is_err()))
}

/// Counts the live members that packet loss would wrongly remove from DNS answers, with and without
/// fast probing. With fast probing, the servers ping any member that misses an ack. If it does not
/// answer, they mark it unreachable without waiting for gossip to declare it dead.
fn loss(count: usize, time: Duration) -> Result<(), String> {
    println!(
        "{count} members, 20 % loss, up to 100 ms each way; for each of ten runs of {time:?}:"
    );
    for (title, fast_probing) in [("gossip alone", false), ("with fast probing", true)] {
        let run = |seed| scenarios::lossy(seed, count, time, fast_probing);
        let mut pools: Vec<_> = (0..10).map(run).collect();
        let per_run = |metric: fn(&Network) -> usize| pools.iter().map(metric).collect::<Vec<_>>();
        println!("{title}");
        println!(
            "  members that the leader declared dead {:?}",
            per_run(|it| it.false_deaths_at_leader)
        );
        println!(
            "  members that any node declared dead {:?}",
            per_run(|it| it.last_declared_dead.len())
        );
        println!(
            "  unreachable marks {:?}",
            per_run(|it| it.unreachable_marks.active.len() + it.unreachable_marks.cleared.len())
        );
        println!("  packets in the first run {}", pools[0].traffic.packets);
        if fast_probing {
            let times: Result<Vec<_>, _> =
                pools.iter_mut().map(scenarios::false_unreachable_marks).collect();
            print_times("wrongly marked unreachable: cleared after", times?.concat());
        }
    }
    Ok(())
}

/// Measures the cost of a steady rate of failures in a large pool.
fn large(count: usize) -> Result<(), String> {
    let (start, minutes) = (clock::monotonic(), 2);
    let attrition = scenarios::attrition(3, count, minutes)?;
    println!(
        "{count} members, 1 % fail in each of {minutes} minutes: no survivor dead or marked unreachable"
    );
    print_cost(count, Duration::from_secs(60) * minutes, attrition.traffic, start.elapsed());
    print_times("marked unreachable after", attrition.unreachable_after);
    print_times("declared dead by all after", attrition.declared_dead_after);
    Ok(())
}

fn print_times(title: &str, mut times: Vec<Duration>) {
    times.sort_unstable();
    let count = times.len();
    let [median, p99, longest] = [count / 2, count * 99 / 100, count - 1].map(|at| times[at]);
    println!("  {title}: median {median:.2?}, p99 {p99:.2?}, longest {longest:.2?}, of {count}");
}

/// Checks every property. Unless a seed is given on the command line, also measures a join storm
/// (all members joining at once) and the cost of an idle pool.
fn properties_and_costs(smoke: bool) -> ExitCode {
    let seed = std::env::args().find_map(|argument| argument.parse().ok());
    let mut failed = false;
    println!(
        "{:50} {:>6} {:>9} {:>9} {:>9} {:>7} {:>7}",
        "property", "runs", "mean", "greatest", "bound", "deaths", "refuted"
    );
    // Pair each property with its number of runs.
    for (property, runs) in properties::ALL.into_iter().zip([2_000, 2_000, 500]) {
        let runs = if smoke { 1 } else { runs };
        let seeds = seed.map_or(0..runs, |seed| seed..seed + 1);
        failed |= !check_property(property, seeds);
    }
    if seed.is_none() {
        let results = [storm(if smoke { 30 } else { 1_000 }), cost(if smoke { 20 } else { 200 })];
        for error in results.into_iter().filter_map(Result::err) {
            println!("failed: {error}");
            failed = true;
        }
    }
    ExitCode::from(u8::from(failed))
}

/// Runs a property with each seed and prints a summary line. Returns whether it held.
fn check_property((name, property): Property, seeds: std::ops::Range<u64>) -> bool {
    let mut runs = 0_u32;
    let mut total = RunStats::default();
    let mut greatest = RunStats::default();
    for seed in seeds {
        let run = match property(seed) {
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
fn storm(count: usize) -> Result<(), String> {
    let start = clock::monotonic();
    let (mut network, took) = scenarios::storm(1, count)?;
    println!("\n{count} members join within 2 s: converged after {took:?}");
    print_cost(count, took, network.traffic, start.elapsed());
    network.run_for(Duration::from_secs(60));
    idle_minute(&mut network)?;
    if network.false_deaths != 0 {
        return Err(format!("{} false deaths in a storm", network.false_deaths));
    }
    Ok(())
}

/// Runs an idle pool for one minute and prints its traffic and CPU cost.
fn idle_minute(network: &mut Network) -> Result<(), String> {
    let minute = Duration::from_secs(60);
    network.traffic = Traffic::default();
    let start = clock::monotonic();
    network.run_for(minute);
    let elapsed = start.elapsed();
    println!("an idle minute of {} members", network.len());
    print_cost(network.len(), minute, network.traffic, elapsed);
    network.check_converged()
}

/// Measures the memory and traffic per member in a pool of typical size.
fn cost(count: usize) -> Result<(), String> {
    println!();
    let region = Region::new(ALLOCATOR);
    let mut network = Network::new(2, SwimConfig::lan(), count, META_BYTES);
    for member_index in 1..count {
        network.join(
            member_index,
            0,
            Duration::from_millis(10) * u32::try_from(member_index).unwrap_or(0),
        );
    }
    let step = Duration::from_secs(1);
    network.run_until(Duration::from_secs(300), step, Network::check_converged)?;
    // Let the broadcast queues drain, so that the steady state is measured.
    network.run_for(Duration::from_secs(60));
    let allocated = region.change();
    let bytes = allocated.bytes_allocated.saturating_sub(allocated.bytes_deallocated);
    idle_minute(&mut network)?;
    let per_member = bytes / count;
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
