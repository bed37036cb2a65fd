//! Measures the bytes transferred on the RPC port (8300) when a read at a client agent selects ten
//! instances of a large service.

use anyhow::{Result, ensure};
use serde_json::json;

use herald_runtime::clock::monotonic;

use super::Cluster;
use super::traffic::Traffic;
use crate::bench::{Bench, Program, full_or_smoke};
use crate::rounds::interleave;
use crate::table::Table;

/// Number of instances that each read selects.
const SELECTED: usize = 10;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Rounds
    #[arg(long, default_value_t = full_or_smoke(5, 1))]
    rounds: usize,
    /// Instances of the service
    #[arg(long, default_value_t = full_or_smoke(10_000, 500))]
    instances: usize,
}

pub(crate) async fn run(bench: &Bench, options: &Options) -> Result<()> {
    ensure!(options.instances >= SELECTED, "--instances must be at least {SELECTED}");
    let mut clusters = Vec::new();
    for program in bench.builds() {
        clusters.push(start(bench, program, options.instances).await?);
    }
    let title = format!("{SELECTED} of {} instances", options.instances);
    let mut table = Table::new(title, clusters.iter().map(|it| it.name));
    for query in ["filter=Service.Port==1", "tag=rare", "passing"] {
        let path = format!("/v1/health/service/web?{query}");
        let measure = async |cluster: &mut Cluster, _| {
            let mut traffic = Traffic::default();
            // The first call sets the baseline, so that the next one returns only the bytes of the
            // read.
            traffic.advance(&cluster.clients)?;
            let start = monotonic();
            let rows = cluster.clients[0].list(&path).await?.len();
            let elapsed = start.elapsed();
            ensure!(rows == SELECTED, "{}: {path} has {rows} rows", cluster.name);
            Ok((traffic.advance(&cluster.clients)?, elapsed))
        };
        let results = interleave(options.rounds, &mut clusters, measure).await?;
        table.median(format!("`?{query}`: bytes on the RPC port"), &results, |it| it.0 as f64);
        table.median("… duration of the read, ms", &results, |it| it.1.as_secs_f64() * 1e3);
    }
    table.print();
    Ok(())
}

/// Starts one server and one client agent. Only the selected instances have the port 1, the tag
/// `rare` and a passing check.
async fn start(bench: &Bench, program: &Program, instances: usize) -> Result<Cluster> {
    let mut cluster = Cluster::start(bench, program, 1).await?;
    cluster.add_client(bench, program, &[])?;
    let stride = instances / SELECTED;
    let instance = |number: usize| {
        let is_selected = number.is_multiple_of(stride) && number / stride < SELECTED;
        let (port, tag, status) =
            if is_selected { (1, "rare", "passing") } else { (2, "usual", "critical") };
        json!({
            "Node": format!("n{number}"), "Address": "10.0.0.1",
            "Service": {"Service": "web", "Port": port, "Tags": [tag]},
            "Check": {"CheckID": "c", "ServiceID": "web", "Status": status},
        })
    };
    cluster.servers[0].register_all(instances, instance).await?;
    let client = &cluster.clients[0];
    client.daemon.wait_until(async || client.get("/v1/catalog/services").await).await?;
    Ok(cluster)
}
