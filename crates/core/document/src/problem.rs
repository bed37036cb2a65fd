//! Errors in documents, worded either for configuration files or for HTTP clients.

use std::fmt;

use super::tree::SourceLocation;

/// Maximum number of characters of the input that an error message quotes.
const MAX_QUOTED_CHARS: usize = 64;

/// An error in one value. Displays in the form for files: `web.json:3: service.port: …`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    pub(super) location: SourceLocation,
    /// The dot-separated key path to the value.
    pub(super) path: String,
    pub(super) kind: ProblemKind,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ProblemKind {
    /// The last key of the path is unknown. Holds a suggested correction, if any.
    UnknownKey(Option<String>),
    Other(String),
}

impl Problem {
    /// Creates a problem for the value or key at a source location.
    pub fn at(location: SourceLocation, message: impl Into<String>) -> Self {
        Self { location, path: String::new(), kind: ProblemKind::Other(message.into()) }
    }

    /// Creates a problem for the value of `key`, without a source location.
    pub fn for_key(key: &str, message: impl Into<String>) -> Self {
        Self::at(SourceLocation::default(), message).with_parent(key)
    }

    /// Prepends `key` to the path.
    #[must_use]
    pub fn with_parent(mut self, key: &str) -> Self {
        self.path = join_path(key, &self.path);
        self
    }

    /// Orders problems by line. Within a line, the problems that concern an unknown key or a
    /// top-level key come first, since they may explain the other problems.
    pub(super) fn sort_key(&self) -> impl Ord + use<> {
        // `false` sorts before `true`.
        let is_known = matches!(self.kind, ProblemKind::Other(_));
        let position = self.location.0.as_ref().map(|origin| origin.position);
        let is_nested = self.path.contains('.');
        (self.location.line(), is_known, is_nested, position)
    }

    /// Formats the problem as Consul does for a request body.
    pub fn to_http_message(&self) -> String {
        match (&self.kind, &*self.path) {
            (ProblemKind::UnknownKey(None), path) => format!("json: unknown field \"{path}\""),
            (ProblemKind::UnknownKey(Some(suggestion)), path) => {
                format!("json: unknown field \"{path}\", did you mean \"{suggestion}\"?")
            }
            (ProblemKind::Other(message), "") => message.clone(),
            (ProblemKind::Other(message), path) => format!("field {path}: {message}"),
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.location.source().is_some() {
            write!(formatter, "{}: ", self.location)?;
        }
        match (&self.kind, &*self.path) {
            (ProblemKind::UnknownKey(None), key) => write!(formatter, "invalid config key {key}"),
            (ProblemKind::UnknownKey(Some(suggestion)), key) => {
                write!(formatter, "invalid config key {key}, did you mean {suggestion}?")
            }
            (ProblemKind::Other(message), "") => formatter.write_str(message),
            (ProblemKind::Other(message), key) => write!(formatter, "{key}: {message}"),
        }
    }
}

impl std::error::Error for Problem {}

/// Joins two path segments with a dot. Either segment may be empty.
pub(super) fn join_path(outer: &str, inner: &str) -> String {
    let separator = if outer.is_empty() || inner.is_empty() { "" } else { "." };
    [outer, separator, inner].concat()
}

/// Returns the name with the smallest edit distance from `word`, ignoring ASCII case. Returns
/// `None` if a typo is implausible, because the distance exceeds both 1 and a third of the word's
/// length.
pub fn closest_match<'a>(word: &str, names: &[&'a str]) -> Option<&'a str> {
    let word = word.to_ascii_lowercase();
    let length = word.chars().count();
    let limit = (length / 3).max(1);
    let distance = |name: &str| strsim::osa_distance(&word, &name.to_ascii_lowercase());
    names
        .iter()
        // Compare the lengths first: a request can hold a very long word, and computing the
        // distance takes time proportional to the product of both lengths.
        .filter(|name| name.chars().count().abs_diff(length) <= limit)
        .map(|&name| (distance(name), name))
        .filter(|(edits, _)| *edits <= limit)
        .min_by_key(|(edits, _)| *edits)
        .map(|(_, name)| name)
}

/// Quotes at most 64 characters of `text`, for error messages.
pub fn quote_truncated(text: &str) -> String {
    format!("\"{}\"", escape_truncated(text))
}

/// Returns at most 64 characters of `text` with control characters escaped, for error messages.
pub fn escape_truncated(text: &str) -> String {
    let mut characters = text.chars();
    let head = characters.by_ref().take(MAX_QUOTED_CHARS);
    let mut escaped: String = head.flat_map(char::escape_debug).collect();
    if characters.next().is_some() {
        escaped.push('…');
    }
    escaped
}

#[cfg(test)]
mod tests {
    use strsim::osa_distance as distance;

    use super::*;

    #[test]
    fn edit_distance_counts_transpositions_once() {
        assert_eq!(distance("", "abc"), 3);
        assert_eq!(distance("dns_config", "dns_confg"), 1);
        assert_eq!(distance("serevr", "server"), 1);
        assert_eq!(distance("kitten", "sitting"), 3);
    }

    #[test]
    fn suggests_only_close_names() {
        let names = ["datacenter", "data_dir", "server"];
        assert_eq!(closest_match("datacentre", &names), Some("datacenter"));
        assert_eq!(closest_match("Serevr", &names), Some("server"));
        assert_eq!(closest_match("bogus_key", &names), None);
    }
}
