//! Measures DNS latency and memory while many readers watch one large service that changes every
//! second. A reader is a client that repeats a blocking query. The readers are spread over three
//! servers. Any error of a reader fails the run.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Result, bail};
use futures_util::stream::{FuturesUnordered, TryStreamExt as _};
use tokio::sync::Semaphore;

use herald_runtime::task::spawn_blocking;

use super::{INITIAL_OUTPUT, instance};
use crate::agent::{Agent, CATALOG_REGISTER, wait_until_idle};
use crate::bench::{Bench, Program, full_or_smoke};
use crate::cluster::Cluster;
use crate::dns::generator::{Generator, LoadStats};
use crate::rounds::interleave;
use crate::stats::Latencies;
use crate::table::Table;

const PATH: &str = "/v1/health/service/large";
/// DNS queries per second.
const DNS_RATE: f64 = 5_000.0;
/// Maximum number of readers that connect concurrently.
const MAX_CONNECTING: usize = 64;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Blocking queries
    #[arg(long, default_value_t = full_or_smoke(10_000, 30))]
    queries: usize,
    /// Instances of the service
    #[arg(long, default_value_t = full_or_smoke(1_000, 20))]
    instances: usize,
    /// Rounds, each with a calm phase and one with changes
    #[arg(long, default_value_t = full_or_smoke(5, 1))]
    rounds: usize,
    /// Seconds of each phase
    #[arg(long, default_value_t = full_or_smoke(5, 1))]
    seconds: u64,
    /// Do not accept gzip, unlike the clients for Go and Python
    #[arg(long)]
    plain: bool,
    /// Set `dns_config.worker_realtime`
    #[arg(long)]
    realtime: bool,
}

#[derive(Default)]
struct Sample {
    changes: usize,
    /// Number of responses to the blocking queries.
    responses: usize,
    /// DNS latencies while the service does not change.
    calm: Latencies,
    /// DNS latencies while the service changes every second.
    changing: Latencies,
    /// Number of DNS queries that got no response while the service was changing.
    lost_queries: usize,
    /// The highest resident memory of a server before the readers connect, and after each round.
    megabytes: Vec<f64>,
}

pub(crate) async fn run(bench: &Bench, options: &Options) -> Result<()> {
    let mut program = bench.herald.clone();
    if options.realtime {
        program.flags.push("-hcl=dns_config { worker_realtime = true }".to_owned());
    }
    let mut programs = vec![&program];
    let measure = async |program: &mut &Program, _| measure(bench, options, program).await;
    let results = interleave(1, &mut programs, measure).await?;

    // There is one program with one sample, which covers all rounds.
    let sample = &results[0].0[0];
    let title = format!("{} blocking queries on {} instances", options.queries, options.instances);
    let mut table = Table::new(title, ["herald"]);
    table.row("changes", [sample.changes]);
    table.row("responses, none of them an error", [sample.responses]);
    let megabytes: Vec<_> = sample.megabytes.iter().map(|peak| format!("{peak:.0}")).collect();
    table.row("peak RSS of a server at the start and after each round, MB", [megabytes.join(", ")]);
    table.latencies("DNS without changes", &results, |sample| &sample.calm);
    table.latencies("DNS with changes", &results, |sample| &sample.changing);
    let ratio = sample.changing.quantile(0.99) / sample.calm.quantile(0.99);
    table.row("… ratio of p99", [format!("{ratio:.2}")]).target("<= 1.1");
    table.row("… unanswered", [sample.lost_queries]).target("0");
    table.print();
    Ok(())
}

async fn measure(bench: &Bench, options: &Options, program: &Program) -> Result<Sample> {
    let cluster = Cluster::start(bench, program, 3).await?;
    let leader = cluster.leader().await?;
    leader
        .register_all(options.instances, |number| instance("large", number, INITIAL_OUTPUT))
        .await?;
    // The DNS queries ask for `web`, which never changes.
    leader.register(instance("web", 0, INITIAL_OUTPUT).to_string()).await?;
    let mut sample = Sample { megabytes: vec![peak_megabytes(&cluster)?], ..Sample::default() };

    let connecting = Semaphore::new(MAX_CONNECTING);
    let opened = Cell::new(0);
    let responses = Cell::new(0);
    let first_index = leader.connect().await?.skim(PATH).await?.index;
    let watch = async |server: &Agent| -> Result<()> {
        let permit = connecting.acquire().await?;
        let mut connection = server.connect().await?;
        drop(permit);
        opened.update(|count| count + 1);
        if !options.plain {
            connection.headers.push(("Accept-Encoding", "gzip".to_owned()));
        }
        let mut index = first_index;
        loop {
            index = connection.skim(&format!("{PATH}?index={index}&wait=10m")).await?.index;
            responses.update(|count| count + 1);
        }
    };
    let servers = cluster.servers.iter().cycle().take(options.queries);
    let mut readers: FuturesUnordered<_> = servers.map(watch).collect();

    let rounds = async {
        while opened.get() < options.queries {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        for _ in 0..options.rounds {
            run_round(&cluster, options.seconds, &mut sample).await?;
        }
        wait_until_idle(&cluster.servers).await
    };
    tokio::select! {
        result = rounds => result?,
        // This branch also drives the readers, which end only if they fail.
        ended = readers.try_next() => bail!("a reader has ended: {ended:?}"),
    };
    Ok(Sample { responses: responses.get(), ..sample })
}

/// Queries DNS at the leader without changes, and then with one change each second.
async fn run_round(cluster: &Cluster, seconds: u64, sample: &mut Sample) -> Result<()> {
    let leader = cluster.leader().await?;
    wait_until_idle(&cluster.servers).await?;
    let calm = query_dns(leader, seconds).await?;

    let change = async {
        let mut ticks = tokio::time::interval(Duration::from_secs(1));
        let mut writer = leader.connect().await?;
        for _ in 0..seconds {
            ticks.tick().await;
            sample.changes += 1;
            // The count becomes the output of the check, so each write is a real change.
            writer.put(CATALOG_REGISTER, instance("large", 0, sample.changes).to_string()).await?;
        }
        Ok(())
    };
    let (changing, ()) = tokio::try_join!(query_dns(leader, seconds), change)?;

    sample.calm.merge(&calm.latencies);
    sample.changing.merge(&changing.latencies);
    sample.lost_queries += changing.sent - changing.responses();
    sample.megabytes.push(peak_megabytes(cluster)?);
    Ok(())
}

async fn query_dns(server: &Agent, seconds: u64) -> Result<LoadStats> {
    let address = server.dns();
    let query = move || {
        let mut generator = Generator::new(address, crate::dns::QUESTION)?;
        let mut stats = LoadStats::default();
        generator.open_loop(DNS_RATE, Duration::from_secs(seconds), &mut stats)?;
        generator.drain(&mut stats);
        Ok(stats)
    };
    // The generator blocks its thread, and the readers must keep running on this one.
    spawn_blocking(query).await?
}

/// Returns the highest resident memory that any server has had so far, in MB.
fn peak_megabytes(cluster: &Cluster) -> Result<f64> {
    let mut bytes = 0;
    for server in &cluster.servers {
        bytes = bytes.max(server.daemon.peak_resident_bytes()?);
    }
    Ok(bytes as f64 / 1e6)
}
