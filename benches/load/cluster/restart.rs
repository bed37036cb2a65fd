//! Kills and restarts a server with a large catalog. Measures the time until DNS answers are
//! correct again, and the memory used during the restart.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;

use herald_runtime::clock::monotonic;

use crate::agent::{Agent, Launch, count_addresses};
use crate::bench::{Bench, full_or_smoke};
use crate::stats::per_second;
use crate::table::Table;
use crate::time::retry;

const INSTANCES_PER_SERVICE: usize = 100;
/// Maximum number of services that are read back.
const VERIFIED_SERVICES: usize = 1_000;
const TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Number of services, each with 100 instances; also the number of nodes
    #[arg(long, default_value_t = full_or_smoke(10_000, 4))]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    services: u16,
}

pub(crate) async fn run(bench: &Bench, options: &Options) -> Result<()> {
    let services = usize::from(options.services);
    let instances = services * INSTANCES_PER_SERVICE;
    let mut table = Table::new(format!("restart with {instances} instances"), ["result"]);
    let mebibytes = |bytes: u64| [format!("{} MiB", bytes >> 20)];
    let launch = Launch::new("s1", &["-server", "-bootstrap"]);
    let mut server = Agent::start_single(bench, &bench.herald, launch).await?;

    let start = monotonic();
    fill(&server, services).await?;
    let rate = per_second(instances, start.elapsed());
    table.row("registrations/s while filling", [format!("{rate:.0}")]);
    table.row("RSS before the kill", mebibytes(server.daemon.resident_bytes()?));
    table.row("… peak", mebibytes(server.daemon.peak_resident_bytes()?));
    server.daemon.process.kill()?;
    table.row("data directory", mebibytes(disk_usage(&server.data_directory)?));

    let start = monotonic();
    server.daemon.process.restart()?;
    // This service was written last, so a server that has it has replayed its Raft log.
    let last_service = format!("service-{}", services - 1);
    let is_in_dns = async || {
        let addresses = count_addresses(server.dns(), &last_service).await?;
        ensure!(addresses > 0, "{last_service} is not in DNS");
        Ok(())
    };
    retry(TIMEOUT, POLL_INTERVAL, is_in_dns).await.with_context(|| server.daemon.log_tail())?;
    let elapsed = || [format!("{:.2?}", start.elapsed())];
    let title = "time from the restart to the first correct DNS response";
    table.row(title, elapsed()).target("<= 5 s");
    table.row("… peak RSS until then", mebibytes(server.daemon.peak_resident_bytes()?));

    let body = json!({"Node": "after-restart", "Address": "10.255.255.255"});
    server.register(body.to_string()).await?;
    table.row("time from the restart to the first write", elapsed());
    verify(&server, services).await?;
    table.row("RSS at the end", mebibytes(server.daemon.resident_bytes()?));
    table.print();
    Ok(())
}

/// Registers `services` nodes and as many services over HTTP. The resulting catalog has the same
/// nodes and instances as the one that [`crate::support::fill`] builds in memory.
async fn fill(server: &Agent, services: usize) -> Result<()> {
    let nodes = services;
    let node = |number: usize| {
        let [.., high, low] = number.to_be_bytes();
        json!({
            "Node": format!("node-{number}"), "Address": format!("10.0.{high}.{low}"),
            "NodeMeta": {"zone": format!("zone-{}", number % 3)},
        })
    };
    let instance = |number: usize| {
        let [.., high, middle, low] = number.to_be_bytes();
        let id = format!("instance-{number:011}");
        json!({
            "Node": format!("node-{}", number % nodes), "SkipNodeUpdate": true,
            "Service": {
                "ID": id, "Service": format!("service-{}", number / INSTANCES_PER_SERVICE),
                "Tags": ["production"], "Address": format!("11.{high}.{middle}.{low}"),
                "Port": 20_000 + number % 10_000, "Meta": {"version": "1.0.0"},
            },
            "Check": {
                "CheckID": format!("service:{id}"), "Name": "Service check", "Status": "passing",
                "ServiceID": id, "Output": "TCP connect 10.123.123.123:20000: Success",
            },
        })
    };
    server.register_all(nodes, node).await?;
    server.register_all(services * INSTANCES_PER_SERVICE, instance).await
}

/// Checks that all instances are present and passing, for an evenly spaced sample of the services
/// and for the last service.
async fn verify(server: &Agent, services: usize) -> Result<()> {
    let spread = (0..services).step_by(services.div_ceil(VERIFIED_SERVICES));
    for number in spread.chain([services - 1]) {
        let path = format!("/v1/health/service/service-{number}?stale&passing");
        let found = server.list(&path).await?.len();
        ensure!(found == INSTANCES_PER_SERVICE, "{path} has {found} instances");
    }
    Ok(())
}

/// Returns the total length of the files at or below `path`, in bytes.
fn disk_usage(path: &Path) -> Result<u64> {
    if !path.is_dir() {
        return Ok(path.metadata()?.len());
    }
    path.read_dir()?.map(|entry| disk_usage(&entry?.path())).sum()
}
