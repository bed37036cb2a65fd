//! `herald explain`: explains how a DNS question is answered.

use anyhow::{Context, Result, bail};
use itertools::Itertools;
use serde_json::Value;

use herald_http_client::encode;
use herald_wire::explanation::{ClientAnswer, Explanation, InstanceReport, Instances, Records};

use super::connection::ConnectionFlags;
use super::output::{FormatFlag, print_json};
use super::table::{health_table, row, table};
use super::text::{escape, escape_except_tabs, format_since};
use super::{block_on, print, suggestion};

/// Position of the column `In` in the table of instances.
const IN_COLUMN: usize = 0;

/// Explains how a DNS question is answered: which form of name it asks for (such as a service or a
/// node), why each instance is included or excluded, what is omitted because of limits, and where
/// the TTL comes from. With ACLs, the command needs read permission on all services and nodes.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    format: FormatFlag,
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
    if options.format.is_json() {
        // Decode into a plain value, so that fields unknown to this version are preserved.
        let explanation: Value = block_on(client.get(&path))?.context(error_context)?;
        print_json(&explanation);
    } else {
        let mut explanation = block_on(client.get(&path))?.context(error_context)?;
        block_on(suggestion::add_suggestion(&mut explanation, &client))?;
        show(&explanation);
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
    print(&health_table(&rows, &[IN_COLUMN]));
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
    rows.extend(answer_rows(answers));
    print(&format!("\n{}", table(&rows)));

    // The clients usually get the same extended error, so print it once.
    for error in answers.iter().flat_map(|answer| &answer.errors).dedup() {
        print(&format!("Extended error {}\n", escape(error)));
    }
}

/// Returns a row for each kind of client, or a single row if they all get the same answer.
fn answer_rows(answers: &[ClientAnswer]) -> Vec<Vec<String>> {
    let answer_row = |answer: &ClientAnswer, client: &str, bytes: &str| {
        let left_out = answer.limit.as_deref().unwrap_or("nothing");
        row![client, answer.status, answer.records, bytes, yes_or_no(answer.truncated), left_out]
    };

    // The sizes are not compared, because EDNS itself adds bytes.
    if let Some(first) = answers.first()
        && answers.iter().map(|answer| answer_row(answer, "", "")).all_equal()
    {
        let sizes = answers.iter().map(|answer| answer.bytes).sorted().dedup().join(" or ");
        return vec![answer_row(first, "UDP and TCP", &sizes)];
    }
    answers
        .iter()
        .map(|answer| answer_row(answer, &answer.client, &answer.bytes.to_string()))
        .collect()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_share_a_row_only_if_their_answers_agree() {
        let mut answers = [55, 66, 66].map(|bytes| ClientAnswer {
            status: "NOERROR".to_owned(),
            records: 1,
            bytes,
            ..ClientAnswer::default()
        });
        assert_eq!(
            answer_rows(&answers),
            [["UDP and TCP", "NOERROR", "1", "55 or 66", "no", "nothing"]]
        );

        answers[0].truncated = true;
        assert_eq!(answer_rows(&answers).len(), 3);
    }
}
