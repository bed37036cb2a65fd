//! Prints objects in the layout that scripts written for Consul parse, or as JSON.

use anyhow::Result;
use data_encoding::{BASE64, HEXLOWER};
use itertools::Itertools as _;
use serde_json::Value;

use herald_hooks::watch::to_pretty_json;

use super::kind::{Kind, Line};
use crate::cli::data::print_line;
use crate::cli::text::{escape, items};

const INDENT: &str = "   ";
/// The fields that `-meta` adds.
const META: [Line; 3] = [
    Line::if_set("Hash", "Hash"),
    Line::always("Create Index", "CreateIndex"),
    Line::always("Modify Index", "ModifyIndex"),
];
/// The lists of grants in a token or a role, as `(heading, field)`.
const GRANTS: [(&str, &str); 5] = [
    ("Policies", "Policies"),
    ("Roles", "Roles"),
    ("Service Identities", "ServiceIdentities"),
    ("Node Identities", "NodeIdentities"),
    ("Templated Policies", "TemplatedPolicies"),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Format {
    Pretty,
    Json,
}

/// The flag that selects the output format.
#[derive(Debug, clap::Args)]
pub(super) struct FormatFlag {
    /// Output format: `pretty` or `json`.
    #[arg(long, value_name = "format", default_value = "pretty")]
    format: Format,
}

/// The flags of the commands that print objects.
#[derive(Debug, clap::Args)]
pub(super) struct OutputFlags {
    #[command(flatten)]
    pub(super) format: FormatFlag,
    /// Also show the content hash and the Raft indexes.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    meta: bool,
}

impl FormatFlag {
    /// Prints `value` as JSON, or else the text that `pretty` returns, and a newline.
    pub(super) fn print(&self, value: &Value, pretty: impl FnOnce() -> String) -> Result<()> {
        let text = match self.format {
            Format::Pretty => pretty(),
            Format::Json => to_pretty_json(value)?,
        };
        if text.is_empty() {
            return Ok(());
        }
        print_line(text.as_bytes())
    }
}

impl OutputFlags {
    pub(super) fn print(&self, kind: &Kind, object: &Value) -> Result<()> {
        self.format.print(object, || self.describe(kind, object))
    }

    pub(super) fn print_list(&self, kind: &Kind, list: &Value) -> Result<()> {
        self.format.print(list, || self.describe_list(kind, items(list)))
    }

    /// Formats one object with all its fields.
    pub(super) fn describe(&self, kind: &Kind, object: &Value) -> String {
        let lines = self.lines(kind, object, None).join("\n");
        let config = &object["Config"];
        if let Some(rules) = object["Rules"].as_str() {
            format!("{lines}\nRules:\n{rules}")
        } else if config.is_object() {
            format!("{lines}\nConfig:\n{config:#}")
        } else {
            format!("{lines}\n")
        }
    }

    /// Formats several objects. If their kind has a heading, each is indented below it.
    fn describe_list(&self, kind: &Kind, objects: &[Value]) -> String {
        let Some(heading_field) = kind.heading else {
            return objects.iter().map(|object| self.describe(kind, object)).join("\n");
        };

        let mut lines = Vec::new();
        for object in objects {
            lines.push(format!("{}:\n", text(&object[heading_field])));
            for line in self.lines(kind, object, Some(heading_field)) {
                lines.push(format!("{INDENT}{line}\n"));
            }
        }
        lines.concat()
    }

    /// Formats the single-line fields other than `omitted_field`, and the grants.
    fn lines(&self, kind: &Kind, object: &Value, omitted_field: Option<&str>) -> Vec<String> {
        let meta: &[Line] = if self.meta { &META } else { &[] };
        let width = kind.width;
        let mut lines = Vec::new();
        for line in kind.lines.iter().chain(meta) {
            if omitted_field == Some(line.field) {
                continue;
            }
            let value = format_field(line.field, text(&object[line.field]));
            if line.is_shown_if_empty || !value.is_empty() {
                let label = format!("{}:", line.label);
                lines.push(format!("{label:width$}{value}"));
            }
        }

        for (heading, field) in GRANTS {
            let grants = items(&object[field]);
            if !grants.is_empty() {
                lines.push(format!("{heading}:"));
            }
            for line in grants.iter().flat_map(format_grant) {
                lines.push(format!("{INDENT}{line}"));
            }
        }
        lines
    }
}

/// Formats a value as one escaped line.
pub(super) fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(string) => escape(string).into_owned(),
        Value::Array(values) => values.iter().map(text).join(", "),
        other => escape(&other.to_string()).into_owned(),
    }
}

/// Converts a hash to hexadecimal digits, and a time in UTC to Go's default format.
fn format_field(name: &str, value: String) -> String {
    let converted = match name {
        "Hash" => base64_to_hex(&value),
        "CreateTime" | "ExpirationTime" => to_go_time(&value),
        _ => None,
    };
    converted.unwrap_or(value)
}

fn base64_to_hex(base64: &str) -> Option<String> {
    let bytes = BASE64.decode(base64.as_bytes()).ok()?;
    Some(HEXLOWER.encode(&bytes))
}

/// Converts `2026-01-02T03:04:05.600Z` to `2026-01-02 03:04:05.6 +0000 UTC`. Returns `None` for a
/// time that is not in UTC.
fn to_go_time(rfc3339: &str) -> Option<String> {
    let time = rfc3339.strip_suffix('Z')?.replace('T', " ");
    let (whole_seconds, fraction) = time.split_once('.').unwrap_or((&time, ""));
    Some(match fraction.trim_end_matches('0') {
        "" => format!("{whole_seconds} +0000 UTC"),
        digits => format!("{whole_seconds}.{digits} +0000 UTC"),
    })
}

/// Formats a link, an identity or a templated policy.
fn format_grant(grant: &Value) -> Vec<String> {
    let field = |name| grant.get(name).map(text);
    let datacenters = match field("Datacenters") {
        Some(names) if !names.is_empty() => format!("Datacenters: {names}"),
        _ => "Datacenters: all".to_owned(),
    };

    if let Some(service) = field("ServiceName") {
        vec![format!("{service} ({datacenters})")]
    } else if let Some(node) = field("NodeName") {
        vec![format!("{node} (Datacenter: {})", text(&grant["Datacenter"]))]
    } else if let Some(template) = field("TemplateName") {
        let mut lines = vec![template];
        let name = text(&grant["TemplateVariables"]["Name"]);
        if !name.is_empty() {
            lines.push(format!("{INDENT}Name: {name}"));
        }
        lines.push(format!("{INDENT}{datacenters}"));
        lines
    } else {
        vec![format!("{} - {}", text(&grant["ID"]), text(&grant["Name"]))]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_no_trailing_zeros_in_the_fraction() {
        for (seconds, expected) in [("10.450", "10.45"), ("10.000", "10"), ("10", "10")] {
            assert_eq!(
                format_field("CreateTime", format!("2026-01-02T03:04:{seconds}Z")),
                format!("2026-01-02 03:04:{expected} +0000 UTC")
            );
        }
    }
}
