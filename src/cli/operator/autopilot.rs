//! `herald operator autopilot`: the health of the servers, and the rules by which it is judged.

use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use herald_http_client::Method;
use herald_types::duration;

use super::target::Target;
use crate::cli::flags::{parse_bool, parse_duration};
use crate::cli::table::{row, table};
use crate::cli::text::{Format, escape, plain};
use crate::cli::{Command, commands, print};

pub(super) const COMMANDS: [Command; 3] = commands! {
    "get-config" => get_config(GetOptions): "Shows the settings of autopilot",
    "set-config" => set_config(SetOptions): "Changes the settings of autopilot",
    "state" => state(StateOptions): "Shows the health of each server",
};

const CONFIGURATION: &str = "autopilot/configuration";
/// The settings, in the order in which Consul prints them.
const SETTINGS: [&str; 8] = [
    "CleanupDeadServers",
    "LastContactThreshold",
    "MaxTrailingLogs",
    "MinQuorum",
    "ServerStabilizationTime",
    "RedundancyZoneTag",
    "DisableUpgradeMigration",
    "UpgradeVersionTag",
];

/// The fields of a server that `state` prints, which are also the headings of its table.
const STATE_COLUMNS: [&str; 8] =
    ["Name", "Address", "Status", "Healthy", "HeraldVersion", "LastContact", "Lag", "Problem"];

/// Shows the settings of autopilot.
#[derive(Debug, clap::Parser)]
struct GetOptions {
    #[command(flatten)]
    target: Target,
}

fn get_config(options: &GetOptions) -> Result<()> {
    let settings =
        options.target.get(CONFIGURATION).context("Error querying Autopilot configuration")?;
    for name in SETTINGS {
        let value = &settings[name];
        // A tag is printed as JSON, with its quotes.
        let text = if name.ends_with("Tag") { value.to_string() } else { plain(value) };
        print(&format!("{name} = {}\n", escape(&text)));
    }
    Ok(())
}

/// Changes the given settings of autopilot on all servers. The others keep their values.
#[derive(Debug, clap::Parser)]
struct SetOptions {
    #[command(flatten)]
    target: Target,
    /// Whether dead servers are removed from the Raft configuration, where that makes the quorum smaller.
    #[arg(long, value_name = "bool", value_parser = parse_bool_setting)]
    cleanup_dead_servers: Option<bool>,
    /// How late a server's response to the leader may be before the server is unhealthy.
    #[arg(long, value_name = "time", value_parser = parse_duration)]
    last_contact_threshold: Option<Duration>,
    /// Number of log entries by which a healthy server may trail the leader.
    #[arg(long, value_name = "count")]
    max_trailing_logs: Option<u64>,
    /// Number of voters below which dead ones are not removed. At least three always remain.
    #[arg(long, value_name = "count")]
    min_quorum: Option<u16>,
    /// How long a new server must be healthy before it votes.
    #[arg(long, value_name = "time", value_parser = parse_duration)]
    server_stabilization_time: Option<Duration>,
    /// A setting of Consul Enterprise, which is stored but has no effect.
    #[arg(long, value_name = "key")]
    redundancy_zone_tag: Option<String>,
    /// A setting of Consul Enterprise, which is stored but has no effect.
    #[arg(long, value_name = "bool", value_parser = parse_bool_setting)]
    disable_upgrade_migration: Option<bool>,
    /// A setting of Consul Enterprise, which is stored but has no effect.
    #[arg(long, value_name = "key")]
    upgrade_version_tag: Option<String>,
}

fn parse_bool_setting(text: &str) -> Result<bool, &'static str> {
    parse_bool(text).ok_or("expected true or false")
}

impl SetOptions {
    /// Returns each setting with the value of its flag, which is null if the flag is not given.
    fn changes(&self) -> [(&'static str, Value); 8] {
        let last_contact_threshold = self.last_contact_threshold.map(duration::format);
        let stabilization_time = self.server_stabilization_time.map(duration::format);
        [
            ("CleanupDeadServers", json!(self.cleanup_dead_servers)),
            ("LastContactThreshold", json!(last_contact_threshold)),
            ("MaxTrailingLogs", json!(self.max_trailing_logs)),
            ("MinQuorum", json!(self.min_quorum)),
            ("ServerStabilizationTime", json!(stabilization_time)),
            ("RedundancyZoneTag", json!(self.redundancy_zone_tag)),
            ("DisableUpgradeMigration", json!(self.disable_upgrade_migration)),
            ("UpgradeVersionTag", json!(self.upgrade_version_tag)),
        ]
    }
}

fn set_config(options: &SetOptions) -> Result<()> {
    // Consul's servers reset what is left out, so send everything, on the condition that it is current.
    let mut settings =
        options.target.get(CONFIGURATION).context("Error querying Autopilot configuration")?;
    for (name, value) in options.changes() {
        if !value.is_null() {
            settings[name] = value;
        }
    }

    let condition = vec![format!("cas={}", settings["ModifyIndex"])];
    let response = options
        .target
        .request(Method::PUT, CONFIGURATION, condition, &settings)
        .context("Error setting Autopilot configuration")?;
    anyhow::ensure!(
        response == true,
        "Configuration could not be atomically updated, please try again"
    );
    print("Configuration updated!\n");
    Ok(())
}

/// Shows whether each server is healthy, why not, and how many servers may fail.
#[derive(Debug, clap::Parser)]
struct StateOptions {
    #[command(flatten)]
    target: Target,
    /// Output format: `text` or `json`.
    #[arg(long, value_name = "format", default_value = "text")]
    format: Format,
}

fn state(options: &StateOptions) -> Result<()> {
    let state = options.target.get("autopilot/state").context("Error querying Autopilot state")?;
    if options.format == Format::Json {
        print(&format!("{state:#}\n"));
        return Ok(());
    }

    print(&table(&[
        row!["Healthy:", state["Healthy"]],
        row!["Failure Tolerance:", state["FailureTolerance"]],
    ]));
    print(&format!("\n{}", servers_table(&state)));
    Ok(())
}

/// Renders the servers in autopilot's `state`, sorted by name.
fn servers_table(state: &Value) -> String {
    let mut rows = Vec::new();
    if let Some(servers) = state["Servers"].as_object() {
        for server in servers.values() {
            rows.push(STATE_COLUMNS.map(|field| plain(&server[field])));
        }
    }
    rows.sort();
    rows.insert(0, STATE_COLUMNS.map(str::to_owned));
    table(&rows)
}
