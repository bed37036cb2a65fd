//! Whether the CPU per query depends on the size of the service or of the catalog. All responses
//! have three records.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;

use super::engine::{Engine, Mode};
use super::{Cost, Load};
use crate::bench::{Bench, full_or_smoke, require};
use crate::rounds::interleave;
use crate::table::Table;
use crate::time::seconds;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Rounds
    #[arg(long, default_value_t = full_or_smoke(5, 1))]
    rounds: usize,
    /// Seconds for each catalog in a round
    #[arg(long = "seconds", value_parser = seconds, default_value = full_or_smoke("2", "0.2"))]
    time: Duration,
    /// Instances of the large service
    #[arg(long, default_value_t = full_or_smoke(10_000, 1_000))]
    instances: usize,
    /// Services of the large catalog, with ten instances each
    #[arg(long, default_value_t = full_or_smoke(100_000, 500))]
    services: usize,
}

pub(crate) async fn run(bench: &Bench, options: &Options) -> Result<()> {
    require("dnsperf", "dnsperf")?;
    bench.pin_load()?;
    let (instances, services) = (options.instances, options.services);
    // Starts herald's DNS engine in a child process, with `services` services of `instances`
    // instances each.
    let start = |services, instances| Engine::start(bench, Mode::filled(services, instances));
    let (few, many) = (start(1, 10).await?, start(1, instances).await?);
    let (small, large) = (start(100, 10).await?, start(services, 10).await?);
    let catalogs =
        format!("catalogs of {} and 1000 instances, querying one service", services * 10);
    // Each comparison has a title, two sides and a target ratio. A side is an engine and the number
    // of distinct services to query.
    let comparisons = [
        (format!("services of {instances} and 10 instances"), [(&many, 1), (&few, 1)], "<= 1.3"),
        (catalogs, [(&large, 1), (&small, 1)], "<= 1.1"),
        (
            "the same catalogs, querying random services".to_owned(),
            [(&large, services), (&small, 100)],
            "<= 1.3",
        ),
    ];
    let mut table = Table::new("CPU per response under dnsperf, µs", ["large", "small"]);
    for (title, sides, target) in comparisons {
        let mut subjects = Vec::new();
        for (engine, service_count) in sides {
            subjects.push((engine, write_questions(bench, service_count)?));
        }
        let measure = async |(engine, questions): &mut (&Engine, PathBuf), _| {
            let cpu_time = || engine.daemon.cpu_time();
            Cost::measure(engine.address, Load::Dnsperf(questions), options.time, cpu_time)
        };
        let results = interleave(options.rounds, &mut subjects, measure).await?;
        table.median(title, &results, Cost::micros).target(target);
    }
    table.print();
    Ok(())
}

/// Writes a dnsperf input file. Each question names a service chosen at random from the first
/// `services` services.
fn write_questions(bench: &Bench, services: usize) -> Result<PathBuf> {
    let question = |_| format!("service-{}.service.consul SRV\n", rand::random_range(0..services));
    let path = bench.new_directory()?.join("questions");
    fs::write(&path, (0..full_or_smoke(200_000, 2_000)).map(question).collect::<String>())?;
    Ok(path)
}
