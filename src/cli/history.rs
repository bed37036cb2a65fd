//! `herald history`: lists recent changes in the cluster.

use std::num::NonZeroUsize;
use std::time::Duration;

use anyhow::{Context, Result};
use serde::Deserialize as _;
use serde_json::Value;

use herald_http_client::Method;
use herald_reports::console::Change;
use herald_runtime::clock;

use super::connection::{ConnectionFlags, ReadFlags, parameter, with_query};
use super::flags::parse_duration;
use super::output::{FormatFlag, print_json};
use super::table::{health_table, row};
use super::text::format_time;
use super::{block_on, print};

/// Positions of the columns `From` and `To` in the table.
const HEALTH_COLUMNS: [usize; 2] = [3, 4];
/// Position of the column `Author` in the table.
const AUTHOR_COLUMN: usize = 5;
const READ_FAILED: &str = "Error reading the history";

/// Lists recent changes of health status, registrations, membership and leadership, oldest first.
/// The servers retain 10,000 changes. Times are in UTC. Any server can answer, as with -stale, so
/// the command works without a leader. With ACLs, the author of a change is the
/// token that made it. JSON lists the newest change first.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    read: ReadFlags,
    /// Only changes of this service, and health changes of the nodes that run or ran it.
    #[arg(long, value_name = "name")]
    service: Option<String>,
    /// Only changes of this node and of what is registered on it.
    #[arg(long, value_name = "name")]
    node: Option<String>,
    /// Only changes of this kind: `status`, `registration`, `deregistration`, `membership`,
    /// `leadership` or `restore`.
    #[arg(long, value_name = "kind")]
    kind: Option<String>,
    /// Only changes that are at most this old, such as `1h`.
    #[arg(long, value_name = "duration", value_parser = parse_duration)]
    since: Option<Duration>,
    /// Only changes that are at least this old.
    #[arg(long, value_name = "duration", value_parser = parse_duration)]
    until: Option<Duration>,
    /// Maximum number of changes, from 1 to 10000.
    #[arg(long, value_name = "count", default_value = "100")]
    limit: NonZeroUsize,
    #[command(flatten)]
    format: FormatFlag,
}

pub(super) fn run(options: &Options) -> Result<()> {
    let client = options.connection.client()?;
    let path = options.path();
    let (headers, response) =
        block_on(client.send_and_decode::<Value>(Method::GET, &path, ""))?.context(READ_FAILED)?;
    if headers.get("x-consul-knownleader").is_some_and(|known_leader| known_leader == "false") {
        eprintln!("The server has no leader: changes since it lost the leader are missing.");
    }
    if options.format.is_json() {
        print_json(&response);
        return Ok(());
    }

    let changes = Vec::<Change<'_>>::deserialize(response).context(READ_FAILED)?;
    print(&changes_table(&changes));
    let limit = options.limit.get();
    if changes.is_empty() {
        eprintln!(
            "No matching changes. During an upgrade, the history starts once the last server is upgraded."
        );
    } else if changes.len() == limit {
        eprintln!("Showing the newest {limit}; raise -limit to see more.");
    }
    Ok(())
}

/// Renders `changes`, which the API returns newest first, in reverse order. The newest change is
/// then on the last line, which stays visible in a terminal.
fn changes_table(changes: &[Change<'_>]) -> String {
    let mut rows = vec![row!["Time", "Service", "Change", "From", "To", "Author", "Output"]];
    for change in changes.iter().rev() {
        let Change { service, text, from, to, author, .. } = change;
        let time = format_time(change.time);
        let output: &str = if change.summary.is_empty() { &change.output } else { &change.summary };
        let author = match change.author_description.as_str() {
            "" => author.to_string(),
            description => format!("{description} ({author})"),
        };
        rows.push(row![time, service, text, from, to, author, output]);
    }

    // Without ACLs, no change has an author.
    if changes.iter().all(|change| change.author.is_empty()) {
        for row in &mut rows {
            row.remove(AUTHOR_COLUMN);
        }
    }
    health_table(&rows, &HEALTH_COLUMNS)
}

impl Options {
    fn path(&self) -> String {
        // The API takes Unix times in milliseconds. Clamp to 1, because 0 means no filter.
        let age_to_unix_millis = |age| {
            let time = clock::since_epoch().saturating_sub(age);
            time.as_millis().max(1).to_string()
        };
        let parameters = [
            parameter("service", self.service.as_slice()),
            parameter("node", self.node.as_slice()),
            parameter("kind", self.kind.as_slice()),
            parameter("since", self.since.map(age_to_unix_millis).as_slice()),
            parameter("until", self.until.map(age_to_unix_millis).as_slice()),
            vec![format!("limit={}", self.limit), "stale=".to_owned()],
            self.read.datacenter(),
        ];
        with_query("/v1/internal/ui/history", &parameters.concat())
    }
}
