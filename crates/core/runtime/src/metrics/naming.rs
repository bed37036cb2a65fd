//! Metric name prefix and export filter (`telemetry.metrics_prefix`, `.prefix_filter`,
//! `.filter_default`).

use std::str::FromStr;

use herald_document::{Field, keys};

/// Maximum length of a prefix or rule, in bytes.
const MAX_PREFIX_BYTES: usize = 128;

keys! {
    /// The metric name prefix and export filter.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Naming {
        /// Prefix of herald's own metric names. An underscore separates it from the rest of the
        /// name.
        prefix: String = "herald".to_owned()
            => key_with("telemetry.metrics_prefix", read_prefix).shown("Telemetry.MetricsPrefix"),
        /// Rules that export (`+prefix`) or hide (`-prefix`) the metrics whose names start with
        /// that prefix. The longest matching prefix wins; on a tie, the metric is hidden.
        rules: Vec<FilterRule>
            => key_with("telemetry.prefix_filter", |rules| rules.list(read_rule)),
        /// Also exports the metrics that Consul's dashboards and alerts use, under Consul's names.
        has_consul_names: bool => key("telemetry.consul_metric_names"),
        /// Whether to export metrics that match no rule of `telemetry.prefix_filter`.
        filter_default: bool = true => key("telemetry.filter_default").shown("Telemetry.FilterDefault"),
    }
}

/// Reads the metric name prefix, in which a hyphen stands for `_`.
fn read_prefix(field: &mut Field<'_>) -> Option<String> {
    let validate = |text: &str| Naming::validate_prefix(&text.replace('-', "_"));
    field.non_empty()?.parse("a prefix as a string", validate)
}

/// Reads one filter rule. An invalid rule is skipped with a warning.
fn read_rule(field: &mut Field<'_>) -> Option<FilterRule> {
    let text: String = field.get()?;
    match text.parse::<FilterRule>() {
        Ok(rule) => Some(rule),
        Err(error) => {
            field.warn(format!("is ignored: {error}"));
            None
        }
    }
}

/// A filter rule that exports (`+name`) or hides (`-name`) metrics by prefix. A dot in the rule
/// matches `_` in a metric name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FilterRule {
    allow: bool,
    prefix: String,
}

/// An invalid metric prefix or filter rule.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NamingError {
    /// The rule starts with neither `+` nor `-`.
    #[error("rule {0:?} must begin with '+' (show) or '-' (hide)")]
    Sign(String),
    /// The prefix is empty, or nothing follows the sign.
    #[error("a prefix must not be empty")]
    Empty,
    /// The prefix is too long. Holds its length in bytes.
    #[error("prefix has {0} bytes, at most {MAX_PREFIX_BYTES} are allowed")]
    Length(usize),
    /// The prefix has characters that are invalid in a metric name.
    #[error(
        "prefix {0:?} must consist of letters, digits, '_' and '.', and not begin with a digit"
    )]
    Characters(String),
}

impl Naming {
    /// Validates a prefix and returns it with dots replaced by `_`.
    ///
    /// # Errors
    /// [`NamingError`].
    pub fn validate_prefix(text: &str) -> Result<String, NamingError> {
        let first = text.chars().next().ok_or(NamingError::Empty)?;
        if text.len() > MAX_PREFIX_BYTES {
            return Err(NamingError::Length(text.len()));
        }
        let is_valid = |ch: char| ch.is_ascii_alphanumeric() || matches!(ch, '_' | '.');
        if first.is_ascii_digit() || !text.chars().all(is_valid) {
            return Err(NamingError::Characters(text.to_owned()));
        }
        Ok(text.replace('.', "_"))
    }

    /// Returns `name` with the prefix.
    pub(super) fn full_name(&self, name: &str) -> String {
        format!("{}_{name}", self.prefix)
    }

    /// Returns whether the filter exports the metric with this full name.
    pub(super) fn allows(&self, name: &str) -> bool {
        let matching = self.rules.iter().filter(|rule| name.starts_with(&rule.prefix));
        // The longest prefix wins. On a tie, `!allow` ranks the hiding rule higher.
        let winner = matching.max_by_key(|rule| (rule.prefix.len(), !rule.allow));
        winner.map_or(self.filter_default, |rule| rule.allow)
    }
}

impl FromStr for FilterRule {
    type Err = NamingError;

    fn from_str(text: &str) -> Result<Self, NamingError> {
        let Some(prefix) = text.strip_prefix(['+', '-']) else {
            return Err(NamingError::Sign(text.to_owned()));
        };
        let allow = text.starts_with('+');
        let prefix = Naming::validate_prefix(prefix)?;
        Ok(Self { allow, prefix })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn naming(rules: &[&str], filter_default: bool) -> Naming {
        Naming {
            rules: rules.iter().map(|rule| rule.parse().unwrap()).collect(),
            filter_default,
            ..Naming::default()
        }
    }

    #[test]
    fn longest_rule_wins() {
        let naming = naming(&["-herald.dns", "+herald.dns.query", "-herald.dns.query_s"], true);
        assert!(naming.allows("herald_http_requests"));
        assert!(!naming.allows("herald_dns_shed"));
        assert!(naming.allows("herald_dns_query"));
        assert!(!naming.allows("herald_dns_query_seconds"));
    }

    #[test]
    fn hiding_rule_wins_a_tie() {
        assert!(!naming(&["+herald", "-herald"], true).allows("herald_x"));
        assert!(!naming(&["-herald", "+herald"], true).allows("herald_x"));
    }

    #[test]
    fn unmatched_metric_follows_default() {
        assert!(!naming(&["+herald_dns"], false).allows("herald_http"));
        assert!(naming(&["+herald_dns"], false).allows("herald_dns_shed"));
    }

    #[test]
    fn invalid_rules_and_prefixes_are_rejected() {
        let error = |text: &str| text.parse::<FilterRule>().unwrap_err().to_string();
        assert_eq!(error("herald"), "rule \"herald\" must begin with '+' (show) or '-' (hide)");
        assert_eq!(error("+"), "a prefix must not be empty");
        assert!(error("-a b").contains("\"a b\" must consist of"));
        assert!(Naming::validate_prefix("9a").is_err());
        assert_eq!(Naming::validate_prefix("a.b").unwrap(), "a_b");
        let long = "a".repeat(129);
        let error = Naming::validate_prefix(&long).unwrap_err().to_string();
        assert_eq!(error, "prefix has 129 bytes, at most 128 are allowed");
    }
}
