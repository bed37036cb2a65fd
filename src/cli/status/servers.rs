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
    let servers = items(&summary["Servers"]).iter().filter(|it| it[flag] == true);
    servers.map(|it| plain(&it["Name"])).join(", ")
}

/// Returns the report of the server that has the newest scheduled snapshot.
fn newest_backup(summary: &Value) -> Option<&Value> {
    let servers = items(&summary["Servers"]).iter().filter(|it| it["Backup"].is_object());
    servers.max_by_key(|it| it["Backup"]["LastSuccess"].as_str().and_then(clock::Utc::parse))
}

/// Describes the problems that the servers report about themselves.
fn problems(summary: &Value) -> Vec<String> {
    let servers = items(&summary["Servers"]).iter();
    servers
        .flat_map(|server| items(&server["Problems"]))
        .map(|problem| format!("{}; {}", plain(&problem["Text"]), plain(&problem["Fix"])))
        .collect()
}

/// Returns whether the servers need attention, although they work.
pub(super) fn is_degraded(summary: &Value) -> bool {
    summary["Health"]["Healthy"] == false
        || !items(&summary["Health"]["LeftOut"]).is_empty()
        || !problems(summary).is_empty()
        || newest_backup(summary).is_some_and(|it| it["Backup"]["Overdue"] == true)
        || ["DiskLow", "Outside"].iter().any(|it| !flagged(summary, it).is_empty())
}

/// Returns the lines of the status that the summary has something for.
pub(super) fn rows(summary: &Value) -> Vec<Vec<String>> {
    let (mut rows, health) = (Vec::new(), &summary["Health"]);
    if health.is_object() {
        rows.push(row!["Tolerance:", tolerance(health)]);
    }
    if summary.is_object() {
        rows.push(row![
            "Backup:",
            newest_backup(summary).map_or("none is scheduled".to_owned(), backup)
        ]);
    }
    if summary["Upgrade"].is_object() {
        rows.push(row!["Rollback:", upgrade::describe(&summary["Upgrade"])]);
    }
    for (label, names, consequence) in [
        ("Disk full:", flagged(summary, "DiskLow"), "new data is rejected"),
        (
            "Outside:",
            flagged(summary, "Outside"),
            "not in the Raft configuration, so its data is outdated; the leader's log says why",
        ),
        (
            "Left out:",
            items(&health["LeftOut"]).iter().map(plain).join(", "),
            "not in the Raft configuration since the recovery; its log says how to add it",
        ),
        (
            "Removed:",
            items(&health["Removed"]).iter().map(plain).join(", "),
            "dead, and no longer a voter",
        ),
    ] {
        rows.extend((!names.is_empty()).then(|| row![label, format!("{names}: {consequence}")]));
    }
    rows.extend(problems(summary).into_iter().map(|text| row!["Problem:", text]));
    rows
}

fn tolerance(health: &Value) -> String {
    let servers = items(&health["Servers"]);
    let unhealthy = servers.iter().filter(|it| it["Healthy"] != true).collect_vec();
    let spare = health["FailureTolerance"]
        .as_u64()
        .filter(|it| *it > 0)
        .map_or("none".to_owned(), |it| it.to_string());
    let text = format!(
        "{} of {} servers, {spare} may fail",
        servers.len() - unhealthy.len(),
        servers.len()
    );
    let problems =
        unhealthy.iter().map(|it| format!("{}: {}", plain(&it["Name"]), plain(&it["Problem"])));
    [text].into_iter().chain(problems).join("; ")
}

fn backup(server: &Value) -> String {
    let (name, backup) = (plain(&server["Name"]), &server["Backup"]);
    let last = match backup["LastSuccess"].as_str() {
        Some(time) => format!("saved by {name} at {}", truncate_to_seconds(time)),
        None => "none saved yet".to_owned(),
    };
    let overdue = (backup["Overdue"] == true).then_some("overdue");
    [last.as_str()].into_iter().chain(overdue).chain(backup["Error"].as_str()).join("; ")
}

/// Waits until a server may be stopped, and prints on standard error what it is waiting for.
pub(super) async fn wait_until_safe(client: &HttpClient, timeout: Duration) -> Result<()> {
    let (start, mut safe_since, mut last_reason) = (clock::now(), None, String::new());
    loop {
        // An agent that is restarting cannot be reached, but a refusal will not go away.
        let objection = match find_objection(client).await {
            Err(error) if is_status(&error, &[403]) => return Err(error.into()),
            result => result.unwrap_or_else(|error| Some(error.to_string())),
        };
        match objection {
            None if safe_since.get_or_insert_with(clock::now).elapsed() >= STABLE_TIME => {
                print("All servers are healthy, and it is safe to stop one.\n");
                return Ok(());
            }
            None => {}
            Some(reason) if start.elapsed() >= timeout => {
                bail!("It is not safe to stop a server: {reason}")
            }
            Some(reason) => {
                // The lag of a server changes all the time, and is not worth a line for each value.
                let without_digits = reason.replace(char::is_numeric, "");
                if without_digits != last_reason {
                    eprintln!("Waiting: {}", escape(&reason));
                }
                (safe_since, last_reason) = (None, without_digits);
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn is_status(error: &RequestError, codes: &[u16]) -> bool {
    matches!(error, RequestError::Status { status, .. } if codes.contains(&status.as_u16()))
}

/// Returns why no server should be stopped now, if there is a reason.
async fn find_objection(client: &HttpClient) -> Result<Option<String>, RequestError> {
    let mut health: Value = client.get("/v1/operator/autopilot/state").await?;
    if health["Healthy"] == true && health["FailureTolerance"].as_u64() > Some(0) {
        return Ok(None);
    }
    // This endpoint has the servers by ID, where the summary has a list.
    let servers = health["Servers"].as_object().into_iter();
    health["Servers"] = servers.flat_map(|by_id| by_id.values().cloned()).collect();
    Ok(Some(tolerance(&health)))
}
