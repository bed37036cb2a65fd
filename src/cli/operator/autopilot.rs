//! `herald operator autopilot`: the health of the servers, and the rules by which it is judged.

use std::time::Duration;

use anyhow::{Context, Result};
use serde::Deserialize as _;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use herald_api::methods::operator::{AutopilotConfig, AutopilotState};
use herald_http_client::Method;
use herald_wire::json::duration_or_zero;

use super::target::Target;
use crate::cli::flags::{parse_bool, parse_duration};
use crate::cli::output::{FormatFlag, print_json};
use crate::cli::table::{health_table, row, table};
use crate::cli::text::escape;
use crate::cli::{Command, commands, print};

pub(super) const COMMANDS: [Command; 3] = commands! {
    "get-config" => get_config(GetOptions): "Shows the settings of autopilot",
    "set-config" => set_config(SetOptions): "Changes the settings of autopilot",
    "state" => state(StateOptions): "Shows the health of each server",
};

/// Position of the column `Healthy` in the table of servers.
const HEALTHY_COLUMN: usize = 3;
const CONFIGURATION_PATH: &str = "autopilot/configuration";
const STATE_FAILED: &str = "Error querying Autopilot state";

/// Shows the settings of autopilot.
#[derive(Debug, clap::Parser)]
struct GetOptions {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    format: FormatFlag,
}

fn get_config(options: &GetOptions) -> Result<()> {
    if options.format.is_json() {
        print_json(&fetch_settings::<Value>(&options.target)?);
        return Ok(());
    }
    let settings: AutopilotConfig = fetch_settings(&options.target)?;
    let threshold = duration_or_zero(&settings.last_contact_threshold).unwrap_or_default();
    let stabilization_time = duration_or_zero(&settings.stabilization_time).unwrap_or_default();
    // Consul prints the settings in this order, and a tag as JSON, with its quotes.
    let lines = [
        format!("CleanupDeadServers = {}", settings.cleanup_dead_servers),
        format!("LastContactThreshold = {threshold}"),
        format!("MaxTrailingLogs = {}", settings.max_trailing_logs),
        format!("MinQuorum = {}", settings.min_quorum),
        format!("ServerStabilizationTime = {stabilization_time}"),
        format!("RedundancyZoneTag = {}", json!(settings.redundancy_zone_tag)),
        format!("DisableUpgradeMigration = {}", settings.disable_upgrade_migration),
        format!("UpgradeVersionTag = {}", json!(settings.upgrade_version_tag)),
    ];
    for line in lines {
        print(&format!("{}\n", escape(&line)));
    }
    Ok(())
}

fn fetch_settings<T: DeserializeOwned>(target: &Target) -> Result<T> {
    target.get(CONFIGURATION_PATH).context("Error querying Autopilot configuration")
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
    #[arg(long, value_name = "key", hide = true)]
    redundancy_zone_tag: Option<String>,
    /// A setting of Consul Enterprise, which is stored but has no effect.
    #[arg(long, value_name = "bool", value_parser = parse_bool_setting, hide = true)]
    disable_upgrade_migration: Option<bool>,
    /// A setting of Consul Enterprise, which is stored but has no effect.
    #[arg(long, value_name = "key", hide = true)]
    upgrade_version_tag: Option<String>,
}

fn parse_bool_setting(text: &str) -> Result<bool, &'static str> {
    parse_bool(text).ok_or("expected true or false")
}

impl SetOptions {
    /// Returns the settings `old`, in which each flag that is given replaces its setting.
    fn apply_to(&self, old: AutopilotConfig) -> AutopilotConfig {
        AutopilotConfig {
            cleanup_dead_servers: self.cleanup_dead_servers.unwrap_or(old.cleanup_dead_servers),
            last_contact_threshold: self
                .last_contact_threshold
                .map_or(old.last_contact_threshold, nanoseconds),
            max_trailing_logs: self.max_trailing_logs.unwrap_or(old.max_trailing_logs),
            min_quorum: self.min_quorum.unwrap_or(old.min_quorum),
            stabilization_time: self
                .server_stabilization_time
                .map_or(old.stabilization_time, nanoseconds),
            redundancy_zone_tag: self
                .redundancy_zone_tag
                .clone()
                .unwrap_or(old.redundancy_zone_tag),
            disable_upgrade_migration: self
                .disable_upgrade_migration
                .unwrap_or(old.disable_upgrade_migration),
            upgrade_version_tag: self
                .upgrade_version_tag
                .clone()
                .unwrap_or(old.upgrade_version_tag),
            create_index: old.create_index,
            modify_index: old.modify_index,
        }
    }
}

fn nanoseconds(duration: Duration) -> i64 {
    duration.as_nanos().try_into().unwrap_or(i64::MAX)
}

fn set_config(options: &SetOptions) -> Result<()> {
    // Send all settings, also those that only a later release knows, because the servers reset
    // those that are left out.
    let mut body: Map<String, Value> = fetch_settings(&options.target)?;
    let settings = options.apply_to(AutopilotConfig::deserialize(&body)?);
    if let Value::Object(known_settings) = json!(settings) {
        body.extend(known_settings);
    }

    // The check-and-set fails if someone else has changed the settings since they were fetched.
    let condition = vec![format!("cas={}", settings.modify_index)];
    let is_updated: bool = options
        .target
        .request(Method::PUT, CONFIGURATION_PATH, condition, &Value::Object(body))
        .context("Error setting Autopilot configuration")?;
    anyhow::ensure!(is_updated, "Configuration could not be atomically updated, please try again");
    print("Configuration updated!\n");
    Ok(())
}

/// Shows whether each server is healthy, why not, and how many servers may fail.
#[derive(Debug, clap::Parser)]
struct StateOptions {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    format: FormatFlag,
}

fn state(options: &StateOptions) -> Result<()> {
    let body: Value = options.target.get("autopilot/state").context(STATE_FAILED)?;
    if options.format.is_json() {
        print_json(&body);
        return Ok(());
    }

    let state = AutopilotState::deserialize(body).context(STATE_FAILED)?;
    print(&table(&[
        row!["Healthy:", state.is_healthy],
        row!["Failure Tolerance:", state.failure_tolerance],
    ]));
    print(&format!("\n{}", servers_table(&state)));
    Ok(())
}

/// Renders the servers in autopilot's `state`, sorted by name.
fn servers_table(state: &AutopilotState) -> String {
    let mut rows = Vec::new();
    for server in state.servers.values() {
        rows.push(row![
            server.name,
            server.address,
            server.role,
            server.is_healthy,
            server.herald_version,
            server.last_contact,
            server.lag.map(|lag| lag.to_string()).unwrap_or_default(),
            server.problem
        ]);
    }
    rows.sort();
    let header = row![
        "Name",
        "Address",
        "Status",
        "Healthy",
        "HeraldVersion",
        "LastContact",
        "Lag",
        "Problem"
    ];
    rows.insert(0, header);
    health_table(&rows, &[HEALTHY_COLUMN])
}
