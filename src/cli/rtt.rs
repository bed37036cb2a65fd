//! `herald rtt`: estimates the round-trip time between two nodes.

use anyhow::{Context, Result, bail};
use serde_json::json;

use herald_api::methods::coordinate::{DatacenterRecord, LocationRecord};
use herald_http_client::HttpClient;
use herald_types::Coordinate;

use super::agent_self::{AgentSelf, Identity};
use super::connection::ConnectionFlags;
use super::members::Member;
use super::output::{FormatFlag, print_json};
use super::text::escape;
use super::{block_on, print};

/// Estimates the round-trip time between two nodes from their network coordinates, without
/// contacting either. The second node defaults to the agent's own.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    format: FormatFlag,
    /// Use the WAN coordinates of servers, which are named like n1.dc1.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    wan: bool,
    /// Names of one or two nodes, as shown by `members`.
    nodes: Vec<String>,
}

pub(super) fn run(options: &Options) -> Result<()> {
    let (first, second) = match options.nodes.as_slice() {
        [first] => (first, None),
        [first, second] => (first, Some(second)),
        _ => bail!("One or two node names must be specified"),
    };
    if options.wan && !options.nodes.iter().all(|node| node.contains('.')) {
        bail!("Node names must be specified as <node name>.<datacenter> with -wan");
    }

    let client = options.connection.client()?;
    let second = match second {
        Some(second) => second.clone(),
        None => local_node_name(&client, options)?,
    };
    let fetched = if options.wan { wan_coordinates(&client) } else { lan_coordinates(&client) };
    let coordinates = fetched.context("Error getting coordinates")?;
    let locate = |node: &str| match find(&coordinates, node) {
        Err(error) if lacks_gossip(&client, node) => {
            bail!("{error}: its agent runs without gossip, which measures the round-trip times")
        }
        result => result,
    };

    let time = locate(first)?.distance(&locate(&second)?);
    let milliseconds = time.as_secs_f64() * 1_000.0;
    let pool = if options.wan { "WAN" } else { "LAN" };
    if options.format.is_json() {
        print_json(&json!({"Nodes": [first, second], "Milliseconds": milliseconds, "Pool": pool}));
        return Ok(());
    }
    print(&format!(
        "Estimated {} <-> {} rtt: {milliseconds:.3} ms (using {pool} coordinates)\n",
        escape(first),
        escape(&second),
    ));
    Ok(())
}

/// Returns the name of the agent's node in the pool that `options` select.
fn local_node_name(client: &HttpClient, options: &Options) -> Result<String> {
    let agent: AgentSelf =
        block_on(client.get("/v1/agent/self"))?.context("Unable to look up agent info")?;
    let Identity { node_name, datacenter, .. } = agent.identity;
    Ok(if options.wan { format!("{node_name}.{datacenter}") } else { node_name })
}

fn lacks_gossip(client: &HttpClient, node: &str) -> bool {
    let Ok(Ok(members)) = block_on(client.get::<Vec<Member>>("/v1/agent/members")) else {
        return false;
    };
    members.iter().any(|member| member.name.eq_ignore_ascii_case(node) && member.lacks_gossip())
}

fn lan_coordinates(client: &HttpClient) -> Result<Vec<LocationRecord>> {
    let entries: Vec<LocationRecord> = block_on(client.get("/v1/coordinate/nodes"))??;
    Ok(entries)
}

/// Returns the servers' coordinates under their names in the WAN pool, such as `n1.dc1`.
fn wan_coordinates(client: &HttpClient) -> Result<Vec<LocationRecord>> {
    let records: Vec<DatacenterRecord> = block_on(client.get("/v1/coordinate/datacenters"))??;
    let mut entries = Vec::new();
    for record in records {
        // Consul Enterprise has other network areas, whose coordinates are not comparable.
        if record.area != "wan" {
            continue;
        }
        for server in record.servers {
            let node = format!("{}.{}", server.node, record.datacenter);
            entries.push(LocationRecord { node, ..server });
        }
    }
    Ok(entries)
}

fn find(coordinates: &[LocationRecord], node: &str) -> Result<Coordinate> {
    let is_node = |entry: &&LocationRecord| entry.node.eq_ignore_ascii_case(node);
    let Some(LocationRecord { coordinate: found, .. }) = coordinates.iter().find(is_node) else {
        bail!("Could not find a coordinate for node {node:?}");
    };
    Coordinate::new(found.vector.as_slice(), found.error, found.adjustment, found.height)
        .with_context(|| format!("invalid coordinate of node {node:?}"))
}
