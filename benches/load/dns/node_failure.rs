//! DNS latency while a node with 1,000 services fails and recovers. Each change removes one of the
//! ten instances of every service, or restores it.
//!
//! The thread that updates the catalog shares its core with the DNS worker thread, so the worker
//! has to wait for it.

use std::time::Duration;

use anyhow::Result;

use herald_runtime::clock::monotonic;

use super::engine::{Engine, Mode};
use super::generator::{Generator, LoadStats};
use crate::bench::{Bench, full_or_smoke};
use crate::rounds::interleave;
use crate::stats::Latencies;
use crate::table::Table;
use crate::time::seconds;

/// The time between two changes of the node.
const INTERVAL: Duration = Duration::from_millis(500);
/// The query rate as a fraction of the saturation rate (the most that the server can answer). It is
/// low enough that the load alone causes no queueing.
const LOAD: f64 = 0.25;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Rounds
    #[arg(long, default_value_t = full_or_smoke(5, 1))]
    rounds: usize,
    /// Seconds for each of a round's two phases: without changes to the node, and with changes
    #[arg(long = "seconds", value_parser = seconds, default_value = full_or_smoke("3", "1"))]
    time: Duration,
}

pub(crate) async fn run(bench: &Bench, options: &Options) -> Result<()> {
    bench.pin_load()?;
    let mode = Mode::Filled { services: 1_000, instances: 10, nodes: 10 };
    let mut engine = Engine::start(bench, mode).await?;
    let mut generator = Generator::new(engine.address, "service-0.service.consul SRV")?;
    let rate =
        LOAD * generator.saturation_rate(Duration::from_millis(full_or_smoke(2_000, 400)))?;

    let measure = async |has_changes: &mut bool, _| {
        let change_time = if *has_changes { options.time } else { Duration::ZERO };
        let mut stats = LoadStats::default();
        let changes = std::thread::scope(|scope| {
            let changes = scope.spawn(|| fail_and_recover(&mut engine, change_time));
            generator.open_loop(rate, options.time, &mut stats)?;
            changes.join().expect("the thread does not panic")
        })?;
        generator.drain(&mut stats);
        Ok((stats, changes))
    };
    // Each round runs `measure` twice: with `has_changes` false, and then true.
    let results = interleave(options.rounds, &mut [false, true], measure).await?;

    let columns = ["nothing changes", "the node fails and recovers"];
    let mut table = Table::new(format!("DNS at {rate:.0} queries/s while"), columns);
    table.sum("answered", &results, |(stats, _)| stats.responses());
    table.sum("lost", &results, |(stats, _)| stats.sent.saturating_sub(stats.responses()));
    table.latencies("latency", &results, |(stats, _)| &stats.latencies);
    table.sum("changes", &results, |(_, changes)| changes.len());
    table.latencies("time until a change is visible to DNS", &results, |(_, changes)| changes);
    table.print();
    Ok(())
}

/// Alternately fails and recovers the node for `time`, and returns how long the DNS server took to
/// make each change visible.
fn fail_and_recover(engine: &mut Engine, time: Duration) -> Result<Latencies> {
    let (start, mut changes) = (monotonic(), Latencies::default());
    let due = |changes: &Latencies| INTERVAL * changes.len() as u32;
    while due(&changes) < time {
        // Always follow a failure with a recovery, so that the node is healthy in the next round.
        for is_failing in [true, false] {
            std::thread::sleep(due(&changes).saturating_sub(start.elapsed()));
            changes.push(engine.set_node_failing(is_failing)?);
        }
    }
    Ok(changes)
}
