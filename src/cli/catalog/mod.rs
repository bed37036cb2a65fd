//! `herald catalog`: datacenters, nodes and services.

mod changes;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use itertools::Itertools;
use serde::{Deserialize, Serialize};
use serde_json::json;

use herald_http_client::{Method, encode};

use self::changes::{ChangesOptions, changes};
use super::acl::report_missing_permission;
use super::connection::{ConnectionFlags, ReadFlags, parameter, with_query};
use super::output::{FormatFlag, print_json};
use super::table::{row, table};
use super::text::{escape, format_pairs};
use super::{Command, block_on, commands, print};

pub(super) const COMMANDS: [Command; 5] = commands! {
    "changes" => changes(ChangesOptions): "Prints instances as they change or go",
    "datacenters" => datacenters(DatacentersOptions): "Lists all known datacenters",
    "nodes" => nodes(NodesOptions): "Lists the nodes of a datacenter",
    "remove" => remove(RemoveOptions): "Removes an instance for good, wherever it is",
    "services" => services(ServicesOptions): "Lists the services of a datacenter",
};

/// Length of a node ID, which is a UUID, in characters.
const FULL_ID_CHARS: usize = 36;
/// Length of the first group of digits in a node ID.
const SHORT_ID_CHARS: usize = 8;

/// Lists all known datacenters.
#[derive(Debug, clap::Parser)]
struct DatacentersOptions {
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    format: FormatFlag,
}

fn datacenters(options: &DatacentersOptions) -> Result<()> {
    let client = options.connection.client()?;
    let names: Vec<String> =
        block_on(client.get("/v1/catalog/datacenters"))?.context("Error listing datacenters")?;
    if options.format.is_json() {
        print_json(&json!(names));
        return Ok(());
    }
    print_lines(names);
    Ok(())
}

/// Lists the nodes of a datacenter that match all given conditions.
#[derive(Debug, clap::Parser)]
struct NodesOptions {
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    read: ReadFlags,
    #[command(flatten)]
    format: FormatFlag,
    /// Show full IDs, tagged addresses and metadata.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    detailed: bool,
    /// Only nodes that match this filter expression.
    #[arg(long, value_name = "expression")]
    filter: Option<String>,
    /// Sort by round-trip time from this node; `_agent` means the agent's own node.
    #[arg(long, value_name = "node")]
    near: Option<String>,
    /// Only nodes with this metadata; may be repeated.
    #[arg(long, value_name = "key=value")]
    node_meta: Vec<String>,
    /// Only nodes that have an instance of this service.
    #[arg(long, value_name = "name")]
    service: Option<String>,
}

/// A node as returned by `catalog/nodes`, `catalog/service` and `health/service`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Node {
    #[serde(rename = "ID")]
    id: String,
    #[serde(rename = "Node")]
    pub(super) name: String,
    address: String,
    datacenter: String,
    tagged_addresses: Option<BTreeMap<String, String>>,
    #[serde(alias = "NodeMeta")]
    meta: Option<BTreeMap<String, String>>,
}

fn nodes(options: &NodesOptions) -> Result<()> {
    let client = options.connection.client()?;
    let mut parameters = options.read.parameters();
    parameters.extend(meta_parameters(&options.node_meta)?);
    parameters.extend(parameter("near", options.near.as_slice()));
    parameters.extend(parameter("filter", options.filter.as_slice()));
    let path = match &options.service {
        Some(service) => format!("/v1/catalog/service/{}", encode(service)),
        None => "/v1/catalog/nodes".to_owned(),
    };

    let listed: Vec<Node> =
        block_on(client.get(&with_query(&path, &parameters)))?.context("Error listing nodes")?;
    // With `-service`, the response repeats a node for each of its instances. List it once.
    let nodes = listed.into_iter().unique_by(|node| node.name.clone()).collect_vec();
    if nodes.is_empty() {
        // Like Consul, report this on standard error but exit with 0.
        eprintln!("No nodes match the given query - try expanding your search.");
        let mut permissions = vec!["node:read"];
        if options.service.is_some() {
            permissions.push("service:read");
        }
        report_missing_permission(&client, &permissions);
    }

    if options.format.is_json() {
        print_json(&json!(nodes));
    } else if !nodes.is_empty() {
        print(&table(&options.rows(nodes)));
    }
    Ok(())
}

impl NodesOptions {
    /// Builds the table of `nodes`, including its header.
    fn rows(&self, nodes: Vec<Node>) -> Vec<Vec<String>> {
        let mut header = row!["Node", "ID", "Address", "DC"];
        if self.detailed {
            header.extend(row!["TaggedAddresses", "Meta"]);
        }
        let id_chars = if self.detailed { FULL_ID_CHARS } else { SHORT_ID_CHARS };

        let mut rows = vec![header];
        for node in nodes {
            let id: String = node.id.chars().take(id_chars).collect();
            let mut row = row![node.name, id, node.address, node.datacenter];
            if self.detailed {
                row.push(format_pairs(&node.tagged_addresses.unwrap_or_default(), ", "));
                row.push(format_pairs(&node.meta.unwrap_or_default(), ", "));
            }
            rows.push(row);
        }
        rows
    }
}

/// Converts `key=value` conditions to `node-meta` query parameters.
fn meta_parameters(conditions: &[String]) -> Result<Vec<String>> {
    let mut parameters = Vec::new();
    for condition in conditions {
        let (key, value) = condition
            .split_once('=')
            .with_context(|| format!("-node-meta {condition:?} is not of the form key=value"))?;
        // The flag separates with `=`, the API with `:`.
        parameters.push(format!("node-meta={}", encode(&format!("{key}:{value}"))));
    }
    Ok(parameters)
}

/// Removes an instance from the catalog, through any agent. Its own agent may be gone, or may keep
/// syncing it: the instance stays away until it is re-registered.
#[derive(Debug, clap::Parser)]
struct RemoveOptions {
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Datacenter of the instance. Default: the agent's own.
    #[arg(long, value_name = "name")]
    datacenter: Option<String>,
    /// Node of the instance; needed only if several nodes have one with this ID.
    #[arg(long, value_name = "node")]
    node: Option<String>,
    /// ID of the instance.
    id: Option<String>,
}

fn remove(options: &RemoveOptions) -> Result<()> {
    let id = options.id.as_deref().context("Missing ID argument")?;
    let mut parameters = parameter("dc", options.datacenter.as_slice());
    parameters.extend(parameter("node", options.node.as_slice()));
    let path = with_query(&format!("/v1/catalog/remove/{}", encode(id)), &parameters);

    let client = options.connection.client()?;
    let (_headers, node_name) = block_on(client.send_and_decode::<String>(Method::PUT, &path, ""))?
        .context("Error removing the instance")?;
    // The name is empty if the token may not read it.
    let node = if node_name.is_empty() { "its node" } else { &node_name };
    print_lines([format!("Removed {id} from {node}. It stays away until it is re-registered.")]);
    Ok(())
}

/// Lists the services of a datacenter, or those of one node.
#[derive(Debug, clap::Parser)]
struct ServicesOptions {
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    read: ReadFlags,
    #[command(flatten)]
    format: FormatFlag,
    /// Only instances that match this filter expression; requires -node.
    #[arg(long, value_name = "expression")]
    filter: Option<String>,
    /// Only services on this node.
    #[arg(long, value_name = "node")]
    node: Option<String>,
    /// Only services on nodes with this metadata; may be repeated.
    #[arg(long, value_name = "key=value")]
    node_meta: Vec<String>,
    /// Show the tags of each service.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    tags: bool,
}

/// The response of `/v1/catalog/node/NODE`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NodeServices {
    /// The node's instances, by ID.
    services: BTreeMap<String, Instance>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Instance {
    service: String,
    tags: Option<Vec<String>>,
}

fn services(options: &ServicesOptions) -> Result<()> {
    let client = options.connection.client()?;
    let mut parameters = options.read.parameters();
    parameters.extend(meta_parameters(&options.node_meta)?);
    parameters.extend(parameter("filter", options.filter.as_slice()));

    // The tags of each service, by the service's name.
    let services: BTreeMap<String, BTreeSet<String>> = match &options.node {
        Some(node) => {
            let path = with_query(&format!("/v1/catalog/node/{}", encode(node)), &parameters);
            // The API returns `null` for an unknown node.
            let found: Option<NodeServices> =
                block_on(client.get(&path))?.context("Error listing services")?;
            found.map(tags_by_service).unwrap_or_default()
        }
        None => block_on(client.get(&with_query("/v1/catalog/services", &parameters)))?
            .context("Error listing services")?,
    };
    if services.is_empty() {
        eprintln!("No services match the given query - try expanding your search.");
        let mut permissions = vec!["service:read"];
        if options.node.is_some() {
            permissions.push("node:read");
        }
        report_missing_permission(&client, &permissions);
    }

    if options.format.is_json() {
        print_json(&json!(services));
        return Ok(());
    }
    if !options.tags {
        print_lines(services.into_keys());
        return Ok(());
    }
    let rows: Vec<[String; 2]> =
        services.into_iter().map(|(name, tags)| [name, tags.into_iter().join(",")]).collect();
    print(&table(&rows));
    Ok(())
}

/// Groups the instances of a node by service name, and merges their tags.
fn tags_by_service(node: NodeServices) -> BTreeMap<String, BTreeSet<String>> {
    let mut services = BTreeMap::<String, BTreeSet<String>>::new();
    for instance in node.services.into_values() {
        let tags = services.entry(instance.service).or_default();
        tags.extend(instance.tags.unwrap_or_default());
    }
    services
}

fn print_lines(lines: impl IntoIterator<Item = String>) {
    for line in lines {
        print(&format!("{}\n", escape(&line)));
    }
}
