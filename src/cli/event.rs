//! `herald event`: fires a user event.

use anyhow::{Context, Result, bail, ensure};
use serde::Deserialize;

use herald_http_client::{HttpClient, Method, encode};

use super::connection::{ConnectionFlags, with_query};
use super::text::escape;
use super::{block_on, print};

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

pub(super) fn run(options: &Options) -> Result<()> {
    ensure!(!options.name.is_empty(), "Event name must be specified");
    options.recipients.validate()?;
    if options.payload.len() > 1 {
        bail!("Too many command line arguments.");
    }

    let client = options.connection.client()?;
    let payload = options.payload.first().cloned().unwrap_or_default();
    let extra_parameters = Vec::new();
    let id = block_on(options.recipients.fire(&client, &options.name, payload, extra_parameters))??;
    print(&format!("Event ID: {}\n", escape(&id)));
    Ok(())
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
        let filters = [("node", &self.node), ("service", &self.service), ("tag", &self.tag)];
        for (key, pattern) in filters {
            if !pattern.is_empty() {
                parameters.push(format!("{key}={}", encode(pattern)));
            }
        }
        let path = with_query(&format!("/v1/event/fire/{}", encode(name)), &parameters);

        let (_headers, event) = client
            .send_and_decode::<FiredEvent>(Method::PUT, &path, payload)
            .await
            .context("Error firing event")?;
        Ok(event.id)
    }
}
