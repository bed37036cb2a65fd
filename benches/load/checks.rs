//! The CPU and memory of an agent that runs many HTTP checks, and how late it starts them.
//!
//! The HTTP server that the checks query runs in this process and records when each request
//! arrives. The runs of one check should be an exact multiple of the interval apart. The delay of a
//! run is its offset from that schedule, relative to the most punctual run of the same check.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use itertools::Itertools;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use herald_runtime::clock::monotonic;
use herald_runtime::task::Tasks;

use crate::agent::{Agent, Launch};
use crate::bench::{Bench, Program, full_or_smoke};
use crate::rounds::interleave;
use crate::stats::{Latencies, micros_each, per_second, percent_of_core};
use crate::table::Table;
use crate::time::seconds;

/// Checks in one registration.
const BATCH: usize = 500;
/// Number of addresses on which the target server of the checks listens. With only one, connections
/// would run out of ephemeral ports.
const ADDRESSES: usize = 10;
const RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\nup";

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Rounds, each with a new agent
    #[arg(long, default_value_t = full_or_smoke(3, 1))]
    rounds: usize,
    /// Seconds measured in each round
    #[arg(long = "seconds", value_parser = seconds, default_value = full_or_smoke("60", "2"))]
    time: Duration,
    /// Number of checks
    #[arg(long, default_value_t = full_or_smoke(10_000, 100))]
    checks: usize,
    /// Seconds between two runs of a check
    #[arg(long, value_parser = seconds, default_value = full_or_smoke("10", "1"))]
    interval: Duration,
}

/// The results of one round for one program.
struct Sample {
    /// The delay of each run of a check, so its length is the number of runs.
    delays: Latencies,
    cpu: Duration,
    elapsed: Duration,
    /// The time that it took to register all checks.
    registration: Duration,
    /// The agent's resident memory before the checks are registered.
    empty_bytes: u64,
    /// The agent's resident memory at the end of the round.
    loaded_bytes: u64,
}

/// For each request received, the number of the check that sent it and its arrival time.
#[derive(Clone, Default)]
struct Arrivals(Arc<Mutex<Vec<(usize, Instant)>>>);

impl Arrivals {
    fn lock(&self) -> MutexGuard<'_, Vec<(usize, Instant)>> {
        self.0.lock().expect("the lock is never poisoned")
    }
}

pub(crate) async fn run(bench: &Bench, options: &Options) -> Result<()> {
    let mut programs = bench.programs()?;
    let measure = async |program: &mut &Program, _| measure(bench, options, program).await;
    let results = interleave(options.rounds, &mut programs, measure).await?;

    let title = format!("{} HTTP checks every {:?}", options.checks, options.interval);
    let mut table = Table::new(title, programs.iter().map(|program| program.name));
    table.median("runs/s", &results, |sample| per_second(sample.delays.len(), sample.elapsed));
    table
        .median("CPU, % of a core", &results, |sample| percent_of_core(sample.cpu, sample.elapsed));
    table.median("CPU per run, µs", &results, |sample| {
        micros_each(sample.cpu, sample.delays.len())
    });
    table.median("RSS without checks, MB", &results, |sample| sample.empty_bytes as f64 / 1e6);
    table.median("RSS with checks, MB", &results, |sample| sample.loaded_bytes as f64 / 1e6);
    table.latencies("start delay", &results, |sample| &sample.delays);
    let title = "time to register all checks, s";
    table.median(title, &results, |sample| sample.registration.as_secs_f64());
    table.print();
    Ok(())
}

async fn measure(bench: &Bench, options: &Options, program: &Program) -> Result<Sample> {
    let tasks = Tasks::new();
    let arrivals = Arrivals::default();
    let targets = serve(bench, &tasks, &arrivals).await?;
    let agent = Agent::start_single(bench, program, Launch::new("bench", &["-dev"])).await?;

    let empty_bytes = agent.daemon.resident_bytes()?;
    let start = monotonic();
    register(options, &agent, &targets).await?;
    let registration = start.elapsed();

    // The agent spreads the first runs of the checks over one interval. Wait until those runs are
    // over, with a margin of a fifth.
    tokio::time::sleep(options.interval.mul_f64(1.2)).await;
    arrivals.lock().clear();
    let cpu_before = agent.daemon.cpu_time()?;
    let start = monotonic();
    tokio::time::sleep(options.time).await;
    let sample = Sample {
        cpu: agent.daemon.cpu_time()?.saturating_sub(cpu_before),
        elapsed: start.elapsed(),
        delays: delays(&arrivals.lock(), options.interval),
        registration,
        empty_bytes,
        loaded_bytes: agent.daemon.resident_bytes()?,
    };

    let response = agent.get("/v1/agent/checks").await?;
    let checks = response.as_object().context("the checks are not an object")?;
    let passing = checks.values().filter(|check| check["Status"] == "passing").count();
    let runs = sample.delays.len();
    ensure!(
        runs > 0 && passing == options.checks,
        "{}: {runs} runs, and {passing} of {} checks pass",
        program.name,
        options.checks
    );
    tasks.stop(Duration::from_secs(1)).await;
    Ok(sample)
}

/// Registers the checks, which query `targets` in turn. Each batch of checks belongs to a service
/// of its own.
async fn register(options: &Options, agent: &Agent, targets: &[SocketAddr]) -> Result<()> {
    let mut connection = agent.connect().await?;
    let check = |number: usize| {
        json!({
            "CheckID": format!("c{number}"),
            "HTTP": format!("http://{}/{number}", targets[number % targets.len()]),
            "Interval": format!("{}ms", options.interval.as_millis()),
        })
    };
    for first in (0..options.checks).step_by(BATCH) {
        let checks = (first..options.checks.min(first + BATCH)).map(check);
        let service =
            json!({"Name": format!("web-{first}"), "Port": 80, "Checks": checks.collect_vec()});
        let path = "/v1/agent/service/register";
        connection.put(path, service.to_string()).await?;
    }
    Ok(())
}

/// Starts the HTTP server that the checks query, and returns its addresses.
async fn serve(bench: &Bench, tasks: &Tasks, arrivals: &Arrivals) -> Result<Vec<SocketAddr>> {
    let mut addresses = Vec::new();
    for _ in 0..ADDRESSES {
        let listener = TcpListener::bind((bench.new_address(), 0)).await?;
        addresses.push(listener.local_addr()?);
        let spawner = tasks.clone();
        let arrivals = arrivals.clone();
        tasks.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let arrivals = arrivals.clone();
                // An error fails the check, and `measure` reports that.
                spawner.spawn(async move { drop(respond(stream, &arrivals).await) });
            }
        });
    }
    Ok(addresses)
}

/// Serves one request for `/NUMBER`, where `NUMBER` identifies the check, and records its arrival.
async fn respond(mut stream: TcpStream, arrivals: &Arrivals) -> Result<()> {
    let mut request = Vec::with_capacity(512);
    while !request.ends_with(b"\r\n\r\n") {
        ensure!(stream.read_buf(&mut request).await? > 0, "truncated request");
    }
    // The request starts with `GET /NUMBER HTTP/1.1`.
    let path = str::from_utf8(&request)?.split(' ').nth(1);
    let number = path.context("no path")?.trim_start_matches('/').parse()?;

    arrivals.lock().push((number, monotonic()));
    stream.write_all(RESPONSE).await?;
    Ok(stream.shutdown().await?)
}

/// Computes how late each run started, from pairs of check number and arrival time.
fn delays(arrivals: &[(usize, Instant)], interval: Duration) -> Latencies {
    let interval_seconds = interval.as_secs_f64();
    let runs_by_check = arrivals.iter().copied().into_group_map();
    let mut delays = Latencies::default();
    for runs in runs_by_check.values() {
        // Offsets are measured against the schedule implied by the first run. That run may itself
        // have been late, so offsets can be negative.
        let offsets = runs.iter().map(|run| {
            let seconds = run.duration_since(runs[0]).as_secs_f64();
            // Subtract the nearest multiple of the interval.
            seconds - (seconds / interval_seconds).round() * interval_seconds
        });
        // The most punctual run counts as having no delay.
        let earliest = offsets.clone().fold(0.0, f64::min);
        for offset in offsets {
            delays.push(Duration::from_secs_f64(offset - earliest));
        }
    }
    delays
}
