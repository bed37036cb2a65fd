//! `herald maint`: controls maintenance mode of a node or service.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail};
use serde::Deserialize;
use serde_json::{Value, json};

use herald_http_client::{HttpClient, encode};
use herald_types::{NODE_MAINTENANCE, maintained_service};

use super::connection::{ConnectionFlags, parameter, with_query};
use super::output::{FormatFlag, print_json};
use super::text::escape;
use super::{block_on, print};

/// Enables or disables maintenance mode for an agent's node or one of its services. DNS and health
/// queries exclude whatever is in maintenance. Without -enable or -disable, shows what is in
/// maintenance.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    format: FormatFlag,
    /// Disable maintenance mode.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    disable: bool,
    /// Enable maintenance mode.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    enable: bool,
    /// Reason for the maintenance; requires -enable.
    #[arg(long, value_name = "text")]
    reason: Option<String>,
    /// ID of the service. Default: the whole node.
    #[arg(long, value_name = "id")]
    service: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Check {
    #[serde(rename = "CheckID")]
    id: String,
    node: String,
    notes: String,
    #[serde(rename = "ServiceID")]
    service_id: String,
}

impl Check {
    fn to_json(&self) -> Value {
        json!({"Node": self.node, "ServiceID": self.service_id, "Reason": self.notes})
    }
}

pub(super) fn run(options: &Options) -> Result<()> {
    options.validate()?;
    let client = options.connection.client()?;
    if options.enable || options.disable {
        options.set_maintenance(&client)
    } else {
        show(&client, options.format)
    }
}

impl Options {
    fn validate(&self) -> Result<()> {
        if self.enable && self.disable {
            bail!("Only one of -enable or -disable may be provided");
        }
        if self.format.is_json() && (self.enable || self.disable) {
            bail!("-format=json may not be provided with -enable or -disable");
        }
        if self.reason.is_some() && !self.enable {
            bail!("-reason may only be provided with -enable");
        }
        if self.service.is_some() && !self.enable && !self.disable {
            bail!("-service may only be provided with -enable or -disable");
        }
        Ok(())
    }

    fn set_maintenance(&self, client: &HttpClient) -> Result<()> {
        let endpoint = match &self.service {
            Some(id) => format!("/v1/agent/service/maintenance/{}", encode(id)),
            None => "/v1/agent/maintenance".to_owned(),
        };
        let mut parameters = vec![format!("enable={}", self.enable)];
        parameters.extend(parameter("reason", self.reason.as_slice()));
        let path = with_query(&endpoint, &parameters);

        let verb = if self.enable { "enabling" } else { "disabling" };
        let target = if self.service.is_some() { "service" } else { "node" };
        block_on(client.put(&path, &Value::Null))?
            .with_context(|| format!("Error {verb} {target} maintenance"))?;

        let state = if self.enable { "enabled" } else { "disabled" };
        match &self.service {
            Some(id) => print(&format!("Service maintenance is now {state} for {id:?}\n")),
            None => print(&format!("Node maintenance is now {state}\n")),
        }
        Ok(())
    }
}

/// Prints the node and the services that are in maintenance, each with its reason.
fn show(client: &HttpClient, format: FormatFlag) -> Result<()> {
    let checks: BTreeMap<String, Check> =
        block_on(client.get("/v1/agent/checks"))?.context("Error getting checks")?;
    // Maintenance mode is a check with a reserved ID, whose notes hold the reason.
    let in_maintenance = checks
        .values()
        .filter(|check| check.id == NODE_MAINTENANCE || maintained_service(&check.id).is_some());
    if format.is_json() {
        print_json(&in_maintenance.map(Check::to_json).collect::<Value>());
        return Ok(());
    }

    for check in in_maintenance {
        let subject = if check.id == NODE_MAINTENANCE {
            format!("Node:\n  Name:   {}", escape(&check.node))
        } else {
            format!("Service:\n  ID:     {}", escape(&check.service_id))
        };
        let reason = escape(&check.notes);
        print(&format!("{subject}\n  Reason: {reason}\n\n"));
    }
    Ok(())
}
