//! Runs many seeds, one on each core, and sums up what they have reached.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::sched::{CpuSet, sched_getaffinity};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;
use nix::unistd::Pid;
use parking_lot::Mutex;

use crate::process::{Run, pin_to};

/// The options of `search`.
#[derive(clap::Args)]
pub(crate) struct Options {
    /// Seeds and ranges of seeds, as in `7 100..200`. A range excludes its end.
    #[arg(required = true, value_parser = parse_seeds)]
    seeds: Vec<std::ops::Range<u64>>,
    /// Runs each seed a second time, with logging on, and fails if the traces differ.
    #[arg(long)]
    twice: bool,
    /// Starts no more seeds after this many seconds of CPU time.
    #[arg(long)]
    cpu_seconds: Option<u64>,
    /// Starts no more seeds after the first failure.
    #[arg(long)]
    fail_fast: bool,
    /// Runs at most this many seeds at a time. Default: one for each core.
    #[arg(long)]
    jobs: Option<usize>,
    /// Skips the seeds that do not choose one datacenter with this many agents.
    #[arg(long, num_args = 2, value_names = ["SERVERS", "CLIENTS"])]
    agents: Option<Vec<usize>>,
}

/// The sums over all seeds that have run.
#[derive(Default)]
struct Totals {
    seeds: usize,
    failed: Vec<u64>,
    simulated: Duration,
    counts: BTreeMap<String, u64>,
}

/// Runs the seeds, and returns whether all have passed.
pub(crate) fn search(options: &Options) -> Result<bool> {
    let allowed = sched_getaffinity(Pid::from_raw(0))?;
    let cores = (0..CpuSet::count()).filter(|core| allowed.is_set(*core) == Ok(true));
    let next_position = AtomicUsize::new(0);
    let totals = Mutex::new(Totals::default());

    let work = |core| -> Result<()> {
        pin_to(core)?;
        while !should_stop(options, &totals.lock())? {
            let position = next_position.fetch_add(1, Ordering::Relaxed);
            let Some(seed) = options.seeds.iter().cloned().flatten().nth(position) else {
                break;
            };
            if is_selected(options, seed) {
                run_seed(seed, options.twice, &totals)?;
            }
        }
        Ok(())
    };
    thread::scope(|scope| {
        let cores = cores.take(options.jobs.unwrap_or(usize::MAX));
        let workers: Vec<_> = cores.map(|core| scope.spawn(move || work(core))).collect();
        workers.into_iter().try_for_each(|worker| worker.join().expect("a worker does not panic"))
    })?;

    let Totals { seeds, mut failed, simulated, counts } = totals.into_inner();
    for (event, count) in counts {
        println!("{count:9} {event}");
    }
    let simulated = simulated.as_secs_f64();
    let cpu = cpu_time()?.as_secs_f64();
    failed.sort_unstable();
    println!(
        "{seeds} seeds, {simulated:.0} s simulated in {cpu:.0} s of CPU time ({:.1} to 1); failed: {failed:?}",
        simulated / cpu
    );
    Ok(failed.is_empty())
}

fn is_selected(options: &Options, seed: u64) -> bool {
    let Some(agents) = &options.agents else {
        return true;
    };
    let cluster = herald_sim::cluster_of(seed);
    !cluster.has_secondary && *agents == [cluster.servers, cluster.clients]
}

fn should_stop(options: &Options, totals: &Totals) -> Result<bool> {
    let used_seconds = cpu_time()?.as_secs();
    let is_out_of_time = options.cpu_seconds.is_some_and(|limit| used_seconds >= limit);
    Ok(is_out_of_time || (options.fail_fast && !totals.failed.is_empty()))
}

fn run_seed(seed: u64, twice: bool, totals: &Mutex<Totals>) -> Result<()> {
    let run = Run { seed, faults: None };
    let report = run.in_new_process(&[])?;
    let mut simulated = report.simulated;
    let mut has_failed = report.violation.is_some();
    if has_failed {
        println!("seed {seed}: {report}\nherald-sim {run} --shrink\n");
    }
    if twice {
        let second = run.in_new_process(&["--log", "debug"])?;
        simulated += second.simulated;
        if second.trace != report.trace {
            println!("seed {seed}: the traces are {:016x} and {:016x}", report.trace, second.trace);
            has_failed = true;
        }
    }

    let mut totals = totals.lock();
    totals.seeds += 1;
    totals.simulated += simulated;
    if has_failed {
        totals.failed.push(seed);
    }
    for (event, count) in report.counts {
        *totals.counts.entry(event).or_default() += count;
    }
    Ok(())
}

/// Returns the CPU time of the runs that have ended.
fn cpu_time() -> Result<Duration> {
    let usage = getrusage(UsageWho::RUSAGE_CHILDREN)?;
    let microseconds = (usage.user_time() + usage.system_time()).num_microseconds();
    Ok(Duration::from_micros(microseconds.unsigned_abs()))
}

fn parse_seeds(text: &str) -> Result<std::ops::Range<u64>> {
    let Some((start, end)) = text.split_once("..") else {
        let seed: u64 = text.parse()?;
        return Ok(seed..seed.checked_add(1).context("the seed is too large")?);
    };
    let seeds = start.parse()?..end.parse()?;
    ensure!(!seeds.is_empty(), "the range is empty");
    Ok(seeds)
}
