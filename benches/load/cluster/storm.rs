//! Starts many client agents at once. Measures the time until every server has their services in
//! DNS and every agent knows all other agents.

use std::time::Duration;

use anyhow::{Result, ensure};

use herald_runtime::clock::monotonic;

use super::Cluster;
use crate::bench::{Bench, Program, full_or_smoke};
use crate::rounds::interleave;
use crate::table::Table;
use crate::time::scaled;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Rounds, each with a new cluster
    #[arg(long, default_value_t = full_or_smoke(5, 1))]
    rounds: usize,
    /// Client agents
    #[arg(long, default_value_t = full_or_smoke(50, 3))]
    agents: usize,
}

pub(crate) async fn run(bench: &Bench, options: &Options) -> Result<()> {
    // A round that reaches this time limit is abandoned, and the limit is recorded as its duration.
    let limit = scaled(Duration::from_secs(60));
    let measure = async |program: &mut &Program, _| {
        let mut cluster = Cluster::start(bench, program, 3).await?;
        let start = monotonic();
        let joining = cluster.join_clients(bench, program, options.agents);
        match tokio::time::timeout(limit, joining).await {
            Ok(result) => result?,
            // Reaching the limit fails only a smoke run.
            Err(_) => ensure!(!bench.smoke, "{}: the agents have not joined", program.name),
        }
        Ok(start.elapsed().min(limit))
    };
    let mut programs = bench.programs()?;
    let results = interleave(options.rounds, &mut programs, measure).await?;

    let title = format!("{} agents at once, {} rounds", options.agents, options.rounds);
    let mut table = Table::new(title, programs.iter().map(|program| program.name));
    let cells = results.iter().map(|samples| samples.median_and_range(|time| *time));
    let title = "time until all agents are in DNS and know each other: median (range)";
    table.row(title, cells).target("<= 25 s");
    let title = format!("rounds abandoned after {limit:?}");
    let abandoned =
        results.iter().map(|samples| samples.0.iter().filter(|time| **time == limit).count());
    table.row(title, abandoned);
    table.print();
    Ok(())
}
