//! The layout in which Consul prints each kind of object, and which scripts parse.

use std::fmt::Display;

use data_encoding::HEXLOWER;
use serde_json::json;

use herald_acl::object::{
    AuthMethod, BindingRule, ContentHash, Link, NodeIdentity, Policy, Role, ServiceIdentity,
    TemplatedPolicy, Time, Token,
};
use herald_wire::json::duration;

use crate::cli::text::escape;

pub(super) const INDENT: &str = "   ";

/// The printable parts of an object. All text is already escaped for the terminal, except `id` and
/// `appendix`.
pub(super) struct Layout {
    /// The value that identifies the object in a path.
    pub(super) id: String,
    /// The label of one of `lines`. In a list, the value of that line is the object's heading.
    /// `None` if this kind of object is listed without headings.
    pub(super) heading: Option<&'static str>,
    /// The column at which values start.
    pub(super) value_column: usize,
    /// The single-line fields, in the order in which they are printed.
    pub(super) lines: Vec<Line>,
    /// The fields that `-meta` adds.
    pub(super) meta: [Line; 3],
    /// The lines that list the grants of a token or a role, with their headings.
    pub(super) grants: Vec<String>,
    /// A multi-line field that is printed last, such as a policy's rules, with its heading.
    pub(super) appendix: Option<String>,
}

/// A field that is printed on one line.
pub(super) struct Line {
    /// The text before the value.
    pub(super) label: &'static str,
    pub(super) value: String,
    pub(super) is_shown_if_empty: bool,
}

impl Line {
    /// Creates a line that is printed even if the value is empty.
    fn always(label: &'static str, value: impl Display) -> Self {
        Self { label, value: escape(&value.to_string()).into_owned(), is_shown_if_empty: true }
    }

    /// Creates a line that is omitted if the value is empty.
    fn if_set(label: &'static str, value: impl Display) -> Self {
        Self { is_shown_if_empty: false, ..Self::always(label, value) }
    }
}

impl From<&Token> for Layout {
    fn from(token: &Token) -> Self {
        let grants = [
            section("Policies", token.policies.iter().map(format_link)),
            section("Roles", token.roles.iter().map(format_link)),
            identities(&token.services, &token.nodes, &token.templated),
        ];
        // Only Consul's legacy tokens have rules of their own.
        let appendix = match token.legacy_rules.as_str() {
            "" => None,
            rules => Some(format_rules(rules)),
        };
        Self {
            id: token.accessor.clone(),
            heading: None,
            value_column: 18,
            lines: vec![
                Line::always("AccessorID", &token.accessor),
                Line::if_set("SecretID", &token.secret),
                Line::if_set("Name", &token.name),
                Line::always("Description", &token.description),
                Line::always("Local", token.is_local),
                Line::if_set("Auth Method", &token.auth_method),
                Line::always("Create Time", go_time(token.created)),
                Line::if_set("Expiration Time", token.expires.map(go_time).unwrap_or_default()),
            ],
            meta: meta(&token.hash, token.create_index, token.modify_index),
            grants: grants.concat(),
            appendix,
        }
    }
}

impl From<&Policy> for Layout {
    fn from(policy: &Policy) -> Self {
        Self {
            id: policy.id.clone(),
            heading: Some("Name"),
            value_column: 14,
            lines: vec![
                Line::always("ID", &policy.id),
                Line::always("Name", &policy.name),
                Line::always("Description", &policy.description),
                Line::always("Datacenters", policy.datacenters.join(", ")),
            ],
            meta: meta(&policy.hash, policy.create_index, policy.modify_index),
            grants: Vec::new(),
            appendix: policy.rules.as_deref().map(format_rules),
        }
    }
}

impl From<&Role> for Layout {
    fn from(role: &Role) -> Self {
        let grants = [
            section("Policies", role.policies.iter().map(format_link)),
            identities(&role.services, &role.nodes, &role.templated),
        ];
        Self {
            id: role.id.clone(),
            heading: Some("Name"),
            value_column: 14,
            lines: vec![
                Line::always("ID", &role.id),
                Line::always("Name", &role.name),
                Line::always("Description", &role.description),
            ],
            meta: meta(&role.hash, role.create_index, role.modify_index),
            grants: grants.concat(),
            appendix: None,
        }
    }
}

impl From<&AuthMethod> for Layout {
    fn from(method: &AuthMethod) -> Self {
        let config = &method.config.0;
        Self {
            id: method.name.clone(),
            heading: Some("Name"),
            value_column: 15,
            lines: vec![
                Line::always("Name", &method.name),
                Line::always("Type", &method.method_type),
                Line::if_set("DisplayName", &method.display_name),
                Line::always("Description", &method.description),
                Line::if_set("MaxTokenTTL", duration(&method.max_token_ttl).unwrap_or_default()),
                Line::if_set("TokenLocality", &method.locality),
            ],
            meta: meta(&method.hash, method.create_index, method.modify_index),
            grants: Vec::new(),
            appendix: config.is_object().then(|| format!("Config:\n{config:#}")),
        }
    }
}

impl From<&BindingRule> for Layout {
    fn from(rule: &BindingRule) -> Self {
        let bind_vars = rule.bind_vars.as_ref().map(|variables| json!(variables).to_string());
        Self {
            id: rule.id.clone(),
            heading: Some("ID"),
            value_column: 14,
            lines: vec![
                Line::always("ID", &rule.id),
                Line::always("AuthMethod", &rule.auth_method),
                Line::always("Description", &rule.description),
                Line::always("BindType", &rule.bind_type),
                Line::always("BindName", &rule.bind_name),
                Line::if_set("BindVars", bind_vars.unwrap_or_default()),
                Line::always("Selector", &rule.selector),
            ],
            meta: meta(&rule.hash, rule.create_index, rule.modify_index),
            grants: Vec::new(),
            appendix: None,
        }
    }
}

fn meta(hash: &ContentHash, create_index: u64, modify_index: u64) -> [Line; 3] {
    [
        Line::if_set("Hash", HEXLOWER.encode(&hash.0)),
        Line::always("Create Index", create_index),
        Line::always("Modify Index", modify_index),
    ]
}

fn format_rules(rules: &str) -> String {
    format!("Rules:\n{rules}")
}

/// Formats a time in UTC as Go does by default: `2026-01-02 03:04:05.6 +0000 UTC`. A time in another
/// zone is formatted as RFC 3339.
fn go_time(time: Time) -> String {
    let rfc3339 = time.to_string();
    match rfc3339.strip_suffix('Z') {
        Some(in_utc) => format!("{} +0000 UTC", in_utc.replace('T', " ")),
        None => rfc3339,
    }
}

/// Returns `heading`, and `entries` indented below it. Returns nothing if there are no entries.
fn section(heading: &str, entries: impl Iterator<Item = String>) -> Vec<String> {
    let mut lines: Vec<String> =
        entries.map(|entry| format!("{INDENT}{}", escape(&entry))).collect();
    if !lines.is_empty() {
        lines.insert(0, format!("{heading}:"));
    }
    lines
}

/// Lists the identities and templated policies of a token or a role.
fn identities(
    services: &[ServiceIdentity],
    nodes: &[NodeIdentity],
    templated: &[TemplatedPolicy],
) -> Vec<String> {
    let format_service = |service: &ServiceIdentity| {
        format!("{} ({})", service.name, format_datacenters(&service.datacenters))
    };
    let format_node =
        |node: &NodeIdentity| format!("{} (Datacenter: {})", node.name, node.datacenter);
    let sections = [
        section("Service Identities", services.iter().map(format_service)),
        section("Node Identities", nodes.iter().map(format_node)),
        section("Templated Policies", templated.iter().flat_map(format_templated)),
    ];
    sections.concat()
}

fn format_link(link: &Link) -> String {
    format!("{} - {}", link.id, link.name)
}

fn format_templated(policy: &TemplatedPolicy) -> Vec<String> {
    let mut lines = vec![policy.template.clone()];
    if let Some(variables) = &policy.variables
        && !variables.name.is_empty()
    {
        lines.push(format!("{INDENT}Name: {}", variables.name));
    }
    lines.push(format!("{INDENT}{}", format_datacenters(&policy.datacenters)));
    lines
}

fn format_datacenters(names: &[String]) -> String {
    if names.is_empty() {
        return "Datacenters: all".to_owned();
    }
    format!("Datacenters: {}", names.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn time(rfc3339: &str) -> Time {
        serde_json::from_value(json!(rfc3339)).unwrap()
    }

    #[test]
    fn times_have_no_trailing_zeros_in_the_fraction() {
        for (seconds, expected) in [("10.450", "10.45"), ("10.000", "10"), ("10", "10")] {
            assert_eq!(
                go_time(time(&format!("2026-01-02T03:04:{seconds}Z"))),
                format!("2026-01-02 03:04:{expected} +0000 UTC")
            );
        }
    }

    #[test]
    fn time_in_another_zone_is_unchanged() {
        let zoned = "2026-01-02T03:04:05.6+02:00";
        assert_eq!(go_time(time(zoned)), zoned);
    }

    #[test]
    fn only_lists_with_entries_have_a_heading() {
        let service = ServiceIdentity { name: "a\nb".to_owned(), datacenters: Vec::new() };
        let role = Role { services: vec![service], ..Role::default() };
        assert_eq!(
            Layout::from(&role).grants,
            ["Service Identities:", "   a\\nb (Datacenters: all)"]
        );
    }
}
