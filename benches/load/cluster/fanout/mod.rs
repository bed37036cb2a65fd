//! What it costs to keep the names that client agents have looked up current. Each cluster has one
//! server, so that all agents use the same one. Work that the server shares among them is divided
//! by their number.

mod changes;
mod many;
mod names;

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Result, bail};
use hickory_proto::op::ResponseCode;
use serde_json::{Value, json};

use super::Cluster;
use crate::agent::{Agent, query_addresses};
use crate::bench::{Bench, Program, full_or_smoke};
use crate::time::seconds;

const FIRST_NODE_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);
/// The tag that every instance has.
const COMMON_TAG: &str = "bench";

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Measure only these parts
    parts: Vec<Part>,
    /// Client agents
    #[arg(long, default_value_t = full_or_smoke(20, 2))]
    #[arg(value_parser = clap::value_parser!(u16).range(2..))]
    agents: u16,
    /// Rounds
    #[arg(long, default_value_t = full_or_smoke(3, 1))]
    rounds: usize,
    /// Seconds for which a check keeps changing in a round; this should span several heartbeats
    #[arg(long = "seconds", value_parser = seconds, default_value = full_or_smoke("10", "0.1"))]
    time: Duration,
}

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
enum Part {
    /// Bytes and CPU when one check changes
    Changes,
    /// Idle traffic and the server's memory for watched names
    Names,
    /// How soon a change shows among 20,000 names
    Many,
}

pub(crate) async fn run(bench: &Bench, options: &Options) -> Result<()> {
    let has = |part| options.parts.is_empty() || options.parts.contains(&part);
    if has(Part::Changes) {
        changes::run(bench, options).await?;
    }
    if has(Part::Names) {
        names::run(bench, options).await?;
    }
    if has(Part::Many) {
        many::run(bench).await?;
    }
    Ok(())
}

/// Starts a cluster for each build of herald. Consul is left out, because by default its agents
/// pass every lookup to a server.
async fn start_clusters(bench: &Bench, options: &Options) -> Result<Vec<Cluster>> {
    let mut clusters = Vec::new();
    for program in bench.builds() {
        clusters.push(start_cluster(bench, program, options).await?);
    }
    Ok(clusters)
}

async fn start_cluster(bench: &Bench, program: &Program, options: &Options) -> Result<Cluster> {
    let mut cluster = Cluster::start(bench, program, 1).await?;
    cluster.join_clients(bench, program, options.agents.into()).await?;
    Ok(cluster)
}

/// Builds the registration of an instance of `service` with a passing check, on a node of its own.
fn instance(service: &str, number: usize) -> Value {
    json!({
        "Node": format!("{service}-{number}"),
        "Address": Ipv4Addr::from_bits(FIRST_NODE_ADDRESS.to_bits() + number as u32),
        "Service": {"ID": service, "Service": service, "Port": 8080, "Tags": [COMMON_TAG]},
        "Check": {
            "CheckID": format!("service:{service}"), "Name": "Service check",
            "Status": "passing", "ServiceID": service,
        },
    })
}

/// Makes `agents` watch a name that has one address, by looking it up.
async fn watch(agents: &[Agent], name: &str) -> Result<()> {
    for agent in agents {
        agent.daemon.wait_until(async || agent.expect_addresses(name, 1).await).await?;
    }
    Ok(())
}

/// Returns whether `agent` answers for a service with an address. A failure is no denial.
async fn has_address(agent: &Agent, name: &str) -> Result<bool> {
    let response = query_addresses(agent.dns(), name).await?;
    match response.code() {
        ResponseCode::NoError | ResponseCode::NXDomain => Ok(!response.message.answers.is_empty()),
        code => bail!("{} answers {code}", agent.name),
    }
}
