//! `herald explain`: explains how a DNS question is answered.

use anyhow::{Context, Result, bail};
use itertools::Itertools;
use serde_json::Value;

use herald_http_client::encode;
use herald_wire::explanation::{ClientAnswer, Explanation, Instances, Records};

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
    path.extend(options.client.map(|it| format!("&client={it}")));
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
        [..] => bail!("Expected a name and an optional type, got {count} arguments"),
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
    let (registered, included) = (instances.registered, instances.included);
    print(&format!("\nInstances: {registered} registered, {included} in the answer\n"));
    let listed = instances.shown.len();
    if listed < registered {
        print(&format!("Only the first {listed} are listed.\n"));
    }
    let mut rows = vec![row!["In", "Node", "ID", "Address", "Port", "Why"]];
    rows.extend(instances.shown.iter().map(|it| {
        let included = if it.included { "yes" } else { "no" };
        row![included, it.node, it.id, it.address, it.port, it.reason]
    }));
    print(&table(&rows));
    let mut rows = vec![row!["Node", "ID", "Check", "Since", "Output"]];
    rows.extend(instances.shown.iter().filter_map(|it| {
        let check = it.check.as_ref()?;
        // Show only the first line, to keep the table readable.
        let output = check.output.lines().next().unwrap_or_default();
        let since = format_since(check.since.as_deref());
        Some(row![it.node, it.id, check.id, since, output])
    }));
    // The first row is the header. If it is the only row, no instance has a failing check.
    if rows.len() > 1 {
        print(&format!("\n{}", table(&rows)));
    }
}

/// Prints a table of the responses that different kinds of DNS client would get.
fn show_answers(answers: &[ClientAnswer]) {
    let header = row!["Client", "Status", "Records", "Bytes", "TC", "Left out"];
    let mut rows = vec![header];
    rows.extend(answers.iter().map(|it| {
        let tc = if it.truncated { "yes" } else { "no" };
        let limit = it.limit.as_deref().unwrap_or("nothing");
        row![it.client, it.status, it.records, it.bytes, tc, limit]
    }));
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
    for (name, records) in sections.iter().filter(|(_, records)| !records.is_empty()) {
        let records = records.iter().map(|it| escape_except_tabs(it)).join("\n");
        print(&format!("\n{name} (UDP with EDNS 1232):\n{records}\n"));
    }
}
