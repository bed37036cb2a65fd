//! `herald status`: shows the overview page of the web console in a form for terminals and scripts.

mod servers;
mod services;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use itertools::Itertools as _;
use serde::Deserialize as _;
use serde_json::Value;
use tokio::time::timeout;

use herald_api::methods::operator::Summary;
use herald_http_client::{HttpClient, Method, RequestError};
use herald_reports::console::Overview;
use herald_runtime::clock;
use herald_types::Status;
use herald_wire::json;

use super::colour::Palette;
use super::connection::{ConnectionFlags, FIRST_CLIENT};
use super::exit::Exit;
use super::flags::parse_duration;
use super::interrupt::InterruptListener;
use super::members::{self, Member};
use super::output::{FormatFlag, format_json};
use super::table::{health_table, row, table};
use super::text::{escape, format_since, truncate_to_seconds, with_omitted};
use super::{block_on, print};

/// Wait time of the blocking query for `-watch`. It is short because a change among the Raft voters
/// does not wake the query.
const WATCH_WAIT: &str = "3s";
/// The index with which a read of the overview returns at once, instead of waiting for a change.
const NON_BLOCKING_INDEX: u64 = 0;
/// Minimum interval between reads with `-watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for reading the members before the bootstrap.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of TLS mismatches that are listed.
const MAX_TLS_MISMATCHES: usize = 10;
/// Exit code if something is degraded.
const EXIT_DEGRADED: u8 = 2;
/// Exit code if there is an outage.
const EXIT_OUTAGE: u8 = 3;
const READ_FAILED: &str = "Error reading the status";

/// Shows what is down, why and since when, and whether the servers have a quorum.
///
/// The exit code is 0 if everything is healthy, 1 if the agent or its servers cannot be queried, 2
/// if something is degraded, and 3 if there is an outage. An outage means that a service is down,
/// that there is no leader, or that Raft has stopped on a server. Agents whose TLS settings keep
/// them from calling a server are listed on standard error, and count as degraded, as do an overdue
/// backup, a server that is unhealthy or removed, and a problem that any agent reports. A notice
/// that the cluster is open goes there too, but does not change the exit code. With ACLs, the command
/// needs `operator:read`.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    format: FormatFlag,
    /// Print the status again on every change, until interrupted.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    watch: bool,
    /// Wait until it is safe to stop a server: all are healthy, and one may fail. The exit code is then
    /// 0, whatever the state of the services, or 1 after -timeout.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    wait: bool,
    /// Maximum time for -wait. Default 5m.
    #[arg(long, value_name = "time", default_value = "5m", value_parser = parse_duration)]
    timeout: Duration,
}

/// The overview as the agent sends it.
struct OverviewResponse {
    /// The `X-Consul-Index` header, for the next blocking query.
    index: u64,
    /// `-format=json` prints this, including the fields that this release does not know.
    body: Value,
}

pub(super) fn run(options: &Options) -> Result<(), Exit> {
    let client = options.connection.client()?;
    if options.wait {
        return Ok(block_on(servers::wait_until_safe(&client, options.timeout))??);
    }
    if options.watch {
        return Ok(block_on(watch(&client, options.format))??);
    }

    // Report on security before an error, because a mismatch of TLS settings can be its reason.
    let fetched = block_on(fetch_overview(&client, NON_BLOCKING_INDEX))?;
    if let Ok(response) = &fetched
        && response.decode()?.servers.is_empty()
    {
        return report_before_bootstrap(&client, response, options.format);
    }
    let has_mismatches = block_on(report_security(&client))?;
    let response = fetched.context(READ_FAILED)?;
    let summary = block_on(servers::fetch(&client))?;
    let overview = response.decode()?;
    print(&render(&response, &overview, summary.as_ref(), options.format));
    block_on(report_guard(&client))?;

    let is_degraded = has_mismatches || summary.as_ref().is_some_and(servers::is_degraded);
    match overview.status.parse::<Status>() {
        Ok(Status::Passing) if !is_degraded => Ok(()),
        Ok(Status::Passing | Status::Warning) => Err(Exit::Code(EXIT_DEGRADED)),
        _ => Err(Exit::Code(EXIT_OUTAGE)),
    }
}

/// Prints what the servers of a new cluster are waiting for.
fn report_before_bootstrap(
    client: &HttpClient,
    response: &OverviewResponse,
    format: FormatFlag,
) -> Result<(), Exit> {
    // With ACLs, this request would wait for a leader that can resolve its token.
    block_on(async { drop(timeout(BOOTSTRAP_TIMEOUT, report_security(client)).await) })?;
    print(&render(response, &response.decode()?, None, format));
    Err(Exit::Code(EXIT_OUTAGE))
}

/// Prints which servers are missing and how to recover, after a command has failed for lack of a leader.
pub(super) fn explain_missing_leader() {
    let Some(client) = FIRST_CLIENT.get() else {
        return;
    };
    let Ok(Ok(response)) = block_on(fetch_overview(client, NON_BLOCKING_INDEX)) else {
        return;
    };
    let Ok(overview) = response.decode() else {
        return;
    };

    // Without servers, the cluster has not been bootstrapped, and the headline explains that.
    // Nothing is printed if there is a leader: either the election has ended in the meantime, or
    // the error came from another datacenter.
    if overview.servers.is_empty() {
        eprintln!("{}", escape(&overview.headline));
    } else if overview.leader.is_empty() {
        eprintln!(
            "Servers: {}.\nStart the missing servers. If they are lost for good, see `herald operator raft recover -h`.\n\
             Reads and `snapshot save` still work with -stale.",
            escape(&quorum(&overview))
        );
    }
}

/// Prints whether the cluster is open, and the agents whose TLS settings keep them from calling a
/// server. Returns whether there are such agents. Gossip carries these settings, so they are known
/// even if every call to a server fails.
async fn report_security(client: &HttpClient) -> bool {
    // Ignore an error: if the agent cannot be queried, the read of the overview will report it.
    let members: Vec<Member> = client.get("/v1/agent/members").await.unwrap_or_default();
    members::report_if_open(&members);

    let mismatches = members::tls_mismatches(&members);
    for text in mismatches.iter().take(MAX_TLS_MISMATCHES) {
        eprintln!("TLS: {}", escape(text));
    }
    let more = mismatches.len().saturating_sub(MAX_TLS_MISMATCHES);
    if more > 0 {
        eprintln!("TLS: {more} more agents cannot call a server");
    }
    !mismatches.is_empty()
}

/// Prints the services for which the guard is active. The guard keeps critical instances in the
/// agent's DNS answers if a service would otherwise have too few.
async fn report_guard(client: &HttpClient) {
    // Ignore an error, because the agent may not serve DNS.
    let guarded: BTreeMap<String, String> =
        client.get("/v1/agent/dns/guarded").await.unwrap_or_default();
    for (service, reason) in guarded {
        let text = format!("{service}: {reason}, so DNS still answers with some of them");
        print(&format!("Guard: {}\n", escape(&text)));
    }
}

/// Fetches the overview, with a blocking query on `index` unless that is [`NON_BLOCKING_INDEX`].
/// Any server can answer this read, so it needs no leader.
async fn fetch_overview(client: &HttpClient, index: u64) -> Result<OverviewResponse, RequestError> {
    let path = format!("/v1/internal/ui/overview?stale&wait={WATCH_WAIT}&index={index}");
    let (headers, body) = client.send_and_decode::<Value>(Method::GET, &path, "").await?;
    let header = headers.get("x-consul-index").and_then(|header| header.to_str().ok());
    let new_index = header.and_then(|digits| digits.parse().ok()).unwrap_or(NON_BLOCKING_INDEX);
    Ok(OverviewResponse { index: new_index, body })
}

impl OverviewResponse {
    fn decode(&self) -> Result<Overview<'static>> {
        Overview::deserialize(&self.body).context(READ_FAILED)
    }
}

/// Prints the status on every change, until interrupted.
async fn watch(client: &HttpClient, format: FormatFlag) -> Result<()> {
    let mut interruption = InterruptListener::listen()?;
    tokio::select! {
        failure = print_changes(client, format) => failure,
        () = interruption.wait() => Ok(()),
    }
}

/// Prints the status, and again on every change. Returns only with an error.
async fn print_changes(client: &HttpClient, format: FormatFlag) -> Result<()> {
    report_security(client).await;
    // The first read is not retried: if it fails, the command line is most likely wrong.
    let first = fetch_overview(client, NON_BLOCKING_INDEX).await.context(READ_FAILED)?;
    let mut latest: Result<OverviewResponse, RequestError> = Ok(first);
    let mut last_printed = String::new();
    loop {
        let (index, text) = match latest {
            Ok(response) => {
                let summary = servers::fetch(client).await;
                let overview = response.decode()?;
                (response.index, render(&response, &overview, summary.as_ref(), format))
            }
            // After the first read, an error is shown and the read is retried.
            Err(error) => (NON_BLOCKING_INDEX, describe_error(&error, format)),
        };

        // Print only if the text has changed. The query also returns on a timeout, or for a change
        // that the text does not show.
        if text != last_printed {
            // JSON needs no separator, since programs read one value after another.
            if !format.is_json() {
                let now = clock::Utc::new(clock::since_epoch()).to_string();
                print(&format!("--- {}\n", truncate_to_seconds(&now)));
            }
            print(&text);
            last_printed = text;
        }

        tokio::time::sleep(WATCH_INTERVAL).await;
        latest = fetch_overview(client, index).await;
    }
}

fn describe_error(error: &RequestError, format: FormatFlag) -> String {
    if format.is_json() {
        format!("{}\n", format_json(&serde_json::json!({"Error": error.to_string()})))
    } else {
        format!("No status: {}\n", escape(&error.to_string()))
    }
}

/// Renders `response` as JSON, or as text from its decoded `overview` and the servers' `summary`.
fn render(
    response: &OverviewResponse,
    overview: &Overview<'_>,
    summary: Option<&Summary>,
    format: FormatFlag,
) -> String {
    if format.is_json() {
        return format!("{}\n", format_json(&response.body));
    }
    // Until the cluster has been bootstrapped there is nothing to count.
    if overview.servers.is_empty() {
        return format!("{}\n", headline(overview));
    }
    [
        counts(overview, summary),
        problems(overview),
        causes(overview),
        troubled_services(overview),
        failovers(overview),
    ]
    .concat()
}

fn headline(overview: &Overview<'_>) -> String {
    Palette::for_stdout().paint(&escape(&overview.headline), &overview.status)
}

/// Renders the headline, the counts, and what `summary` says about the servers.
fn counts(overview: &Overview<'_>, summary: Option<&Summary>) -> String {
    let Overview { services, instances, nodes, .. } = overview;
    let has_leader = !overview.leader.is_empty();
    // Without a leader, the health of instances in the catalog cannot change. Whether a node is
    // up is still known from gossip.
    let staleness_note = if has_leader { "" } else { " (as of the last leader)" };
    let services_line = format!(
        "{} down, {} degraded, {} total{staleness_note}",
        services.down, services.degraded, services.all
    );
    let instances_line = if has_leader {
        format!("{} of {} up", instances.up, instances.all)
    } else {
        let down = instances.all.saturating_sub(instances.up);
        format!("{down} down, {} total{staleness_note}", instances.all)
    };
    let nodes_up = nodes.all.saturating_sub(nodes.down);

    let mut rows = vec![
        row!["Servers:", quorum(overview)],
        row!["Services:", services_line],
        row!["Instances:", instances_line],
        row!["Nodes:", format!("{nodes_up} of {} up", nodes.all)],
    ];
    if let Some(summary) = summary {
        rows.extend(servers::rows(summary));
    }
    if !has_leader {
        let works = "DNS and stale reads, with the state shown here";
        let fails = "writes and other reads: catalog, keys, sessions, locks";
        rows.extend([row!["Works:", works], row!["Fails:", fails]]);
    }
    format!("{}\n\n{}", headline(overview), table(&rows))
}

/// Describes how many servers are alive, the size of the quorum, and the leader.
fn quorum(overview: &Overview<'_>) -> String {
    let not_alive = overview
        .servers
        .iter()
        .filter(|server| !server.is_alive)
        .map(|server| &server.name)
        .collect_vec();
    let total = overview.servers.len();
    let majority = total / 2 + 1;
    let leader = match overview.leader.as_str() {
        "" => "no leader".to_owned(),
        leader => format!("leader is {leader}"),
    };
    let alive = total - not_alive.len();

    let text = format!("{alive} of {total} alive, quorum is {majority}, {leader}");
    if not_alive.is_empty() {
        return text;
    }
    format!("{text}; not alive: {}", not_alive.iter().join(", "))
}

/// Renders what the agents report about themselves. Neighbours with the same fix share its line.
fn problems(overview: &Overview<'_>) -> String {
    let Some(problems) = &overview.problems else {
        return String::new();
    };
    let mut rows = Vec::new();
    for group in problems.listed.chunk_by(|left, right| left.fix == right.fix) {
        rows.extend(group.iter().map(|problem| row!["Problem:", problem]));
        rows.push(row!["Fix:", group[0].fix]);
    }
    if problems.omitted > 0 {
        rows.push(row!["", format!("and {} more of these kinds", problems.omitted)]);
    }
    if problems.is_incomplete {
        rows.push(row!["Note:", "problems may be missing, because a server does not respond"]);
    }
    format!("\n{}", table(&rows))
}

fn causes(overview: &Overview<'_>) -> String {
    let mut rows = vec![row!["Cause", "Instances", "Since", "Services"]];
    for cause in &overview.causes {
        let names = cause.services.iter().map(|service| &service.name).join(", ");
        let since = format_since(json::time(&cause.since).as_deref());
        rows.push(row![cause.text, cause.instances, since, with_omitted(names, cause.more)]);
    }
    section(&table(&rows), overview.causes.len(), overview.cause_count)
}

/// Renders the services that are down or degraded.
fn troubled_services(overview: &Overview<'_>) -> String {
    let text = health_table(&services::rows(&overview.troubled), &[services::STATE_COLUMN]);
    let total = overview.services.down.saturating_add(overview.services.degraded);
    section(&text, overview.troubled.len(), total)
}

fn failovers(overview: &Overview<'_>) -> String {
    let mut rows = vec![row!["Failing over", "Answered by", "Datacenters"]];
    for failover in &overview.failing_over {
        let answered_by = match failover.answered_by.as_str() {
            "" => "none",
            datacenter => datacenter,
        };
        rows.push(row![failover.name, answered_by, failover.datacenters]);
    }
    let count = overview.failing_over.len();
    section(&table(&rows), count, count as u64)
}

/// Puts a blank line before a `table` that covers `listed` of `total` entries. A last line says how
/// many are omitted.
fn section(table: &str, listed: usize, total: u64) -> String {
    if total == 0 {
        return String::new();
    }
    match total.saturating_sub(listed as u64) {
        0 => format!("\n{table}"),
        omitted => format!("\n{table}and {omitted} more\n"),
    }
}
