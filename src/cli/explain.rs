//! `herald explain`: explains how a DNS question is answered.

use anyhow::{Context, Result, bail};
use itertools::Itertools;
use serde_json::Value;

use herald_http_client::encode;
use herald_wire::explanation::{ClientAnswer, Explanation, InstanceReport, Instances, Records};

use super::connection::ConnectionFlags;
use super::table::{row, table};
use super::text::{escape, escape_except_tabs, format_since};
use super::{block_on, print, suggestion};

/// Explains how a DNS question is answered: which form of name it asks for (such as a service or a
/// node), why each instance is included or excluded, what is omitted because of limits, and where
/// the TTL comes from. With ACLs, the command needs read permission on all services and nodes.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Output format: `text` or `json`.
    #[arg(long, value_name = "format", default_value = "text")]
    format: String,
    /// Address of the client that asks, for zone-aware answers. Default: one on the agent's machine.
    #[arg(long, value_name = "address")]
    client: Option<std::net::IpAddr>,
    /// The DNS name, optionally followed by the record type (default A).
    #[arg(value_name = "NAME [TYPE]")]
    question: Vec<String>,
}

pub(super) fn run(options: &Options) -> Result<()> {
    let mut path = path(&options.question)?;
    if let Some(address) = options.client {
        path = format!("{path}&client={address}");
    }

    let client = options.connection.client()?;
    let error_context = "Error explaining";
    match options.format.as_str() {
        "text" => {
            let mut explanation = block_on(client.get(&path))?.context(error_context)?;
            block_on(suggestion::add_suggestion(&mut explanation, &client))?;
            show(&explanation);
        }
        "json" => {
            // Decode into a plain value, so that fields unknown to this version are preserved.
            let explanation: Value = block_on(client.get(&path))?.context(error_context)?;
            print(&format!("{explanation:#}\n"));
        }
        other => bail!("-format {other:?} must be text or json"),
    }
    Ok(())
}

/// Returns the API path that explains `question`: a name, optionally followed by a record type.
fn path(question: &[String]) -> Result<String> {
    let path_for = |name: &str| format!("/v1/dns/explain?name={}", encode(name));
    let count = question.len();
    match question {
        [name] => Ok(path_for(name)),
        [name, record_type] => Ok(format!("{}&type={}", path_for(name), encode(record_type))),
        [] => bail!("A name is required, for example: herald explain web.service.consul SRV"),
        _ => bail!("Expected a name and an optional type, got {count} arguments"),
    }
}

fn show(explanation: &Explanation) {
    let question = format!("{} {}", explanation.name, explanation.record_type);
    let mut rows = vec![
        row!["Question:", question],
        row!["Rule:", explanation.rule],
        row!["Meaning:", explanation.meaning],
    ];
    if let Some(ttl) = &explanation.ttl {
        rows.push(row!["TTL:", format!("{} s ({})", ttl.seconds, ttl.source)]);
    }
    rows.push(row!["State:", format!("index {}", explanation.index)]);
    rows.extend(explanation.notes.iter().map(|note| row!["Note:", note]));
    print(&table(&rows));

    if let Some(instances) = &explanation.instances {
        show_instances(instances);
    }
    show_answers(&explanation.answers);
    show_records(&explanation.records);
}

fn show_instances(instances: &Instances) {
    let registered = instances.registered;
    let included = instances.included;
    print(&format!("\nInstances: {registered} registered, {included} in the answer\n"));
    let listed = instances.shown.len();
    if listed < registered {
        print(&format!("Only the first {listed} are listed.\n"));
    }

    let mut rows = vec![row!["In", "Node", "ID", "Address", "Port", "Why"]];
    for instance in &instances.shown {
        let InstanceReport { node, id, address, port, reason, .. } = instance;
        rows.push(row![yes_or_no(instance.included), node, id, address, port, reason]);
    }
    print(&table(&rows));
    show_failing_checks(&instances.shown);
}

fn show_failing_checks(instances: &[InstanceReport]) {
    let mut rows = vec![row!["Node", "ID", "Check", "Since", "Output"]];
    for instance in instances {
        let Some(check) = &instance.check else {
            continue;
        };
        // Show only the first line, to keep the table readable.
        let output = check.output.lines().next().unwrap_or_default();
        let since = format_since(check.since.as_deref());
        rows.push(row![instance.node, instance.id, check.id, since, output]);
    }
    // The first row is the header. If it is the only row, no instance has a failing check.
    if rows.len() > 1 {
        print(&format!("\n{}", table(&rows)));
    }
}

/// Prints a table of the responses that different kinds of DNS client would get.
fn show_answers(answers: &[ClientAnswer]) {
    let mut rows = vec![row!["Client", "Status", "Records", "Bytes", "TC", "Left out"]];
    for answer in answers {
        let ClientAnswer { client, status, records, bytes, .. } = answer;
        let left_out = answer.limit.as_deref().unwrap_or("nothing");
        rows.push(row![client, status, records, bytes, yes_or_no(answer.truncated), left_out]);
    }
    print(&format!("\n{}", table(&rows)));

    // The clients usually get the same extended error, so print it once.
    for error in answers.iter().flat_map(|answer| &answer.errors).dedup() {
        print(&format!("Extended error {}\n", escape(error)));
    }
}

/// Prints the records that a client gets over UDP with EDNS, by section.
fn show_records(records: &Records) {
    let sections = [
        ("Answer", &records.answer),
        ("Authority", &records.authority),
        ("Additional", &records.additional),
    ];
    for (name, section) in sections {
        if !section.is_empty() {
            let lines = section.iter().map(|record| escape_except_tabs(record)).join("\n");
            print(&format!("\n{name} (UDP with EDNS 1232):\n{lines}\n"));
        }
    }
}

fn yes_or_no(condition: bool) -> &'static str {
    if condition { "yes" } else { "no" }
}
