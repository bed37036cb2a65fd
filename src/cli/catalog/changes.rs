//! `herald catalog changes`: follows `/v1/health/changes`.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use herald_api::methods::changes::RemovedInstance;
use herald_http_client::{HttpClient, Method, require_ok};
use herald_runtime::retry::{Backoff, Retry};
use herald_types::Status;

use crate::cli::block_on;
use crate::cli::colour::Palette;
use crate::cli::connection::{ConnectionFlags, ReadFlags, parameter, with_query};
use crate::cli::output::FormatFlag;
use crate::cli::text::escape;

/// The wait of each query, which is below the client's timeout.
const WAIT: &str = "45s";
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(5));

/// Prints every instance, and then each one that changes or goes, until it is interrupted. After a
/// failure it tries again, and prints what it has missed.
#[derive(Debug, clap::Parser)]
pub(super) struct ChangesOptions {
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    read: ReadFlags,
    #[command(flatten)]
    format: FormatFlag,
    /// Only instances that match this filter expression, as for `/v1/health/service`.
    #[arg(long, value_name = "expression")]
    filter: Option<String>,
    /// Print one JSON object for each change, with the whole instance, as -format=json does.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    json: bool,
}

/// A response, with its rows as the agent has sent them, so that `-json` loses no field.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Response {
    reset: bool,
    changed: Vec<Value>,
    removed: Vec<RemovedInstance<'static>>,
}

/// The fields of a row that a line shows.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Row {
    node: Node,
    service: Service,
    checks: Vec<Check>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Node {
    #[serde(rename = "Node")]
    name: String,
    address: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Service {
    #[serde(rename = "ID")]
    id: String,
    #[serde(rename = "Service")]
    name: String,
    address: String,
    port: u16,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Check {
    status: String,
}

/// A line of output.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Event {
    /// `added`, `changed` or `removed`.
    kind: &'static str,
    /// The latest known row.
    instance: Value,
}

/// The rows that have been printed, by [`key`].
#[derive(Default)]
struct Instances(BTreeMap<[String; 3], Value>);

pub(super) fn changes(options: &ChangesOptions) -> Result<()> {
    let client = options.connection.client()?;
    block_on(follow(&client, options))?
}

async fn follow(client: &HttpClient, options: &ChangesOptions) -> Result<()> {
    let mut instances = Instances::default();
    let palette = Palette::for_stdout();
    let mut retry = Retry::new(BACKOFF);
    // A first failure is most likely a wrong flag, which no retry cures.
    let mut result = Ok(query(client, options, 0).await.context("Error reading the changes")?);
    loop {
        let next_index = match result {
            Ok((response, index)) => {
                retry.reset();
                for event in instances.apply(response)? {
                    let line = if options.json || options.format.is_json() {
                        serde_json::to_string(&event)?
                    } else {
                        event.describe(palette)?
                    };
                    // Whoever has read the output is gone, as with `| head`.
                    if writeln!(io::stdout(), "{line}").is_err() {
                        return Ok(());
                    }
                }
                index
            }
            Err(error) => {
                retry
                    .failed(|| eprintln!("Error reading the changes, trying again: {error:#}"))
                    .await;
                // The cluster may have been replaced meanwhile, with unrelated indexes.
                0
            }
        };
        result = query(client, options, next_index).await;
    }
}

/// Returns the changes after `index`, and the index for the next query.
async fn query(
    client: &HttpClient,
    options: &ChangesOptions,
    index: u64,
) -> Result<(Response, u64)> {
    let mut parameters = options.read.parameters();
    parameters.extend(parameter("filter", options.filter.as_slice()));
    parameters.push(format!("index={index}&wait={WAIT}"));
    let path = with_query("/v1/health/changes", &parameters);

    let response = require_ok(client.send(Method::GET, &path, Vec::new().into()).await?)?;
    let index = response.headers.get("x-consul-index").context("the response has no index")?;
    Ok((serde_json::from_slice(&response.body)?, index.to_str()?.parse()?))
}

/// Identifies an instance. The catalog ignores the case of these names.
fn key(service: &str, node: &str, id: &str) -> [String; 3] {
    [service, node, id].map(str::to_ascii_lowercase)
}

impl Instances {
    /// Applies a response, and returns what it has really changed.
    fn apply(&mut self, response: Response) -> Result<Vec<Event>> {
        let mut gone = if response.reset { std::mem::take(&mut self.0) } else { BTreeMap::new() };
        for removed in response.removed {
            gone.extend(self.0.remove_entry(&key(&removed.service, &removed.node, &removed.id)));
        }

        let mut events = Vec::new();
        for instance in response.changed {
            let Row { node, service, .. } = Row::deserialize(&instance)?;
            let key = key(&service.name, &node.name, &service.id);
            let before_reset = gone.remove(&key);
            match self.0.insert(key, instance.clone()).or(before_reset) {
                None => events.push(Event { kind: "added", instance }),
                Some(previous) if previous != instance => {
                    events.push(Event { kind: "changed", instance });
                }
                Some(_) => {}
            }
        }
        events.extend(gone.into_values().map(|instance| Event { kind: "removed", instance }));
        Ok(events)
    }
}

impl Event {
    fn describe(&self, palette: Palette) -> Result<String> {
        let Row { node, service, checks } = Row::deserialize(&self.instance)?;
        let line = format!("{:<7} {} {} on {}", self.kind, service.name, service.id, node.name);
        if self.kind == "removed" {
            return Ok(escape(&line).to_string());
        }
        let address = if service.address.is_empty() { node.address } else { service.address };
        let statuses = checks.iter().filter_map(|check| check.status.parse::<Status>().ok());
        let status = statuses.max().unwrap_or(Status::Passing).as_str();
        let instance = format!("{line}: {address} port {}", service.port);
        Ok(format!("{}, {}", escape(&instance), palette.paint(status, status)))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn row(node: &str, status: &str) -> Value {
        json!({
            "Node": {"ID": "", "Node": node, "Address": "10.0.0.1", "Datacenter": "dc1"},
            "Service": {"ID": "web1", "Service": "web", "Address": "", "Port": 80},
            "Checks": [{"Status": status}, {"Status": "passing"}],
        })
    }

    fn lines(instances: &mut Instances, response: Value) -> Vec<String> {
        let events = instances.apply(serde_json::from_value(response).unwrap()).unwrap();
        events.iter().map(|event| event.describe(Palette::Plain).unwrap()).collect()
    }

    #[test]
    fn reset_prints_only_what_differs() {
        let mut instances = Instances::default();
        let before = ["a", "b", "c"].map(|node| row(node, "passing"));
        lines(&mut instances, json!({"Reset": true, "Changed": before, "Removed": []}));

        let after = [row("a", "passing"), row("b", "critical"), row("d", "passing")];
        let printed =
            lines(&mut instances, json!({"Reset": true, "Changed": after, "Removed": []}));

        let expected = [
            "changed web web1 on b: 10.0.0.1 port 80, critical",
            "added   web web1 on d: 10.0.0.1 port 80, passing",
            "removed web web1 on c",
        ];
        assert_eq!(printed, expected);
    }

    #[test]
    fn removal_is_printed_only_for_a_known_instance() {
        let mut instances = Instances::default();
        lines(
            &mut instances,
            json!({"Reset": true, "Changed": [row("a", "passing")], "Removed": []}),
        );

        let removed =
            ["A", "b"].map(|node| json!({"Node": node, "ServiceID": "web1", "ServiceName": "web"}));
        let printed =
            lines(&mut instances, json!({"Reset": false, "Changed": [], "Removed": removed}));

        assert_eq!(printed, ["removed web web1 on a"]);
    }
}
