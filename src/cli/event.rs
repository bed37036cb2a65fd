//! `herald event`: fires a user event.

use anyhow::{Context, Result, bail};
use serde::Deserialize;

use herald_client::http::{HttpClient, Method, encode};

use super::connection::{ConnectionFlags, with_query};
use super::text::escape;
use super::{Exit, block_on, flags, print};

/// Sends a named event with an optional payload to all agents of the datacenter, or to those that
/// match the filters. `/v1/event/list` shows the events that an agent has received.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Name of the event.
    #[arg(long, value_name = "name", default_value = "")]
    name: String,
    #[command(flatten)]
    recipients: Recipients,
    /// Payload of the event.
    payload: Vec<String>,
}

/// Flags that select the agents an event is meant for.
#[derive(Debug, clap::Args)]
pub(super) struct Recipients {
    /// Only nodes whose name matches this regular expression.
    #[arg(long, value_name = "expression", default_value = "")]
    node: String,
    /// Only nodes with a service whose name matches this regular expression.
    #[arg(long, value_name = "expression", default_value = "")]
    service: String,
    /// Only nodes where the service selected by -service has a tag that matches this regular
    /// expression. Requires -service.
    #[arg(long, value_name = "expression", default_value = "")]
    tag: String,
}

#[derive(Deserialize)]
struct FiredEvent {
    #[serde(rename = "ID")]
    id: String,
}

pub(super) fn run(arguments: &[String]) -> Result<(), Exit> {
    let options: Options = flags::parse("event", arguments)?;
    options.validate()?;
    let client = options.connection.client()?;
    let payload = options.payload.first().cloned().unwrap_or_default();
    let fired = options
        .recipients
        .fire(&client, &options.name, payload, Vec::new());
    print(&format!("Event ID: {}\n", escape(&block_on(fired)??)));
    Ok(())
}

impl Options {
    fn validate(&self) -> Result<()> {
        if self.name.is_empty() {
            bail!("Event name must be specified");
        }
        self.recipients.validate()?;
        if self.payload.len() > 1 {
            bail!("Too many command line arguments.");
        }
        Ok(())
    }
}

impl Recipients {
    pub(super) fn validate(&self) -> Result<()> {
        if self.service.is_empty() && !self.tag.is_empty() {
            bail!("Cannot provide tag filter without service filter.");
        }
        Ok(())
    }

    /// Fires an event at these recipients, with extra query `parameters`, and returns its ID.
    pub(super) async fn fire(
        &self,
        client: &HttpClient,
        name: &str,
        payload: String,
        mut parameters: Vec<String>,
    ) -> Result<String> {
        let filters = [
            ("node", &self.node),
            ("service", &self.service),
            ("tag", &self.tag),
        ];
        let non_empty = filters.iter().filter(|(_, filter)| !filter.is_empty());
        parameters.extend(non_empty.map(|(name, filter)| format!("{name}={}", encode(filter))));
        let path = with_query(&format!("/v1/event/fire/{}", encode(name)), &parameters);
        let fired = client.read::<FiredEvent>(Method::PUT, &path, payload).await;
        Ok(fired.context("Error firing event")?.1.id)
    }
}
