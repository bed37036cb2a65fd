//! Measures DNS over UDP at half of its best load, first alone and then while the agent is flooded.
//!
//! `agent` runs a real server. `streams` floods DNS over TCP, HTTP and the agent RPC, each as fast
//! as the agent answers. `outside` asks for names that go to a recursor that never answers.
//!
//! All load shares one core. The measured load sleeps between its sends, and `streams` runs only
//! while it sleeps, so those floods cannot delay it. The table shows how far it fell behind its plan
//! all the same, and how busy the floods kept the agent.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use herald::clock::monotonic;

use super::{Load, SEGMENTS, Seen, millis, query, rate, saturate, say};
use agent::{Agent, Counts};
use outside::{Outside, Recursor};
use streams::Streams;
use tally::Tally;

mod agent;
#[path = "../../support/connection.rs"]
mod connection;
mod outside;
#[expect(dead_code, reason = "a flood does not look into answers")]
#[path = "../../rpc/requests.rs"]
mod requests;
#[expect(dead_code, reason = "the bench of the agent RPC needs the rest")]
#[path = "../../rpc/server.rs"]
mod rpc;
mod streams;
mod tally;

/// Rounds of saturation; the fastest one gives the best load.
const ROUNDS: u32 = 5;

/// Share of the best load that is measured.
const MEASURED: f64 = 0.5;

/// Share of the best load that asks for outside names. These queries use the queue of the measured
/// ones, so without a bound they would only repeat the bench of overload.
const OUTSIDE: f64 = 0.1;

/// Time for the floods to open their connections, and to fill the places for the recursor.
const WARM_UP: Duration = Duration::from_millis(500);

/// Time between two looks for answers. The kernel stamps them, so this adds nothing to a latency.
const RECEIVE_INTERVAL: Duration = Duration::from_millis(5);

/// The figures of one stretch of the measured load.
struct Phase {
    seen: Seen,
    /// Queries/s that were sent.
    offered: f64,
    /// Longest time by which a send was behind its plan.
    lag: Duration,
    /// Share of one core that the agent took.
    busy: f64,
    /// Share of both cores' time that the host of a virtual machine gave to others.
    stolen: f64,
    /// Answers that the kernel dropped at the sockets of the load.
    dropped_here: u64,
    counts: Counts,
}

/// Starts `command` as a server in `directory`, and prints both phases of SECONDS each. `floods`
/// names the floods to run, with commas between them.
pub(crate) fn run(seconds: &str, floods: &str, directory: &str, command: &[String]) -> Result<()> {
    let time = Duration::from_secs(seconds.parse().context("SECONDS")?);
    let floods: Vec<&str> = floods.split(',').collect();
    for flood in &floods {
        let is_known = *flood == outside::FLOOD || streams::is_flood(flood);
        ensure!(is_known, "there is no flood {flood:?}");
    }
    let recursor = Recursor::bind()?;
    let agent = Agent::start(command, Path::new(directory), recursor.address()?)?;
    let mut load = Load::new(agent.ports.dns, query(agent::NAME, "SRV")?)?;
    // One stall makes the agent shed, and a closed loop then runs far below the agent's speed.
    let mut best = 0.0_f64;
    for _ in 0..ROUNDS {
        best = best.max(saturate(
            &mut load,
            time.min(Duration::from_secs(10)) / ROUNDS,
        )?);
    }
    say(&format!("best load over UDP: {best:.0} answers/s"))?;
    let quiet = measure(&agent, &mut load, MEASURED * best, time)?;

    let streams = Streams::start(&floods, agent.ports, &agent.process);
    let outside = floods.contains(&outside::FLOOD);
    let outside = outside.then(|| Outside::start(agent.ports.dns, recursor, OUTSIDE * best));
    std::thread::sleep(WARM_UP);
    let flooded = measure(&agent, &mut load, MEASURED * best, time)?;
    // Both stop before either is awaited, so that no flood has the agent to itself.
    if let Some(outside) = &outside {
        outside.stop();
    }
    let mut tallies = streams.finish()?;
    tallies.extend(
        outside
            .map(Outside::finish)
            .transpose()?
            .into_iter()
            .flatten(),
    );

    show_phases(time, [&quiet, &flooded])?;
    show_floods(&tallies)?;
    for tally in &tallies {
        ensure!(!tally.is_broken(), "this flood only failed: {}", tally.name);
    }
    Ok(())
}

/// Sends `per_second` queries whatever comes back, and sleeps between the sends.
fn measure(agent: &Agent, load: &mut Load, per_second: f64, time: Duration) -> Result<Phase> {
    let (counts, drops, used) = (agent.counts()?, load.drops()?, agent.process.used()?);
    let (stolen, ticks) = stolen_ticks()?;
    let (mut seen, mut lag) = (Seen::new(), Duration::ZERO);
    let start = monotonic();
    let mut received = start;
    loop {
        let planned = Duration::from_secs_f64(seen.sent as f64 / per_second);
        if planned >= time {
            break;
        }
        std::thread::sleep(planned.saturating_sub(start.elapsed()));
        lag = lag.max(start.elapsed().saturating_sub(planned));
        load.send(SEGMENTS, &mut seen)?;
        if received.elapsed() >= RECEIVE_INTERVAL {
            load.receive(&mut seen);
            received = monotonic();
        }
    }
    let offered = rate(seen.sent, start.elapsed());
    let busy = agent.process.used()?.busy_since(&used);
    let (stolen_now, ticks_now) = stolen_ticks()?;
    // `Load::settle` would take the core from the floods, whose rates still count.
    let mut heard = monotonic();
    while seen.answers < seen.sent && heard.elapsed() < Duration::from_millis(500) {
        std::thread::sleep(RECEIVE_INTERVAL);
        if load.receive(&mut seen) > 0 {
            heard = monotonic();
        }
    }
    Ok(Phase {
        seen,
        offered,
        lag,
        busy,
        stolen: (stolen_now - stolen) / (ticks_now - ticks),
        dropped_here: load.drops()? - drops,
        counts: agent.counts()?.since(counts),
    })
}

/// Reads the ticks that the host has stolen from this machine, and all of its ticks.
fn stolen_ticks() -> Result<(f64, f64)> {
    let stat = std::fs::read_to_string("/proc/stat")?;
    let fields = stat.split_whitespace().skip(1).take(8);
    let ticks: Vec<f64> = fields.map(str::parse).collect::<Result<_, _>>()?;
    Ok((
        *ticks.last().context("/proc/stat is empty")?,
        ticks.iter().sum(),
    ))
}

impl Phase {
    /// Counts the queries whose answers never came to the sockets of the load.
    fn lost(&self) -> i128 {
        i128::from(self.seen.sent) - i128::from(self.seen.answers + self.dropped_here)
    }
}

fn show_phases(time: Duration, phases: [&Phase; 2]) -> Result<()> {
    say(&format!(
        "\n| UDP at half of its best load for {} s | no floods | floods | bar |\n|---|---|---|---|",
        time.as_secs()
    ))?;
    let row = |name: &str, bar: &str, figure: fn(&Phase) -> String| {
        let [quiet, flooded] = phases.map(figure);
        say(&format!("| {name} | {quiet} | {flooded} | {bar} |"))
    };
    row("offered", "", |it| format!("{:.0}/s", it.offered))?;
    row("sent", "", |it| it.seen.sent.to_string())?;
    row("lost by the agent", "0", |it| it.lost().to_string())?;
    row("answered with an error", "0", |it| {
        it.seen.errors.to_string()
    })?;
    row("p50", "", |it| format!("{:.2} ms", it.seen.quantile(0.50)))?;
    row("p99", "<= 10 ms", |it| {
        format!("{:.2} ms", it.seen.quantile(0.99))
    })?;
    row("longest", "", |it| {
        format!("{:.2} ms", millis(it.seen.longest))
    })?;
    row("agent: share of a core", "", |it| {
        format!("{:.0} %", 100.0 * it.busy)
    })?;
    row("agent: shed, outside names too", "", |it| {
        it.counts.shed.to_string()
    })?;
    row("agent: kernel-dropped, outside names too", "", |it| {
        it.counts.kernel_drops.to_string()
    })?;
    row("machine: time stolen by its host", "", |it| {
        format!("{:.0} %", 100.0 * it.stolen)
    })?;
    row("load: answers dropped here", "0", |it| {
        it.dropped_here.to_string()
    })?;
    row("load: longest behind its plan", "", |it| {
        format!("{:.2} ms", millis(it.lag))
    })
}

fn show_floods(tallies: &[Tally]) -> Result<()> {
    say("\n| flood | reached | failed | first failure |\n|---|---|---|---|")?;
    tallies.iter().try_for_each(|tally| say(&tally.row()))
}
