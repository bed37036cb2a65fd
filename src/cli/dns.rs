//! `herald dns`: shows what DNS is asked, and by whom.

use std::io::Write as _;
use std::ops::ControlFlow;

use anyhow::{Context as _, Result, bail};
use itertools::Itertools as _;
use serde::Deserialize as _;
use serde_json::Value;

use herald_dns_tap::{Line, LossNotice};
use herald_http_client::{HttpClient, encode};
use herald_reports::callers::{Caller, CallerList};

use super::connection::ConnectionFlags;
use super::interrupt::InterruptListener;
use super::members::Member;
use super::output::{FormatFlag, print_json};
use super::table::{row, table};
use super::text::{escape, format_time, with_omitted};
use super::{Command, block_on, commands, print};

pub(super) const COMMANDS: [Command; 2] = commands! {
    "callers" => callers(CallersOptions): "Lists the clients that ask for a service",
    "tail" => tail(TailOptions): "Streams an agent's DNS answers",
};

const CALLERS_FAILED: &str = "Error listing the callers";

/// Prints a line for each DNS answer of one agent, until interrupted. With ACLs, the command needs the same
/// permission as `herald monitor`.
#[derive(Debug, clap::Parser)]
struct TailOptions {
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    format: FormatFlag,
    /// Show only the names that match this pattern, such as `*.service.consul`.
    #[arg(long, value_name = "pattern")]
    name: Option<String>,
    /// Show only the clients with this address, or in this network.
    #[arg(long, value_name = "network")]
    client: Option<String>,
    /// Show only the answers with this status, such as `nxdomain` or `servfail`.
    #[arg(long, value_name = "status")]
    status: Option<String>,
    /// Print each answer as a line of JSON, as -format=json does.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    json: bool,
}

fn tail(options: &TailOptions) -> Result<()> {
    let client = options.connection.client()?;
    let name = encode(options.name.as_deref().unwrap_or_default());
    let address = encode(options.client.as_deref().unwrap_or_default());
    let status = encode(options.status.as_deref().unwrap_or_default());
    let path = format!("/v1/agent/dns/queries?name={name}&client={address}&status={status}");
    block_on(follow(&client, &path, options))?
}

/// Prints the stream of answers until interrupted or until standard output is closed.
async fn follow(client: &HttpClient, path: &str, options: &TailOptions) -> Result<()> {
    let is_json = options.json || options.format.is_json();
    let mut interruption = InterruptListener::listen()?;
    let mut buffer = Vec::new();
    let mut is_stdout_closed = false;
    let stream = client.stream(path, |bytes| {
        buffer.extend_from_slice(bytes);
        let lines = take_complete_lines(&mut buffer);
        let text = if is_json { lines } else { lines.lines().map(describe).collect() };

        let mut out = std::io::stdout().lock();
        // A closed pipe ends the command.
        if out.write_all(text.as_bytes()).and_then(|()| out.flush()).is_err() {
            is_stdout_closed = true;
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    });

    tokio::select! {
        ended = stream => ended.context("Error following the DNS answers")?,
        () = interruption.wait() => return Ok(()),
    }
    // A running agent never ends the stream, so the end is an error unless this command closed the
    // stream itself.
    if !is_stdout_closed {
        bail!("The stream ended: the agent has stopped or crashed.");
    }
    Ok(())
}

/// Removes everything up to and including the last newline from `buffer`, and returns it.
fn take_complete_lines(buffer: &mut Vec<u8>) -> String {
    let Some(last_newline) = buffer.iter().rposition(|byte| *byte == b'\n') else {
        return String::new();
    };
    let lines = String::from_utf8_lossy(&buffer[..=last_newline]).into_owned();
    buffer.drain(..=last_newline);
    lines
}

/// Converts a line of the stream from JSON to text.
fn describe(json: &str) -> String {
    let Ok(line) = serde_json::from_str::<Line>(json) else {
        // A line that is not an answer is a notice of how many answers the agent has dropped.
        let notice = serde_json::from_str::<LossNotice>(json).unwrap_or_default();
        return format!(
            "--- {} answers are missing here, because they were not read in time\n",
            notice.lost
        );
    };

    let question = format!("{}. {}", line.name, line.record_type);
    let size = format!("{} records {} bytes", line.records, line.bytes);
    let flag = if line.truncated { " TC" } else { "" };
    let errors = line.errors.iter().map(|(code, text)| format!(" EDE {code} {text}")).join(",");
    let Line { time, client, transport, status, microseconds, .. } = &line;
    let text = format!(
        "{time} {client} {transport} {question} {status} {size} {microseconds} µs{flag}{errors}"
    );
    format!("{}\n", escape(text.trim_end()))
}

/// Lists the clients that have asked DNS for a service, or for any service, at all agents of the
/// datacenter that count them, as they do by default. Clients that use the HTTP API, or that ask a
/// resolver which then asks herald, are not listed themselves. With ACLs, the command shows the counts of
/// those agents whose log the token may read.
#[derive(Debug, clap::Parser)]
struct CallersOptions {
    #[command(flatten)]
    connection: ConnectionFlags,
    /// List the names that were asked for and do not exist.
    #[arg(long, num_args = 0..=1, default_value_t = false, conflicts_with = "service")]
    missing: bool,
    #[command(flatten)]
    format: FormatFlag,
    /// The service, or `NAME.query` for a prepared query.
    service: Option<String>,
}

fn callers(options: &CallersOptions) -> Result<()> {
    let client = options.connection.client()?;
    let service = encode(options.service.as_deref().unwrap_or_default());
    let path = format!("/v1/dns/callers?service={service}&missing={}", options.missing);
    let body: Value = block_on(client.get(&path))?.context(CALLERS_FAILED)?;
    if options.format.is_json() {
        print_json(&body);
        return Ok(());
    }
    let report = CallerList::deserialize(body).context(CALLERS_FAILED)?;
    let counting_agents = report.agents;
    if counting_agents == 0 {
        bail!("No agent counts its callers: set dns_config.callers.enabled.");
    }

    print(&callers_table(&report.callers));
    if report.omitted != 0 {
        print(&format!("{} earlier callers are not listed.\n", report.omitted));
    }
    if report.is_incomplete {
        print(
            "Callers may be missing, because there were too many: see dns_config.callers.max_entries.\n",
        );
    }

    // Also show how many agents there are in all. An agent that does not count its callers may have
    // callers that the table lacks.
    let members: Vec<Member> = block_on(client.get("/v1/agent/members"))?.unwrap_or_default();
    let alive = members.iter().filter(|member| member.is_alive()).count();
    let since = format_time(report.since);
    print(&format!(
        "\nCounted by {counting_agents} of {alive} agents, since {since} or earlier.\n"
    ));
    Ok(())
}

fn callers_table(callers: &[Caller]) -> String {
    if callers.is_empty() {
        return "No query was counted.\n".to_owned();
    }
    let mut rows = vec![row!["Name", "Client", "Node", "Services", "Queries", "Last query"]];
    for caller in callers {
        let services = with_omitted(caller.services.join(","), caller.omitted_services);
        let last_seen = format_time(caller.last_seen);
        rows.push(row![
            caller.name,
            caller.client,
            caller.node,
            services,
            caller.queries,
            last_seen
        ]);
    }
    table(&rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cut_list_of_services_is_marked() {
        let services = vec!["a".to_owned(), "b".to_owned()];
        let text = callers_table(&[Caller { services, omitted_services: 54, ..Caller::default() }]);
        assert!(text.contains("  a,b and 54 more  "), "{text}");
    }
}
