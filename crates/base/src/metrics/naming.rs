//! Metric name prefix and export filter (`telemetry.metrics_prefix`, `.prefix_filter`,
//! `.filter_default`).

use crate::document::keys;

use std::str::FromStr;

/// Maximum length of a prefix or rule, in bytes.
const OCTETS_MAX: usize = 128;

keys! {
    /// The metric name prefix and export filter.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Naming {
        /// Prefix of herald's own metric names, joined with `_`.
        prefix: String = "herald".to_owned()
            => key_with("telemetry.metrics_prefix", |prefix| {
                prefix.parse("a prefix as a string", Naming::validate_prefix)
            })
                .shown("Telemetry.MetricsPrefix"),
        /// Rules that export (`+prefix`) or hide (`-prefix`) metrics. The longest matching rule
        /// wins; on a tie, the metric is hidden.
        rules: Vec<Rule>
            => key_with("telemetry.prefix_filter", |rules| {
                rules.list(|rule| rule.parse("a rule such as \"-herald.http\"", str::parse))
            }),
        /// Whether to export metrics that match no rule of `telemetry.prefix_filter`.
        otherwise: bool = true => key("telemetry.filter_default").shown("Telemetry.FilterDefault"),
    }
}

/// A filter rule that exports (`+name`) or hides (`-name`) metrics by prefix. Dots stand for `_`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    show: bool,
    start: String,
}

/// An invalid metric prefix or filter rule.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NamingError {
    /// The rule starts with neither `+` nor `-`.
    #[error("rule {text:?} must begin with '+' (show) or '-' (hide)")]
    Sign {
        /// The rule.
        text: String,
    },
    /// The prefix is empty, or nothing follows the sign.
    #[error("a prefix must not be empty")]
    Empty,
    /// The prefix is too long.
    #[error("prefix has {octets} octets, at most {OCTETS_MAX} are allowed")]
    Length {
        /// Its length.
        octets: usize,
    },
    /// The prefix has characters that are invalid in a metric name.
    #[error(
        "prefix {text:?} must consist of letters, digits, '_' and '.', and not begin with a digit"
    )]
    Characters {
        /// The prefix.
        text: String,
    },
}

impl Naming {
    /// Validates a prefix and returns it with dots replaced by `_`.
    ///
    /// # Errors
    /// [`NamingError`].
    pub fn validate_prefix(text: &str) -> Result<String, NamingError> {
        let first = text.chars().next().ok_or(NamingError::Empty)?;
        if text.len() > OCTETS_MAX {
            let octets = text.len();
            return Err(NamingError::Length { octets });
        }
        let fits = |letter: char| letter.is_ascii_alphanumeric() || matches!(letter, '_' | '.');
        if first.is_ascii_digit() || !text.chars().all(fits) {
            let text = text.to_owned();
            return Err(NamingError::Characters { text });
        }
        Ok(text.replace('.', "_"))
    }

    /// Returns `name` with the prefix.
    pub(super) fn full(&self, name: &str) -> String {
        format!("{}_{name}", self.prefix)
    }

    /// Returns whether the filter exports the metric with this full name.
    pub(super) fn shows(&self, name: &str) -> bool {
        let fitting = self
            .rules
            .iter()
            .filter(|rule| name.starts_with(&rule.start));
        let decisive = fitting.max_by_key(|rule| (rule.start.len(), !rule.show));
        decisive.map_or(self.otherwise, |rule| rule.show)
    }
}

impl FromStr for Rule {
    type Err = NamingError;
    fn from_str(text: &str) -> Result<Self, NamingError> {
        let (show, start) = match (text.strip_prefix('+'), text.strip_prefix('-')) {
            (Some(start), _) => (true, start),
            (_, Some(start)) => (false, start),
            _ => {
                let text = text.to_owned();
                return Err(NamingError::Sign { text });
            }
        };
        let start = Naming::validate_prefix(start)?;
        Ok(Self { show, start })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn naming(rules: &[&str], otherwise: bool) -> Naming {
        Naming {
            rules: rules.iter().map(|rule| rule.parse().unwrap()).collect(),
            otherwise,
            ..Naming::default()
        }
    }

    #[test]
    fn the_longest_rule_decides() {
        let naming = naming(
            &["-herald.dns", "+herald.dns.query", "-herald.dns.query_s"],
            true,
        );
        assert!(naming.shows("herald_http_requests"));
        assert!(!naming.shows("herald_dns_shed"));
        assert!(naming.shows("herald_dns_query"));
        assert!(!naming.shows("herald_dns_query_seconds"));
    }

    #[test]
    fn of_two_equal_rules_the_one_that_hides_decides() {
        assert!(!naming(&["+herald", "-herald"], true).shows("herald_x"));
        assert!(!naming(&["-herald", "+herald"], true).shows("herald_x"));
    }

    #[test]
    fn what_no_rule_fits_follows_the_default() {
        assert!(!naming(&["+herald_dns"], false).shows("herald_http"));
        assert!(naming(&["+herald_dns"], false).shows("herald_dns_shed"));
    }

    #[test]
    fn bad_rules_and_prefixes_are_named() {
        let error = |text: &str| text.parse::<Rule>().unwrap_err().to_string();
        assert_eq!(
            error("herald"),
            "rule \"herald\" must begin with '+' (show) or '-' (hide)"
        );
        assert_eq!(error("+"), "a prefix must not be empty");
        assert!(error("-a b").contains("\"a b\" must consist of"));
        assert!(Naming::validate_prefix("9a").is_err());
        assert_eq!(Naming::validate_prefix("a.b").unwrap(), "a_b");
        let long = "a".repeat(129);
        let error = Naming::validate_prefix(&long).unwrap_err().to_string();
        assert_eq!(error, "prefix has 129 octets, at most 128 are allowed");
    }
}
