//! The cost for each client agent when one check changes in a service that all of them watch.
//!
//! The write itself, the lookups that detect the change, and the agents' background work are not
//! part of that cost. So each change is repeated in a control service of the same size that nobody
//! watches, followed by as many lookups over the same time. The result is the difference.

use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use serde_json::json;

use herald_runtime::clock::monotonic;
use herald_types::Status;

use super::{COMMON_TAG, Options, has_address, instance, start_clusters, watch};
use crate::agent::{Agent, total_cpu, wait_until_idle};
use crate::bench::{Bench, full_or_smoke};
use crate::cluster::Cluster;
use crate::cluster::traffic::Traffic;
use crate::rounds::interleave;
use crate::stats::{Samples, micros_each};
use crate::table::Table;
use crate::time::{CONVERGENCE, retry};

const WATCHED: &str = "watched";
const CONTROL: &str = "control";
/// The tag of the instance whose check changes. A response for the whole service has no room for
/// all instances, so it would not show the change.
const CHANGING_TAG: &str = "changing";
/// This is longer than the pause between two updates of a name.
const POLL_INTERVAL: Duration = Duration::from_millis(70);
/// Time for the work that follows a change, such as freeing the old view.
const SETTLE_TIME: Duration = Duration::from_millis(300);

/// A change of the watched service, as the control repeats it.
struct Change {
    status: Status,
    /// The number of polls until all agents showed it.
    polls: usize,
    elapsed: Duration,
}

/// The results of one round.
struct Sample {
    watched: Cost,
    control: Cost,
}

/// The resources used for each client agent and change.
struct Cost {
    bytes: f64,
    agent_micros: f64,
    server_micros: f64,
}

/// A part of [`Cost`], as the table shows it.
struct Metric {
    title: &'static str,
    value: fn(&Cost) -> f64,
    /// The ratio to a build that fetches the whole service, at the medium size.
    target: &'static str,
}

const METRICS: [Metric; 3] = [
    Metric { title: "bytes", value: |cost| cost.bytes, target: "<= 0.001 × before" },
    Metric {
        title: "the agent's CPU, µs",
        value: |cost| cost.agent_micros,
        target: "<= 0.01 × before",
    },
    Metric {
        title: "the server's CPU, µs",
        value: |cost| cost.server_micros,
        target: "<= 0.05 × before",
    },
];

pub(super) async fn run(bench: &Bench, options: &Options) -> Result<()> {
    let small = 10;
    let medium = full_or_smoke(1_000, 20);
    let large = full_or_smoke(10_000, 30);
    let at_small = measure_size(bench, small, options).await?;
    let at_medium = measure_size(bench, medium, options).await?;
    let at_large = measure_size(bench, large, options).await?;

    let title = format!("one check changes; for each of {} agents", options.agents);
    let mut table = Table::new(title, bench.builds().iter().map(|program| program.name));
    for Metric { title, value, target } in METRICS {
        let net = |sample: &Sample| value(&sample.watched) - value(&sample.control);
        table.median(format!("{title}: {small} instances"), &at_small, net);
        table.median(format!("… {medium}"), &at_medium, net).target(target);
        table.median(format!("… {large}"), &at_large, net);
        let growth = std::iter::zip(&at_small, &at_large)
            .map(|(from, to)| format_growth(from.median(net), to.median(net)));
        table.row(format!("… {large} to {small}"), growth).target("<= 2");
        // This shows whether a build has only moved work into every write.
        let control = |sample: &Sample| value(&sample.control);
        table.median(format!("… subtracted at {medium}"), &at_medium, control);
    }
    table.print();
    Ok(())
}

fn format_growth(from: f64, to: f64) -> String {
    if from <= 0.0 || to <= 0.0 {
        return "below the noise".to_owned();
    }
    format!("{:.2}", to / from)
}

/// Returns the costs of each build for a service with that many `instances`.
async fn measure_size(
    bench: &Bench,
    instances: usize,
    options: &Options,
) -> Result<Vec<Samples<Sample>>> {
    let mut clusters = start_clusters(bench, options).await?;
    for cluster in &clusters {
        let server = cluster.leader().await?;
        for service in [WATCHED, CONTROL] {
            server.register_all(instances, |number| instance(service, number)).await?;
            set_status(server, service, Status::Passing).await?;
        }
        watch(&cluster.clients, &changing_name()).await?;
    }
    let measure = async |cluster: &mut Cluster, _| measure_round(cluster, options.time).await;
    interleave(options.rounds, &mut clusters, measure).await
}

async fn measure_round(cluster: &Cluster, time: Duration) -> Result<Sample> {
    let server = cluster.leader().await?;
    tokio::try_join!(wait_until_idle(&cluster.servers), wait_until_idle(&cluster.clients))?;

    let mut changes = Vec::new();
    let change_watched = async {
        changes = keep_changing(server, &cluster.clients, time).await?;
        Ok(changes.len())
    };
    let watched = cost_of(cluster, change_watched).await?;
    ensure!(watched.bytes > 0.0, "{}: found no connections of the agents", cluster.name);

    let change_control = async {
        for change in &changes {
            repeat_in_control(server, &cluster.clients, change).await?;
        }
        Ok(changes.len())
    };
    let control = cost_of(cluster, change_control).await?;
    Ok(Sample { watched, control })
}

/// Lets the check of the watched service fail and recover, until `time` has passed.
async fn keep_changing(server: &Agent, agents: &[Agent], time: Duration) -> Result<Vec<Change>> {
    let end = monotonic() + time;
    let mut changes = Vec::new();
    while changes.is_empty() || monotonic() < end {
        for status in [Status::Critical, Status::Passing] {
            let start = monotonic();
            set_status(server, WATCHED, status).await?;
            let polls = wait_for_status(agents, status).await?;
            changes.push(Change { status, polls, elapsed: start.elapsed() });
        }
    }
    Ok(changes)
}

async fn repeat_in_control(server: &Agent, agents: &[Agent], change: &Change) -> Result<()> {
    let start = monotonic();
    set_status(server, CONTROL, change.status).await?;
    for _ in 0..change.polls {
        poll(agents).await?;
    }
    // Agents that are busy with a change answer more slowly.
    tokio::time::sleep(change.elapsed.saturating_sub(start.elapsed())).await;
    Ok(())
}

/// Runs `work`, which returns its number of changes, and measures all that the cluster uses.
async fn cost_of(cluster: &Cluster, work: impl Future<Output = Result<usize>>) -> Result<Cost> {
    let mut traffic = Traffic::default();
    traffic.advance(&cluster.clients)?;
    let agents_before = total_cpu(&cluster.clients)?;
    let server_before = total_cpu(&cluster.servers)?;

    let changes = work.await?;
    tokio::time::sleep(SETTLE_TIME).await;

    let agents_cpu = total_cpu(&cluster.clients)?.saturating_sub(agents_before);
    let server_cpu = total_cpu(&cluster.servers)?.saturating_sub(server_before);
    let deliveries = changes * cluster.clients.len();
    Ok(Cost {
        bytes: traffic.advance(&cluster.clients)? as f64 / deliveries as f64,
        agent_micros: micros_each(agents_cpu, deliveries),
        server_micros: micros_each(server_cpu, deliveries),
    })
}

/// Sets the status of the changing instance of `service`.
async fn set_status(server: &Agent, service: &str, status: Status) -> Result<()> {
    let mut body = instance(service, 0);
    body["Service"]["Tags"] = json!([COMMON_TAG, CHANGING_TAG]);
    body["Check"]["Status"] = json!(status.to_string());
    server.register(body.to_string()).await
}

/// Waits until the answers of all `agents` reflect `status`, so that no two changes can be sent as
/// one. Returns the number of polls.
async fn wait_for_status(agents: &[Agent], status: Status) -> Result<usize> {
    let expected = if status == Status::Passing { agents.len() } else { 0 };
    let mut polls = 0;
    let is_current = async || {
        polls += 1;
        let answering = poll(agents).await?;
        ensure!(answering == expected, "{answering} agents answer with the {status} instance");
        Ok(())
    };
    retry(CONVERGENCE, Duration::ZERO, is_current).await?;
    Ok(polls)
}

/// Waits for one interval, and returns how many `agents` answer with the changing instance.
async fn poll(agents: &[Agent]) -> Result<usize> {
    tokio::time::sleep(POLL_INTERVAL).await;
    let name = changing_name();
    let lookups = agents.iter().map(|agent| has_address(agent, &name));
    Ok(try_join_all(lookups).await?.into_iter().filter(|has_address| *has_address).count())
}

fn changing_name() -> String {
    format!("{CHANGING_TAG}.{WATCHED}")
}
