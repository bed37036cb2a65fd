//! What `herald status` says about the servers beyond the overview, from `/v1/operator/summary`.

use std::time::Duration;

use anyhow::{Result, bail};
use itertools::Itertools as _;
use serde_json::Value;

use herald_http_client::{HttpClient, RequestError};
use herald_runtime::clock;

use crate::cli::operator::upgrade;
use crate::cli::print;
use crate::cli::table::row;
use crate::cli::text::{escape, items, plain, truncate_to_seconds};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the servers must stay healthy. One that has just stopped looks healthy for a moment.
const STABLE_TIME: Duration = Duration::from_secs(1);

/// Fetches the summary. It is null if the agent cannot provide one.
pub(super) async fn fetch(client: &HttpClient) -> Value {
    client.get("/v1/operator/summary").await.unwrap_or_default()
}

/// Returns the names of the servers whose report has `flag` set.
fn flagged(summary: &Value, flag: &str) -> String {
    items(&summary["Servers"])
        .iter()
        .filter(|server| server[flag] == true)
        .map(|server| plain(&server["Name"]))
        .join(", ")
}

/// Returns the report of the server that has the newest scheduled snapshot.
fn newest_backup(summary: &Value) -> Option<&Value> {
    items(&summary["Servers"])
        .iter()
        .filter(|server| server["Backup"].is_object())
        .max_by_key(|server| server["Backup"]["LastSuccess"].as_str().and_then(clock::Utc::parse))
}

/// Describes the problems that the servers report about themselves.
fn problems(summary: &Value) -> Vec<String> {
    items(&summary["Servers"])
        .iter()
        .flat_map(|server| items(&server["Problems"]))
        .map(|problem| format!("{}; {}", plain(&problem["Text"]), plain(&problem["Fix"])))
        .collect()
}

/// Returns whether the servers need attention, although they work.
pub(super) fn is_degraded(summary: &Value) -> bool {
    summary["Health"]["Healthy"] == false
        || !items(&summary["Health"]["LeftOut"]).is_empty()
        || !problems(summary).is_empty()
        || newest_backup(summary).is_some_and(|server| server["Backup"]["Overdue"] == true)
        || !flagged(summary, "DiskLow").is_empty()
        || !flagged(summary, "Outside").is_empty()
}

/// Returns the rows that the summary adds to the status table.
pub(super) fn rows(summary: &Value) -> Vec<Vec<String>> {
    let health = &summary["Health"];
    let mut rows = Vec::new();
    if health.is_object() {
        rows.push(row!["Tolerance:", tolerance(health, items(&health["Servers"]))]);
    }
    if summary.is_object() {
        match newest_backup(summary) {
            Some(server) => rows.push(row!["Backup:", backup(server)]),
            None => rows.push(row!["Backup:", "none is scheduled"]),
        }
    }
    if summary["Upgrade"].is_object() {
        rows.push(row!["Rollback:", upgrade::describe(&summary["Upgrade"])]);
    }

    let mut list_servers = |label: &str, names: &str, consequence: &str| {
        if !names.is_empty() {
            rows.push(row![label, format!("{names}: {consequence}")]);
        }
    };
    list_servers("Disk full:", &flagged(summary, "DiskLow"), "new data is rejected");
    list_servers(
        "Outside:",
        &flagged(summary, "Outside"),
        "not in the Raft configuration, so its data is outdated; the leader's log says why",
    );
    list_servers(
        "Left out:",
        &join_names(&health["LeftOut"]),
        "not in the Raft configuration since the recovery; its log says how to add it",
    );
    list_servers("Removed:", &join_names(&health["Removed"]), "dead, and no longer a voter");

    for problem in problems(summary) {
        rows.push(row!["Problem:", problem]);
    }
    rows
}

fn join_names(names: &Value) -> String {
    items(names).iter().map(plain).join(", ")
}

/// Describes how many of `servers` are healthy, how many may fail, and what is wrong with the others.
fn tolerance(health: &Value, servers: &[Value]) -> String {
    let unhealthy = servers.iter().filter(|server| server["Healthy"] != true).collect_vec();
    let healthy_count = servers.len() - unhealthy.len();
    let spare = match failure_tolerance(health) {
        0 => "none".to_owned(),
        count => count.to_string(),
    };

    let mut parts = vec![format!("{healthy_count} of {} servers, {spare} may fail", servers.len())];
    for server in unhealthy {
        parts.push(format!("{}: {}", plain(&server["Name"]), plain(&server["Problem"])));
    }
    parts.join("; ")
}

/// Returns the number of servers that may fail without the loss of the quorum.
fn failure_tolerance(health: &Value) -> u64 {
    health["FailureTolerance"].as_u64().unwrap_or(0)
}

/// Describes the scheduled snapshots of one server.
fn backup(server: &Value) -> String {
    let backup = &server["Backup"];
    let last_success = match backup["LastSuccess"].as_str() {
        Some(time) => {
            format!("saved by {} at {}", plain(&server["Name"]), truncate_to_seconds(time))
        }
        None => "none saved yet".to_owned(),
    };

    let mut parts = vec![last_success.as_str()];
    if backup["Overdue"] == true {
        parts.push("overdue");
    }
    if let Some(error) = backup["Error"].as_str() {
        parts.push(error);
    }
    parts.join("; ")
}

/// Waits until a server may be stopped, and prints on standard error what it is waiting for.
pub(super) async fn wait_until_safe(client: &HttpClient, timeout: Duration) -> Result<()> {
    let start = clock::now();
    let mut safe_since = None;
    let mut last_reason = String::new();
    loop {
        let unsafe_reason = match reason_not_to_stop(client).await {
            Ok(reason) => reason,
            // A missing permission is permanent.
            Err(error) if is_forbidden(&error) => return Err(error.into()),
            // Other errors are retried, because an agent that is restarting cannot be reached.
            Err(error) => Some(error.to_string()),
        };

        if let Some(reason) = unsafe_reason {
            if start.elapsed() >= timeout {
                bail!("It is not safe to stop a server: {reason}");
            }
            // The lag of a server changes all the time, and is not worth a line for each value.
            let without_digits = reason.replace(char::is_numeric, "");
            if without_digits != last_reason {
                eprintln!("Waiting: {}", escape(&reason));
            }
            last_reason = without_digits;
            safe_since = None;
        } else {
            let since = safe_since.get_or_insert_with(clock::now);
            if since.elapsed() >= STABLE_TIME {
                print("All servers are healthy, and it is safe to stop one.\n");
                return Ok(());
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn is_forbidden(error: &RequestError) -> bool {
    matches!(error, RequestError::Status { status, .. } if status.as_u16() == 403)
}

/// Returns why no server should be stopped now, if there is a reason.
async fn reason_not_to_stop(client: &HttpClient) -> Result<Option<String>, RequestError> {
    let health: Value = client.get("/v1/operator/autopilot/state").await?;
    if health["Healthy"] == true && failure_tolerance(&health) > 0 {
        return Ok(None);
    }
    // This endpoint has the servers by ID, where the summary has a list.
    let servers: Vec<Value> = match health["Servers"].as_object() {
        Some(by_id) => by_id.values().cloned().collect(),
        None => Vec::new(),
    };
    Ok(Some(tolerance(&health, &servers)))
}
