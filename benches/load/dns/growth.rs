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

/// Number of instances of every service except the large one.
const SMALL_SERVICE_INSTANCES: usize = 10;
const SMALL_CATALOG_SERVICES: usize = 100;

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

/// One row of the result table.
struct Comparison<'a> {
    title: String,
    large: Side<'a>,
    small: Side<'a>,
    /// The target for the ratio of `large` to `small`.
    target: &'static str,
}

/// One side of a comparison.
struct Side<'a> {
    engine: &'a Engine,
    /// Number of distinct services to query.
    queried_services: usize,
}

/// An engine, and the dnsperf input file for it.
struct Subject<'a> {
    engine: &'a Engine,
    questions: PathBuf,
}

pub(crate) async fn run(bench: &Bench, options: &Options) -> Result<()> {
    require("dnsperf", "dnsperf")?;
    bench.pin_load()?;
    let instances = options.instances;
    let services = options.services;
    // Starts herald's DNS engine in a child process, with `services` services of `instances`
    // instances each.
    let start = |services, instances| Engine::start(bench, Mode::filled(services, instances));
    let small_service = start(1, SMALL_SERVICE_INSTANCES).await?;
    let large_service = start(1, instances).await?;
    let small_catalog = start(SMALL_CATALOG_SERVICES, SMALL_SERVICE_INSTANCES).await?;
    let large_catalog = start(services, SMALL_SERVICE_INSTANCES).await?;

    let catalog_instances = services * SMALL_SERVICE_INSTANCES;
    let comparisons = [
        Comparison {
            title: format!("services of {instances} and 10 instances"),
            large: Side { engine: &large_service, queried_services: 1 },
            small: Side { engine: &small_service, queried_services: 1 },
            target: "<= 1.3",
        },
        Comparison {
            title: format!(
                "catalogs of {catalog_instances} and 1000 instances, querying one service"
            ),
            large: Side { engine: &large_catalog, queried_services: 1 },
            small: Side { engine: &small_catalog, queried_services: 1 },
            target: "<= 1.1",
        },
        Comparison {
            title: "the same catalogs, querying random services".to_owned(),
            large: Side { engine: &large_catalog, queried_services: services },
            small: Side { engine: &small_catalog, queried_services: SMALL_CATALOG_SERVICES },
            target: "<= 1.3",
        },
    ];

    let mut table = Table::new("CPU per response under dnsperf, µs", ["large", "small"]);
    for Comparison { title, large, small, target } in comparisons {
        let mut subjects = Vec::new();
        for side in [large, small] {
            let questions = write_questions(bench, side.queried_services)?;
            subjects.push(Subject { engine: side.engine, questions });
        }
        let measure = async |subject: &mut Subject<'_>, _| {
            let load = Load::Dnsperf(&subject.questions);
            let cpu_time = || subject.engine.daemon.cpu_time();
            Cost::measure(subject.engine.address, load, options.time, cpu_time)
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
    let lines: String = (0..full_or_smoke(200_000, 2_000)).map(question).collect();
    fs::write(&path, lines)?;
    Ok(path)
}
