//! `herald doctor`: looks for common faults. The agent does most of the checks; this host's resolver is
//! checked here.

use std::time::Duration;

use anyhow::Context as _;
use serde_json::{Value, json};

use herald_http_client::HttpClient;
use herald_operator::doctor::{Finding, Status};
use herald_types::SERVERS_SERVICE;

use super::connection::ConnectionFlags;
use super::exit::Exit;
use super::table::{row, table};
use super::text::Format;
use super::{block_on, print};

/// How long this host's resolver may take.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Checks what goes wrong in practice, and prints the fix for each fault: the ports between the agent
/// and the others over UDP and TCP, the number and health of voters, clocks, disk space, the age of the
/// backup, file descriptors, the time of an fsync, certificates, and whether this host's resolver reaches
/// herald's domain. Run it on each host.
///
/// The exit code is 0 if all is well, 1 if the agent cannot be queried, 2 after a warning, and 3 after a
/// failure. With ACLs, the command needs `operator:read` and `node:read` for all nodes.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Output format: `text` or `json`.
    #[arg(long, value_name = "format", default_value = "text")]
    format: Format,
}

pub(super) fn run(options: &Options) -> Result<(), Exit> {
    let client = options.connection.client()?;
    let (findings, resolver) = block_on(async {
        tokio::join!(client.get("/v1/agent/diagnosis"), check_resolver(&client))
    })?;
    let mut findings: Vec<Finding> = findings.context("Error querying agent")?;
    findings.push(resolver);
    report(&findings, options.format)
}

/// Prints findings, and returns the exit code of the worst.
pub(super) fn report(findings: &[Finding], format: Format) -> Result<(), Exit> {
    let mut rows = Vec::new();
    for it in findings {
        rows.push(row![it.status, it.check, it.text]);
        rows.extend((!it.fix.is_empty()).then(|| row!["", "", format!("Fix: {}", it.fix)]));
    }
    print(&match format {
        Format::Text => table(&rows),
        Format::Json => format!("{:#}\n", json!(findings)),
    });
    match findings.iter().map(|it| it.status).max() {
        Some(Status::Failure) => Err(Exit::Code(3)),
        Some(Status::Warning) => Err(Exit::Code(2)),
        _ => Ok(()),
    }
}

/// Looks up the servers as a program on this host would.
async fn check_resolver(client: &HttpClient) -> Finding {
    const CHECK: &str = "resolver";
    let agent: Value = client.get("/v1/agent/self").await.unwrap_or_default();
    let domain = agent["DebugConfig"]["DNSDomain"].as_str().unwrap_or("consul");
    // The final dot keeps search domains out of it.
    let name = format!("{SERVERS_SERVICE}.service.{}.", domain.trim_end_matches('.'));
    let lookup =
        tokio::time::timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host((name.as_str(), 0))).await;
    match lookup.ok().and_then(Result::ok).and_then(|mut it| it.next()) {
        Some(address) => {
            Status::Ok.finding(CHECK, format!("{name} resolves to {}", address.ip()), "")
        }
        None => Status::Warning.finding(
            CHECK,
            format!("programs on this host cannot resolve {name}"),
            "install what `herald forward-config RESOLVER` prints; with ACLs, check the DNS token",
        ),
    }
}
