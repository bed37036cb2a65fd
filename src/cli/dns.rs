//! `herald dns`: shows what DNS is asked, and by whom.

use std::io::Write as _;
use std::ops::ControlFlow;

use anyhow::{Context as _, Result, bail};
use itertools::Itertools as _;
use serde_json::Value;

use herald_dns_tap::Line;
use herald_http_client::{HttpClient, encode};

use super::connection::ConnectionFlags;
use super::interrupt::InterruptListener;
use super::table::{row, table};
use super::text::{Format, escape, items, plain, truncate_to_seconds};
use super::{Command, block_on, commands, print};

pub(super) const COMMANDS: [Command; 2] = commands! {
    "callers" => callers(CallersOptions): "Lists the clients that ask for a service",
    "tail" => tail(TailOptions): "Streams an agent's DNS answers",
};

/// Prints a line for each DNS answer of one agent, until interrupted. With ACLs, the command needs the same
/// permission as `herald monitor`.
#[derive(Debug, clap::Parser)]
struct TailOptions {
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Show only the names that match this pattern, such as `*.service.consul`.
    #[arg(long, value_name = "pattern")]
    name: Option<String>,
    /// Show only the clients with this address, or in this network.
    #[arg(long, value_name = "network")]
    client: Option<String>,
    /// Show only the answers with this status, such as `nxdomain` or `servfail`.
    #[arg(long, value_name = "status")]
    status: Option<String>,
    /// Print each answer as a line of JSON.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    json: bool,
}

fn tail(options: &TailOptions) -> Result<()> {
    let client = options.connection.client()?;
    let [name, address, status] = [&options.name, &options.client, &options.status]
        .map(|it| encode(it.as_deref().unwrap_or_default()));
    let path = format!("/v1/agent/dns/queries?name={name}&client={address}&status={status}");
    block_on(follow(&client, &path, options.json))?
}

async fn follow(client: &HttpClient, path: &str, is_json: bool) -> Result<()> {
    let mut interruption = InterruptListener::listen()?;
    let (mut pending, mut is_closed) = (Vec::new(), false);
    let ended = client.stream(path, |bytes| {
        pending.extend_from_slice(bytes);
        let complete = pending.iter().rposition(|it| *it == b'\n').map_or(0, |it| it + 1);
        let lines = String::from_utf8_lossy(&pending[..complete]).into_owned();
        pending.drain(..complete);
        let text = if is_json { lines } else { lines.lines().map(describe).collect() };
        let mut out = std::io::stdout().lock();
        // A closed pipe ends the command.
        is_closed = out.write_all(text.as_bytes()).and_then(|()| out.flush()).is_err();
        if is_closed { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
    tokio::select! {
        ended = ended => ended.context("Error following the DNS answers")?,
        () = interruption.wait() => return Ok(()),
    }
    if !is_closed {
        bail!("The stream ended: the agent has stopped or crashed.");
    }
    Ok(())
}

/// Converts a line of JSON to one for people.
fn describe(json: &str) -> String {
    let Ok(line) = serde_json::from_str::<Line>(json) else {
        let lost = serde_json::from_str::<Value>(json).unwrap_or_default();
        return format!(
            "--- {} answers are missing here, because they were not read in time\n",
            lost["Lost"]
        );
    };
    let Line {
        time,
        client,
        transport,
        name,
        record_type,
        status,
        records,
        bytes,
        microseconds,
        ..
    } = &line;
    let errors = line.errors.iter().map(|(code, text)| format!(" EDE {code} {text}")).join(",");
    let flag = if line.truncated { " TC" } else { "" };
    let text = format!(
        "{time} {client} {transport} {name}. {record_type} {status} {records} records {bytes} bytes {microseconds} µs{flag}{errors}"
    );
    format!("{}\n", escape(text.trim_end()))
}

/// Lists the clients that have asked DNS for a service, or for any service, at all agents of the
/// datacenter that have `dns_config.callers.enabled`. Clients that use the HTTP API, or that ask a
/// resolver which then asks herald, are not listed themselves. With ACLs, the command shows the counts of
/// those agents whose log the token may read.
#[derive(Debug, clap::Parser)]
struct CallersOptions {
    #[command(flatten)]
    connection: ConnectionFlags,
    /// List the names that were asked for and do not exist.
    #[arg(long, num_args = 0..=1, default_value_t = false, conflicts_with = "service")]
    missing: bool,
    /// Output format: `text` or `json`.
    #[arg(long, value_name = "format", default_value = "text")]
    format: Format,
    /// The service, or `NAME.query` for a prepared query.
    service: Option<String>,
}

fn callers(options: &CallersOptions) -> Result<()> {
    let (client, service) =
        (options.connection.client()?, encode(options.service.as_deref().unwrap_or_default()));
    let path = format!("/v1/dns/callers?service={service}&missing={}", options.missing);
    let list: Value = block_on(client.get(&path))?.context("Error listing the callers")?;
    if options.format == Format::Json {
        print(&format!("{list:#}\n"));
        return Ok(());
    }
    if list["Agents"] == 0 {
        bail!("No agent counts its callers: set dns_config.callers.enabled.");
    }
    let mut rows = vec![row!["Name", "Client", "Node", "Services", "Queries", "Last query"]];
    rows.extend(items(&list["Callers"]).iter().map(|it| {
        let (services, time) =
            (items(&it["Services"]).iter().map(plain).join(","), plain(&it["LastSeen"]));
        row![
            plain(&it["Name"]),
            plain(&it["Client"]),
            plain(&it["Node"]),
            services,
            it["Queries"],
            truncate_to_seconds(&time)
        ]
    }));
    print(&if rows.len() > 1 { table(&rows) } else { "No query was counted.\n".to_owned() });
    if list["Omitted"] != 0 {
        print(&format!("{} earlier callers are not listed.\n", list["Omitted"]));
    }
    if list["Incomplete"] == true {
        print(
            "Callers may be missing, because there were too many: see dns_config.callers.max_entries.\n",
        );
    }
    // An agent that does not count may have callers too.
    let members: Vec<Value> = block_on(client.get("/v1/agent/members"))?.unwrap_or_default();
    let alive = members.iter().filter(|it| it["Status"] == 1).count();
    let since = truncate_to_seconds(&plain(&list["Since"]));
    print(&format!(
        "\nCounted by {} of {alive} agents, since {since} or earlier.\n",
        list["Agents"]
    ));
    Ok(())
}
