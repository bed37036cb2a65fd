//! Measures the speed targets of `docs/benchmarks.md` in one run:
//!
//! - the CPU time of all three servers for each kind of read and write;
//! - the CPU time of a DNS answer, for each way in which a query can be answered;
//! - the size of the binary, and the memory of idle agents.

mod etcd;
pub(crate) mod readers;
mod reads;
mod writes;

use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::future::try_join_all;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep_until};

use herald_runtime::clock;

use self::reads::Acls;
use super::tokens::with_acls;
use super::{Cluster, idle};
use crate::agent::{Agent, connect};
use crate::bench::{Bench, Program, full_or_smoke, locate};
use crate::dns::{kernel, paths};
use crate::http::Connection;
use crate::rounds::{Rounds, side_by_side};
use crate::table::Table;
use crate::throughput::{Throughput, drive, during};
use crate::time::seconds;

/// The number of connections, unless the title of a table row states another number.
const CONNECTIONS: usize = 64;
/// The `output` argument of [`instance`] when an instance is first registered.
pub(super) const INITIAL_OUTPUT: usize = 0;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Measure only these parts
    parts: Vec<Part>,
    /// Rounds
    #[arg(long, default_value_t = full_or_smoke(5, 1))]
    rounds: usize,
    /// Seconds for each program and row in a round
    #[arg(long = "seconds", value_parser = seconds, default_value = full_or_smoke("1", "0.1"))]
    time: Duration,
    /// The result of a plain `cargo build --release`, to set beside a static --herald [default: --herald]
    #[arg(long, value_name = "PATH")]
    glibc: Option<String>,
}

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
enum Part {
    Reads,
    /// The reads with ACLs enabled
    Tokens,
    Writes,
    Size,
    Dns,
    Kernel,
}

pub(crate) async fn run(bench: &Bench, options: &Options) -> Result<()> {
    let has = |part| options.parts.is_empty() || options.parts.contains(&part);
    let rounds = Rounds { count: options.rounds, time: options.time };
    // The shipped binary is linked with musl. One measurement compares it with a glibc build.
    let glibc_path = options.glibc.as_ref().unwrap_or(&bench.herald.path);
    let path = locate(glibc_path).with_context(|| format!("there is no {glibc_path}"))?;
    let glibc = Program { name: "glibc", path, ..bench.herald.clone() };
    let programs = bench.programs()?;

    // Allocators take a while to release the memory that was used during startup. So start the
    // idle clusters now, and measure the reads meanwhile.
    let sized_builds = if has(Part::Size) { bench.builds() } else { Vec::new() };
    let client_agents = 1;
    let starts = sized_builds.iter().map(|program| idle::start(bench, program, client_agents));
    let idle_clusters = try_join_all(starts).await?;
    let idle_at = clock::now() + Duration::from_secs(full_or_smoke(60, 0));
    if has(Part::Reads) {
        let clusters = Cluster::start_each(bench, &programs).await?;
        reads::run(clusters, Acls::Disabled, rounds).await?;
    }
    if has(Part::Size) {
        print_sizes(&sized_builds, idle_clusters, idle_at).await?;
    }

    if has(Part::Tokens) {
        let token_ttl = "30s";
        let programs: Vec<_> =
            programs.iter().map(|program| with_acls(program.name, program, token_ttl)).collect();
        let clusters = Cluster::start_each(bench, &Vec::from_iter(&programs)).await?;
        reads::run(clusters, Acls::Enabled, rounds).await?;
    }
    if has(Part::Writes) {
        writes::run(bench, &programs, rounds).await?;
    }
    if has(Part::Dns) {
        paths::on_shared_cores(bench, rounds).await?;
    }

    // The rest runs last, because the load generator stays pinned to one core.
    bench.pin_load()?;
    if has(Part::Dns) {
        paths::on_one_core(bench, &glibc, rounds).await?;
    }
    if has(Part::Kernel) {
        kernel::run(bench, rounds).await?;
    }
    Ok(())
}

/// The memory of an agent, in MB.
struct Memory {
    resident: f64,
    private: f64,
}

/// The memory of the largest server and of the largest client agent of a cluster.
struct ClusterMemory {
    server: Memory,
    client: Memory,
}

impl Memory {
    fn largest(agents: &[Agent]) -> Result<Self> {
        let mut private_bytes = 0;
        for agent in agents {
            private_bytes = private_bytes.max(agent.daemon.private_bytes()?);
        }
        Ok(Self { resident: idle::max_megabytes(agents)?, private: private_bytes as f64 / 1e6 })
    }
}

/// Waits until `idle_at`. Then prints the size of each program's binary, and the memory of the
/// agents in its cluster.
async fn print_sizes(
    programs: &[&Program],
    mut clusters: Vec<Cluster>,
    idle_at: Instant,
) -> Result<()> {
    sleep_until(idle_at).await;
    let measure = async |cluster: &mut Cluster, _| {
        Ok(ClusterMemory {
            server: Memory::largest(&cluster.servers)?,
            client: Memory::largest(&cluster.clients)?,
        })
    };
    let memory = side_by_side(1, &mut clusters, measure).await?;
    let size = async |program: &mut &Program, _| {
        let bytes = std::fs::metadata(&program.path)?.len();
        Ok(bytes as f64 / 1e6)
    };
    let sizes = side_by_side(1, &mut programs.to_vec(), size).await?;

    let mut table = Table::new("size, MB", programs.iter().map(|program| program.name));
    table.median("binary", &sizes, |size| *size).target("<= 45");
    table.median("RSS of an idle server", &memory, |memory| memory.server.resident);
    table.median("… private (RssAnon)", &memory, |memory| memory.server.private);
    table.median("RSS of an idle client agent", &memory, |memory| memory.client.resident);
    table.median("… private (RssAnon)", &memory, |memory| memory.client.private);
    table.print();
    Ok(())
}

impl Cluster {
    /// Opens `count` connections to the leader, whose requests have `headers`.
    async fn connect_to_leader(
        &self,
        count: usize,
        headers: &[(&'static str, String)],
    ) -> Result<Vec<Connection>> {
        let mut connections = connect([self.leader().await?], count).await?;
        for connection in &mut connections {
            connection.headers = headers.to_vec();
        }
        Ok(connections)
    }

    /// Repeats `request` on `connections` for `time`. Returns the CPU time of all servers per
    /// request, in microseconds.
    async fn cpu_per_request(
        &self,
        connections: Vec<Connection>,
        time: Duration,
        request: impl AsyncFn(&mut Connection, usize) -> Result<()>,
    ) -> Result<f64> {
        let load = drive(connections, during(time), request);
        Ok(Throughput::measure(&self.servers, load).await?.server_micros())
    }
}

/// Builds the registration of instance `number` of `service`, on the node `node-{number}`. `output`
/// becomes the output of its check, so registering again with another `output` changes the service.
pub(super) fn instance(service: &str, number: usize, output: usize) -> Value {
    json!({
        "Node": format!("node-{number}"),
        "Address": format!("10.0.{}.{}", number / 250, number % 250),
        "Service": {"ID": service, "Service": service, "Port": 8080, "Tags": ["bench"]},
        "Check": {
            "CheckID": format!("service:{service}"), "Name": "Service check",
            "Status": "passing", "ServiceID": service, "Output": output.to_string(),
        },
    })
}
