//! Measures herald's DNS engine (its DNS server without the rest of an agent) in two situations.
//! First, it receives twice the query rate that it can answer, and every query must be accounted
//! for. Second, it receives half the rate that it can answer, and its process is briefly stopped.
//!
//! Queries in the first 100 ms of an overload may be answered late, so the p99 latency of a short
//! run is not meaningful.

use std::time::Duration;

use anyhow::Result;

use herald_testkit::Signal;

use super::QUESTION;
use super::engine::{Engine, Mode, Outcomes};
use super::generator::{Generator, LoadStats};
use crate::bench::{Bench, full_or_smoke};
use crate::stats::per_second;
use crate::table::Table;
use crate::time::seconds;

/// The engine sheds (drops) queries that have waited longer than this.
const DEADLINE: Duration = Duration::from_millis(100);
/// How long the engine's process is stopped.
const PAUSE: Duration = Duration::from_millis(500);

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Seconds of overload
    #[arg(long = "seconds", value_parser = seconds, default_value = full_or_smoke("30", "0.5"))]
    time: Duration,
    /// Measure the engine with a handler that only sets the response bit
    #[arg(long)]
    identity: bool,
}

pub(crate) async fn run(bench: &Bench, options: &Options) -> Result<()> {
    bench.pin_load()?;
    let mode = if options.identity { Mode::Identity } else { Mode::Single };
    let mut engine = Engine::start(bench, mode).await?;
    let mut generator = Generator::new(engine.address, QUESTION)?;
    let saturation = generator.saturation_rate(options.time.min(Duration::from_secs(5)))?;
    println!("Saturation: {saturation:.0} responses/s.");
    overload(&mut engine, &mut generator, saturation, options.time)?;
    pause(&mut engine, &mut generator, saturation / 2.0)
}

/// Sends queries at twice the `saturation` rate for `time`, and prints what happened to them.
fn overload(
    engine: &mut Engine,
    generator: &mut Generator,
    saturation: f64,
    time: Duration,
) -> Result<()> {
    // Discard the outcomes of the earlier queries.
    engine.take_outcomes()?;
    let memory_before = engine.daemon.resident_bytes()?;
    let drops_before = generator.kernel_drops()?;

    let mut stats = LoadStats::default();
    generator.open_loop(2.0 * saturation, time, &mut stats)?;
    // Goodput is the rate of responses during the overload, so compute it before draining.
    let goodput = per_second(stats.responses(), time);
    generator.drain(&mut stats);
    let outcomes = engine.take_outcomes()?;
    let memory = engine.daemon.resident_bytes()?;
    let load_drops = generator.kernel_drops()? - drops_before;

    let mut table = Table::new(format!("2 x saturation for {time:?}"), ["result"]);
    let share =
        |rate: f64| [format!("{rate:.0}/s, {:.1} % of saturation", 100.0 * rate / saturation)];
    table.row("offered", share(per_second(stats.sent, time))).target("200 %");
    table.row("goodput", share(goodput)).target(">= 90 %");
    table.row("latency: p50, p99, max", [&stats.latencies]).target("p99 <= 10 ms");

    let sent = stats.sent;
    let received = stats.responses();
    let Outcomes { answered, shed, kernel_dropped } = outcomes;
    // Every query and every response must be accounted for, so both differences should be 0.
    let missing = |total: usize, known: usize| [total.cast_signed() - known.cast_signed()];
    let title = format!(
        "sent {sent} - answered {answered} - shed {shed} - kernel-dropped {kernel_dropped}"
    );
    table.row(title, missing(sent, answered + shed + kernel_dropped)).target("0");
    let title =
        format!("answered - received {received} - dropped at the load generator {load_drops}");
    table.row(title, missing(answered, received + load_drops)).target("0");

    let memory = format!("{} KiB, {} KiB", memory_before >> 10, memory >> 10);
    table.row("RSS before, after", [memory]).target("flat");
    table.print();
    Ok(())
}

/// Sends `rate` queries per second before, during and after a pause of the engine's process, and
/// prints what happened to them.
fn pause(engine: &mut Engine, generator: &mut Generator, rate: f64) -> Result<()> {
    let mut stats = LoadStats::default();
    generator.open_loop(rate, PAUSE, &mut stats)?;
    engine.daemon.process.signal(Signal::SIGSTOP)?;
    generator.open_loop(rate, PAUSE, &mut stats)?;
    engine.daemon.process.signal(Signal::SIGCONT)?;
    generator.open_loop(rate, 2 * PAUSE, &mut stats)?;
    generator.drain(&mut stats);
    let outcomes = engine.take_outcomes()?;

    let mut table = Table::new(format!("SIGSTOP for {PAUSE:?} at half of saturation"), ["result"]);
    table.row("sent", [stats.sent]);
    table.row("answered", [outcomes.answered]);
    table.row("shed", [outcomes.shed]);
    table.row("kernel-dropped", [outcomes.kernel_dropped]);
    let late = stats.latencies.count_above(DEADLINE);
    table.row(format!("answered later than {DEADLINE:?}"), [late]);
    table.row("latency: p50, p99, max", [&stats.latencies]);
    table.print();
    Ok(())
}
