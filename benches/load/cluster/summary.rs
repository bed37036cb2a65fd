//! Produces the table in the README: one result from each of the main measurements, all from one
//! run.

use std::time::Duration;

use anyhow::Result;
use futures_util::future::try_join_all;
use tokio::time::sleep;

use super::deaths::{self, Fault, Instance};
use super::{Cluster, idle, kills, registrations};
use crate::agent::Agent;
use crate::bench::{Bench, Program, full_or_smoke};
use crate::dns::peers::start_agent;
use crate::dns::{Cost, Load, QUESTION};
use crate::rounds::{interleave, side_by_side};
use crate::stats::per_second;
use crate::table::Table;
use crate::time::seconds;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Rounds of each measurement
    #[arg(long, default_value_t = full_or_smoke(5, 1))]
    rounds: usize,
    /// Seconds of each load
    #[arg(long = "seconds", value_parser = seconds, default_value = full_or_smoke("3", "0.2"))]
    time: Duration,
}

pub(crate) async fn run(bench: &Bench, options: &Options) -> Result<()> {
    let programs = bench.programs()?;
    let title = format!("median of {} rounds", options.rounds);
    let mut table = Table::new(title, programs.iter().map(|program| program.name));
    add_failures(&mut table, bench, &programs, options.rounds).await?;
    add_writes(&mut table, bench, &programs, options).await?;
    add_memory(&mut table, bench, &programs).await?;
    // DNS runs last, because the load generator stays pinned to one core afterwards.
    add_dns(&mut table, bench, &programs, options).await?;
    table.print();
    Ok(())
}

/// Adds the time until the instances of a failed client agent leave DNS.
async fn add_failures(
    table: &mut Table,
    bench: &Bench,
    programs: &[&Program],
    rounds: usize,
) -> Result<()> {
    // Servers and client agents run the same program. Each round makes a different client agent
    // fail, so start `rounds` of them.
    let starts =
        programs.iter().map(|program| deaths::start(bench, program.name, program, program, rounds));
    let mut clusters = try_join_all(starts).await?;

    let killed = "an agent is killed";
    for (title, fault, instance) in [
        (killed, Fault::Killed, Instance::OneOfTwo),
        ("a machine vanishes", Fault::Vanished, Instance::OneOfTwo),
        (killed, Fault::Killed, Instance::Only),
    ] {
        let inject = async |cluster: &mut Cluster, victim| {
            deaths::inject(cluster, victim, fault, instance).await
        };
        let results = side_by_side(rounds, &mut clusters, inject).await?;
        let title = match instance {
            Instance::OneOfTwo => format!("{title}: time until one of two instances leaves DNS, s"),
            Instance::Only => format!("{title}: time until the only instance leaves DNS, s"),
        };
        table.median(title, &results, Duration::as_secs_f64);
    }
    Ok(())
}

/// Adds the write outage after the leader is killed, and the rate of registrations.
async fn add_writes(
    table: &mut Table,
    bench: &Bench,
    programs: &[&Program],
    options: &Options,
) -> Result<()> {
    let mut clusters = kills::start(bench, programs).await?;
    let results = interleave(options.rounds, &mut clusters, kills::kill_leader).await?;
    let title = "write outage after the leader is killed, s";
    table.median(title, &results, |sample| sample.outage.as_secs_f64());

    let register = async |cluster: &mut Cluster, round| {
        registrations::measure_cluster(options.time, cluster, 64, &format!("web-{round}")).await
    };
    let results = interleave(options.rounds, &mut clusters, register).await?;
    let title = "registrations/s at three servers, 64 connections";
    table.median(title, &results, |sample| per_second(sample.acknowledged, sample.load.elapsed));
    Ok(())
}

async fn add_memory(table: &mut Table, bench: &Bench, programs: &[&Program]) -> Result<()> {
    let client_agents = 1;
    let starts = programs.iter().map(|program| idle::start(bench, program, client_agents));
    let mut clusters = try_join_all(starts).await?;
    // Allocators take a while to release the memory that was used during startup.
    sleep(Duration::from_secs(full_or_smoke(60, 0))).await;
    let measure = async |cluster: &mut Cluster, _| idle::LargestRss::read(cluster);
    let results = side_by_side(1, &mut clusters, measure).await?;
    table.median("RSS of an idle server, MB", &results, |memory| memory.server_megabytes);
    table.median("RSS of an idle client agent, MB", &results, |memory| memory.client_megabytes);
    Ok(())
}

async fn add_dns(
    table: &mut Table,
    bench: &Bench,
    programs: &[&Program],
    options: &Options,
) -> Result<()> {
    bench.pin_load()?;
    let consul_threads = 1;
    let starts = programs.iter().map(|program| start_agent(bench, program, consul_threads));
    let mut agents = try_join_all(starts).await?;

    let measure = async |agent: &mut Agent, _| {
        // Check that `web` resolves. Otherwise the measurement would time negative answers, which
        // are cheaper.
        agent.expect_addresses("web", 1).await?;
        let cpu_time = || agent.daemon.cpu_time();
        let load = Load::Saturating(QUESTION);
        Cost::measure(agent.dns(), load, options.time, cpu_time)
    };
    let results = interleave(options.rounds, &mut agents, measure).await?;
    table.median("CPU per DNS answer, µs", &results, Cost::micros);
    Ok(())
}
