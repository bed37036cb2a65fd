//! What `herald status` says about the servers beyond the overview, from `/v1/operator/summary`.

use std::time::Duration;

use anyhow::{Result, anyhow};
use itertools::Itertools as _;

use herald_api::methods::operator::{AutopilotState, Backup, ServerReport, ServerState, Summary};
use herald_http_client::{HttpClient, RequestError};
use herald_runtime::clock;

use crate::cli::operator::upgrade;
use crate::cli::table::row;
use crate::cli::text::{escape, format_time};
use crate::cli::{print, progress};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the servers must stay healthy before `-wait` ends, because a server that has just
/// stopped still looks healthy for a moment.
const STABLE_TIME: Duration = Duration::from_secs(1);

/// The status of the scheduled snapshots (backups) of the server named `server`.
struct ServerBackup<'a> {
    server: &'a str,
    backup: &'a Backup,
}

/// Fetches the summary. Returns `None` if the agent cannot provide one.
pub(super) async fn fetch(client: &HttpClient) -> Option<Summary> {
    client.get("/v1/operator/summary").await.ok()
}

/// Returns the comma-separated names of the servers whose report satisfies `is_affected`.
fn affected(summary: &Summary, is_affected: fn(&ServerReport) -> bool) -> String {
    summary
        .servers
        .iter()
        .filter(|server| is_affected(server))
        .map(|server| &server.name)
        .join(", ")
}

/// Returns the backup status of the server that has most recently saved a scheduled snapshot.
/// Returns `None` if no server has a schedule.
fn newest_backup(summary: &Summary) -> Option<ServerBackup<'_>> {
    summary
        .servers
        .iter()
        .filter_map(|report| {
            Some(ServerBackup { server: &report.name, backup: report.backup.as_ref()? })
        })
        .max_by_key(|candidate| candidate.backup.last_success)
}

/// Returns whether the servers need attention, although they work.
///
/// A server is "outside" if the leader's Raft configuration or its own lacks it. A server is "left
/// out" if it has stood down after a recovery of the cluster.
pub(super) fn is_degraded(summary: &Summary) -> bool {
    let needs_attention = |server: &ServerReport| server.is_disk_low || server.is_outside;
    summary.health.as_ref().is_some_and(|health| !health.is_healthy || !health.left_out.is_empty())
        || summary.servers.iter().any(needs_attention)
        || newest_backup(summary).is_some_and(|newest| newest.backup.is_overdue)
}

/// Returns the rows that the summary adds to the status table.
pub(super) fn rows(summary: &Summary) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    if let Some(health) = &summary.health {
        let servers = health.servers.iter().map(ServerState::from).collect_vec();
        rows.push(row!["Tolerance:", tolerance(health.failure_tolerance, &servers)]);
    }
    match newest_backup(summary) {
        Some(newest) => rows.push(row!["Backup:", newest.describe()]),
        None => rows.push(row!["Backup:", "none is scheduled"]),
    }
    if let Some(state) = &summary.upgrade
        && state.can_go_back
    {
        rows.push(row!["Rollback:", upgrade::describe(state)]);
    }

    let mut list_servers = |label: &str, names: &str, consequence: &str| {
        if !names.is_empty() {
            rows.push(row![label, format!("{names}: {consequence}")]);
        }
    };
    list_servers(
        "Outside:",
        &affected(summary, |server| server.is_outside),
        "not in the Raft configuration, so its data is outdated; the leader's log says why",
    );
    if let Some(health) = &summary.health {
        list_servers(
            "Left out:",
            &health.left_out.join(", "),
            "not in the Raft configuration since the recovery; its log says how to add it",
        );
        list_servers("Removed:", &health.removed.join(", "), "dead, and no longer a voter");
    }
    rows
}

/// Describes how many of `servers` are healthy, how many may fail, and what is wrong with the others.
fn tolerance(failure_tolerance: i64, servers: &[ServerState]) -> String {
    let unhealthy = servers.iter().filter(|server| !server.is_healthy).collect_vec();
    let healthy_count = servers.len() - unhealthy.len();
    let spare = match failure_tolerance {
        ..=0 => "none".to_owned(),
        count => count.to_string(),
    };

    let mut parts = vec![format!("{healthy_count} of {} servers, {spare} may fail", servers.len())];
    for server in unhealthy {
        parts.push(format!("{}: {}", server.name, server.problem));
    }
    parts.join("; ")
}

impl ServerBackup<'_> {
    fn describe(&self) -> String {
        let last_success = match self.backup.last_success {
            0 => "none saved yet".to_owned(),
            time => format!("saved by {} at {}", self.server, format_time(time)),
        };

        let mut parts = vec![last_success.as_str()];
        if self.backup.is_overdue {
            parts.push("overdue");
        }
        if !self.backup.error.is_empty() {
            parts.push(&self.backup.error);
        }
        parts.join("; ")
    }
}

/// Waits until a server may be stopped, and prints on standard error what it is waiting for.
pub(super) async fn wait_until_safe(client: &HttpClient, timeout: Duration) -> Result<()> {
    let progress = progress::spinner("Waiting until it is safe to stop a server");
    let start = clock::now();
    let mut safe_since = None;
    let mut last_without_digits = String::new();
    loop {
        let unsafe_reason = match client.get("/v1/operator/autopilot/state").await {
            Ok(state) => reason_not_to_stop(state).map(|reason| anyhow!(reason)),
            // Fail at once on a missing permission, which waiting does not cure.
            Err(error) if is_forbidden(&error) => return Err(error.into()),
            // Other errors are retried, because an agent that is restarting cannot be reached.
            Err(error) => Some(error.into()),
        };

        if let Some(reason) = unsafe_reason {
            if start.elapsed() >= timeout {
                // Keep the reason as the cause, because the advice after the message depends on it.
                return Err(reason.context("It is not safe to stop a server"));
            }
            let reason = reason.to_string();
            // Compare the reasons without their digits. A reason may quote a server's lag, which
            // changes all the time and is not worth a line for each value.
            let without_digits = reason.replace(char::is_numeric, "");
            if without_digits != last_without_digits {
                progress.suspend(|| eprintln!("Waiting: {}", escape(&reason)));
            }
            last_without_digits = without_digits;
            safe_since = None;
        } else {
            let since = safe_since.get_or_insert_with(clock::now);
            if since.elapsed() >= STABLE_TIME {
                progress.finish_and_clear();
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
fn reason_not_to_stop(state: AutopilotState) -> Option<String> {
    if state.is_healthy && state.failure_tolerance > 0 {
        return None;
    }
    let servers = state.servers.into_values().collect_vec();
    Some(tolerance(state.failure_tolerance, &servers))
}

#[cfg(test)]
mod tests {
    use herald_api::methods::operator::{ClusterHealth, ServerHealth, Upgrade};

    use super::*;

    /// Returns the health of the servers `s1` and `s2`. `s1` is healthy, and so is `s2` if
    /// `problem` is empty.
    fn health(failure_tolerance: i64, problem: &str) -> ClusterHealth {
        let server = |name: &str, problem: &str| ServerHealth {
            id: name.to_owned(),
            name: name.to_owned(),
            is_healthy: problem.is_empty(),
            problem: problem.to_owned(),
            ..ServerHealth::default()
        };
        ClusterHealth {
            is_healthy: problem.is_empty(),
            failure_tolerance,
            servers: vec![server("s1", ""), server("s2", problem)],
            ..ClusterHealth::default()
        }
    }

    /// Returns the report of a server whose last backup was at `last_success` Unix milliseconds.
    fn with_backup(name: &str, last_success: u64, is_overdue: bool) -> ServerReport {
        let backup = Backup { last_success, is_overdue, ..Backup::default() };
        ServerReport { name: name.to_owned(), backup: Some(backup), ..ServerReport::default() }
    }

    #[test]
    fn server_may_be_stopped_only_if_all_are_healthy_and_one_may_fail() {
        for (failure_tolerance, problem, expected) in [
            (1, "", None),
            (0, "", Some("2 of 2 servers, none may fail")),
            (1, "it has failed", Some("1 of 2 servers, 1 may fail; s2: it has failed")),
        ] {
            let state = AutopilotState::from(&health(failure_tolerance, problem));
            assert_eq!(reason_not_to_stop(state).as_deref(), expected);
        }
    }

    #[test]
    fn response_without_the_expected_fields_is_not_safe() {
        assert!(reason_not_to_stop(serde_json::from_str("{}").unwrap()).is_some());
    }

    #[test]
    fn only_the_newest_backup_counts() {
        // The backup of `s2` is older, and overdue.
        let servers = vec![with_backup("s1", 2_000, false), with_backup("s2", 1_000, true)];
        let mut summary = Summary { servers, ..Summary::default() };
        assert!(!is_degraded(&summary));
        assert_eq!(rows(&summary), [["Backup:", "saved by s1 at 1970-01-01T00:00:02Z"]]);

        summary.servers.remove(0);
        assert!(is_degraded(&summary));
        assert_eq!(rows(&summary), [["Backup:", "saved by s2 at 1970-01-01T00:00:01Z; overdue"]]);
    }

    #[test]
    fn servers_are_degraded_by_any_trouble_but_not_by_a_lack_of_spares() {
        let with_health = |health| Summary { health: Some(health), ..Summary::default() };
        let with_report = |report| Summary { servers: vec![report], ..Summary::default() };
        // All servers are healthy, but none may fail.
        assert!(!is_degraded(&with_health(health(0, ""))));

        for summary in [
            with_health(health(1, "it has failed")),
            with_health(ClusterHealth { left_out: vec!["s3".to_owned()], ..health(1, "") }),
            with_report(ServerReport { is_disk_low: true, ..ServerReport::default() }),
            with_report(ServerReport { is_outside: true, ..ServerReport::default() }),
        ] {
            assert!(is_degraded(&summary), "{summary:?}");
        }
    }

    #[test]
    fn rollback_is_shown_only_during_an_upgrade() {
        for can_go_back in [false, true] {
            let upgrade = Some(Upgrade { can_go_back, ..Upgrade::default() });
            let summary = Summary { upgrade, ..Summary::default() };
            assert_eq!(rows(&summary).iter().any(|row| row[0] == "Rollback:"), can_go_back);
        }
    }
}
