//! `herald doctor`: looks for common faults. The agent does most of the checks; this host's resolver is
//! checked here.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::Context as _;
use serde_json::json;

use herald_http_client::HttpClient;
use herald_operator::doctor::{Finding, Status};
use herald_types::SERVERS_SERVICE;

use super::agent_self::AgentSelf;
use super::connection::ConnectionFlags;
use super::exit::Exit;
use super::output::{FormatFlag, print_json};
use super::table::{health_table, row};
use super::{block_on, print};

/// How long this host's resolver may take.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Position of a finding's status in the table.
const STATUS_COLUMN: usize = 0;
/// Exit code if the worst finding is a warning.
const EXIT_WARNING: u8 = 2;
/// Exit code if there is a failure.
const EXIT_FAILURE: u8 = 3;

/// Checks what goes wrong in practice, and prints the fix for each fault: the ports between the agent
/// and the others over UDP and TCP, the number and health of voters, clocks, disk space, the age of the
/// backup, file descriptors, the time of an fsync, certificates, and whether this host's resolver reaches
/// herald's domain. It also checks the agent's settings against the production checklist, and lists the
/// problems that agents report. Run it on each host.
///
/// The exit code is 0 if every finding is `ok` or `info`, 1 if the agent cannot be queried, 2 after a warning, and 3 after a
/// failure. With ACLs, the command needs `operator:read` and `node:read` for all nodes.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    format: FormatFlag,
}

pub(super) fn run(options: &Options) -> Result<(), Exit> {
    let client = options.connection.client()?;
    let (diagnosis, resolver_finding) = block_on(async {
        tokio::join!(client.get("/v1/agent/diagnosis"), check_resolver(&client))
    })?;
    let mut findings: Vec<Finding> = diagnosis.context("Error querying agent")?;
    findings.push(resolver_finding);
    report(&findings, options.format)
}

/// Prints findings, and returns the exit code of the worst.
pub(super) fn report(findings: &[Finding], format: FormatFlag) -> Result<(), Exit> {
    if format.is_json() {
        print_json(&json!(findings));
    } else {
        print(&findings_table(findings));
    }
    // `Status` is ordered by severity, so the maximum is the worst.
    match findings.iter().map(|finding| finding.status).max() {
        Some(Status::Failure) => Err(Exit::Code(EXIT_FAILURE)),
        Some(Status::Warning) => Err(Exit::Code(EXIT_WARNING)),
        _ => Ok(()),
    }
}

fn findings_table(findings: &[Finding]) -> String {
    let mut rows = Vec::new();
    for finding in findings {
        rows.push(row![finding.status, finding.check, finding.text]);
        if !finding.fix.is_empty() {
            rows.push(row!["", "", format!("Fix: {}", finding.fix)]);
        }
    }
    health_table(&rows, &[STATUS_COLUMN])
}

/// Returns the first address that this host's resolver has for `name`, if it answers in time.
async fn resolve(name: &str) -> Option<IpAddr> {
    // `lookup_host` requires a port, which plays no part in the lookup.
    let lookup = tokio::net::lookup_host((name, 0));
    let Ok(Ok(mut addresses)) = tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await else {
        return None;
    };
    addresses.next().map(|address| address.ip())
}

/// Checks that programs on this host can resolve herald's domain, by looking up the name of the
/// servers' own service.
async fn check_resolver(client: &HttpClient) -> Finding {
    const CHECK: &str = "resolver";
    let agent: AgentSelf = client.get("/v1/agent/self").await.unwrap_or_default();
    let domain = agent.settings.dns_domain.as_deref().unwrap_or("consul");
    // The final dot stops the resolver from appending search domains.
    let name = format!("{SERVERS_SERVICE}.service.{}.", domain.trim_end_matches('.'));

    match resolve(&name).await {
        Some(ip) => Status::Ok.finding(CHECK, format!("{name} resolves to {ip}"), ""),
        None => Status::Warning.finding(
            CHECK,
            format!("programs on this host cannot resolve {name}"),
            "install what `herald forward-config RESOLVER` prints; with ACLs, check the DNS token",
        ),
    }
}
