//! The streaming backend: the time until a failed check has reached its service's subscribers, and
//! the memory of a subscription compared with that of a blocking query.

use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use herald_runtime::clock::monotonic;

use super::speed::{INITIAL_OUTPUT, instance};
use crate::agent::{Agent, CATALOG_REGISTER, Launch, wait_until_idle};
use crate::bench::{Bench, full_or_smoke};
use crate::stats::Latencies;
use crate::subscription::{Channel, request};
use crate::table::Table;

/// Instances of each service.
const INSTANCES: usize = 3;
/// Each blocking query needs a connection, so the limit on open files bounds their number.
const MAX_BLOCKING_QUERIES: usize = 5_000;
const EVENT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Subscriptions, spread evenly over the services
    #[arg(long, default_value_t = full_or_smoke(10_000, 40))]
    subscriptions: usize,
    /// Services
    #[arg(long, default_value_t = full_or_smoke(1_000, 4))]
    services: usize,
    /// Connections, each of which stands for a client agent
    #[arg(long, default_value_t = full_or_smoke(90, 3))]
    connections: usize,
}

/// The result of [`measure_subscriptions`].
struct Streaming {
    /// The time from sending a change until each subscriber of the service has its event.
    latencies: Latencies,
    bytes_per_subscription: u64,
}

pub(crate) async fn run(bench: &Bench, options: &Options) -> Result<()> {
    ensure!(
        options.subscriptions.is_multiple_of(options.services),
        "each service needs the same number of subscriptions"
    );
    // Each measurement gets a new server. The server is a temporary value, so it is dropped and
    // killed at the end of the statement.
    let Streaming { latencies, bytes_per_subscription } =
        measure_subscriptions(&start(bench, options).await?, options).await?;
    let bytes_per_query = measure_blocking_queries(&start(bench, options).await?, options).await?;

    let title = format!("{} subscriptions to {} services", options.subscriptions, options.services);
    let mut table = Table::new(title, ["herald"]);
    table.row("events, none of them for another service", [latencies.len()]);
    let title = "from sending a critical check to a subscriber: p50, p99, max";
    table.row(title, [latencies]).target("p99 <= 20 ms");
    let title = "memory of a subscription, bytes";
    table.row(title, [bytes_per_subscription]).target("below a blocking query's");
    table.row("memory of a blocking query over HTTP, bytes", [bytes_per_query]);
    table.print();
    Ok(())
}

/// Builds the registration of instance `number` of a service, on a node of its own.
fn registration(service: usize, number: usize) -> Value {
    instance(&format!("service-{service}"), service * INSTANCES + number, INITIAL_OUTPUT)
}

/// Starts a single server, and registers all instances.
async fn start(bench: &Bench, options: &Options) -> Result<Agent> {
    let launch = Launch::new("server", &["-server", "-bootstrap"]);
    let server = Agent::start_single(bench, &bench.herald, launch).await?;
    let body = |number| registration(number / INSTANCES, number % INSTANCES);
    server.register_all(options.services * INSTANCES, body).await?;
    Ok(server)
}

/// Waits until `server` is idle, and returns its resident memory in bytes.
async fn settled_memory(server: &Agent) -> Result<u64> {
    wait_until_idle(std::slice::from_ref(server)).await?;
    server.daemon.resident_bytes()
}

/// Opens the subscriptions, and then fails one check of each service.
async fn measure_subscriptions(server: &Agent, options: &Options) -> Result<Streaming> {
    let before = settled_memory(server).await?;
    let channels =
        try_join_all((0..options.connections).map(|_| Channel::open(server.rpc()))).await?;
    let (sender, mut events) = mpsc::channel(options.subscriptions);
    let mut readers = JoinSet::new();
    for (number, channel) in channels.iter().cycle().take(options.subscriptions).enumerate() {
        let service = number % options.services;
        let mut subscription = channel.subscribe(&request(&format!("service-{service}"))).await?;
        ensure!(subscription.snapshot().await?.len() == INSTANCES, "a snapshot is incomplete");
        let sender = sender.clone();
        // Report the service and the arrival time of each event.
        readers.spawn(async move {
            while subscription.next().await.is_ok() {
                if sender.try_send((service, monotonic())).is_err() {
                    break;
                }
            }
        });
    }
    let growth = settled_memory(server).await?.saturating_sub(before);

    let mut writer = server.connect().await?;
    let mut latencies = Latencies::default();
    for service in 0..options.services {
        let mut body = registration(service, 0);
        body["Check"]["Status"] = "critical".into();
        let sent = monotonic();
        writer.put(CATALOG_REGISTER, body.to_string()).await?;
        for _ in 0..options.subscriptions / options.services {
            let event = tokio::time::timeout(EVENT_TIMEOUT, events.recv()).await?;
            let (woken, received) = event.expect("this function holds a sender");
            ensure!(woken == service, "a change of service {service} woke a subscriber of {woken}");
            latencies.push(received - sent);
        }
    }
    Ok(Streaming { latencies, bytes_per_subscription: growth / options.subscriptions as u64 })
}

/// Opens blocking queries, and returns the growth of the server's resident memory per query, in
/// bytes.
async fn measure_blocking_queries(server: &Agent, options: &Options) -> Result<u64> {
    let before = settled_memory(server).await?;
    let count = options.subscriptions.min(MAX_BLOCKING_QUERIES);
    let mut queries = JoinSet::new();
    for number in 0..count {
        let path = format!("/v1/health/service/service-{}", number % options.services);
        let mut connection = server.connect().await?;
        let index = connection.skim(&path).await?.index;
        let blocking_path = format!("{path}?index={index}&wait=10m");
        queries.spawn(async move { connection.skim(&blocking_path).await });
    }

    let bytes = settled_memory(server).await?.saturating_sub(before) / count as u64;
    ensure!(queries.try_join_next().is_none(), "a blocking query has ended");
    Ok(bytes)
}
