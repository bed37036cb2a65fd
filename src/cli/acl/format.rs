//! Prints objects in the layout that scripts written for Consul parse, or as JSON.

use anyhow::Result;
use data_encoding::{BASE64, HEXLOWER};
use itertools::Itertools as _;
use serde_json::Value;

use super::kind::{Kind, Line};
use crate::cli::data::print_line;
use crate::cli::text::escape;
use herald_hooks::watch::to_pretty_json;

const INDENT: &str = "   ";
/// The fields that `-meta` adds.
const META: [Line; 3] = [
    ("Hash", "Hash", false),
    ("Create Index", "CreateIndex", true),
    ("Modify Index", "ModifyIndex", true),
];
/// The lists of a token or a role, each with its heading.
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
        let entry = |object: &Value| {
            let Some(heading) = kind.heading else {
                return self.describe(kind, object);
            };
            let lines = self.lines(kind, object, heading);
            let indented = lines.iter().map(|it| format!("{INDENT}{it}\n")).join("");
            format!("{}:\n{indented}", text(&object[heading]))
        };
        let separator = if kind.heading.is_some() { "" } else { "\n" };
        let pretty = || items(list).iter().map(entry).join(separator);
        self.format.print(list, pretty)
    }

    pub(super) fn describe(&self, kind: &Kind, object: &Value) -> String {
        let lines = self.lines(kind, object, "").join("\n");
        match (&object["Rules"], &object["Config"]) {
            (Value::String(rules), _) => format!("{lines}\nRules:\n{rules}"),
            (_, config @ Value::Object(_)) => format!("{lines}\nConfig:\n{config:#}"),
            _ => lines + "\n",
        }
    }

    /// Formats the single-line fields other than `omitted`, and the grants.
    fn lines(&self, kind: &Kind, object: &Value, omitted: &str) -> Vec<String> {
        let fields = kind.lines.iter().chain(META.iter().filter(|_| self.meta));
        let fields = fields.filter_map(|&(label, name, is_always_shown)| {
            let (label, width) = (format!("{label}:"), kind.width);
            let value = format_field(name, text(&object[name]));
            let is_shown = name != omitted && (is_always_shown || !value.is_empty());
            is_shown.then(|| format!("{label:width$}{value}"))
        });
        let mut lines = fields.collect_vec();
        for (heading, name) in GRANTS {
            let grants = items(&object[name]);
            lines.extend(grants.first().map(|_| format!("{heading}:")));
            let details = grants.iter().flat_map(format_grant);
            lines.extend(details.map(|it| format!("{INDENT}{it}")));
        }
        lines
    }
}

/// Returns the elements of an array. The API omits empty ones.
pub(super) fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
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
        "Hash" => (BASE64.decode(value.as_bytes()).ok()).map(|it| HEXLOWER.encode(&it)),
        "CreateTime" | "ExpirationTime" => value.strip_suffix('Z').map(|time| {
            let (seconds, fraction) = time.split_once('.').unwrap_or((time, ""));
            let time = format!("{seconds}.{}", fraction.trim_end_matches('0'));
            format!("{} +0000 UTC", time.trim_end_matches('.').replace('T', " "))
        }),
        _ => None,
    };
    converted.unwrap_or(value)
}

/// Formats a link, an identity or a templated policy.
fn format_grant(grant: &Value) -> Vec<String> {
    let field = |name| grant.get(name).map(text);
    let datacenters = field("Datacenters").filter(|it| !it.is_empty());
    let datacenters = format!("Datacenters: {}", datacenters.as_deref().unwrap_or("all"));
    if let Some(service) = field("ServiceName") {
        vec![format!("{service} ({datacenters})")]
    } else if let Some(node) = field("NodeName") {
        vec![format!("{node} (Datacenter: {})", text(&grant["Datacenter"]))]
    } else if let Some(template) = field("TemplateName") {
        let name = Some(text(&grant["TemplateVariables"]["Name"])).filter(|it| !it.is_empty());
        let name = name.map(|name| format!("{INDENT}Name: {name}"));
        let datacenters = format!("{INDENT}{datacenters}");
        itertools::chain!([template], name, [datacenters]).collect()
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
