//! Errors in documents, worded either for configuration files or for HTTP clients.

use std::fmt;

use super::tree::Place;

/// An error in one value. Displays in the form for files: `web.json:3: service.port: …`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    pub(super) place: Place,
    /// The dot-separated key path to the value.
    pub(super) path: String,
    pub(super) complaint: Complaint,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Complaint {
    /// The last key of the path is unknown. Holds a suggested correction, if any.
    UnknownKey(Option<String>),
    Other(String),
}

impl Problem {
    /// Creates a problem for the value or key at a source location.
    pub fn at(place: Place, message: impl Into<String>) -> Self {
        Self {
            place,
            path: String::new(),
            complaint: Complaint::Other(message.into()),
        }
    }

    /// Creates a problem for the value of `key`, without a source location.
    pub fn about(key: &str, message: impl Into<String>) -> Self {
        Self::at(Place::default(), message).below(key)
    }

    /// Prepends `key` to the path.
    #[must_use]
    pub fn below(mut self, key: &str) -> Self {
        self.path = joined(key, &self.path);
        self
    }

    /// Orders problems by line. Within a line, unknown and outer keys come first, since they may
    /// explain the others.
    pub(super) fn rank(&self) -> impl Ord + use<> {
        let is_known = matches!(self.complaint, Complaint::Other(_));
        let position = self.place.0.as_ref().map(|origin| origin.position);
        (
            self.place.line(),
            is_known,
            self.path.contains('.'),
            position,
        )
    }

    /// Formats the problem as Consul does for a request body.
    pub fn in_body(&self) -> String {
        match (&self.complaint, &*self.path) {
            (Complaint::UnknownKey(None), path) => format!("json: unknown field \"{path}\""),
            (Complaint::UnknownKey(Some(meant)), path) => {
                format!("json: unknown field \"{path}\", did you mean \"{meant}\"?")
            }
            (Complaint::Other(message), "") => message.clone(),
            (Complaint::Other(message), path) => format!("field {path}: {message}"),
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.place.source().is_some() {
            write!(formatter, "{}: ", self.place)?;
        }
        match (&self.complaint, &*self.path) {
            (Complaint::UnknownKey(None), key) => write!(formatter, "invalid config key {key}"),
            (Complaint::UnknownKey(Some(meant)), key) => {
                write!(formatter, "invalid config key {key}, did you mean {meant}?")
            }
            (Complaint::Other(message), "") => formatter.write_str(message),
            (Complaint::Other(message), key) => write!(formatter, "{key}: {message}"),
        }
    }
}

impl std::error::Error for Problem {}

/// Joins two path segments, either of which may be empty.
pub(super) fn joined(outer: &str, inner: &str) -> String {
    let has_both = !outer.is_empty() && !inner.is_empty();
    [outer, if has_both { "." } else { "" }, inner].concat()
}

/// Returns the name with the smallest edit distance from `word`, if a typo is plausible: the
/// distance is at most a third of the word's length, or 1. Ignores ASCII case.
pub fn nearest<'a>(word: &str, names: &[&'a str]) -> Option<&'a str> {
    let word = word.to_ascii_lowercase();
    let length = word.chars().count();
    let limit = (length / 3).max(1);
    names
        .iter()
        // A request can hold a very long word, and the distance costs the product of both lengths.
        .filter(|name| name.chars().count().abs_diff(length) <= limit)
        .map(|name| {
            (
                strsim::osa_distance(&word, &name.to_ascii_lowercase()),
                *name,
            )
        })
        .filter(|(edits, _)| *edits <= limit)
        .min_by_key(|(edits, _)| *edits)
        .map(|(_, name)| name)
}

/// Quotes at most 64 characters of `text`, for error messages.
pub fn cut(text: &str) -> String {
    format!("\"{}\"", shown(text))
}

/// Returns at most 64 characters of `text` with control characters escaped, for error messages.
pub fn shown(text: &str) -> String {
    let mut characters = text.chars();
    let mut shown: String = characters
        .by_ref()
        .take(64)
        .flat_map(char::escape_debug)
        .collect();
    if characters.next().is_some() {
        shown.push('…');
    }
    shown
}

#[cfg(test)]
mod tests {
    use strsim::osa_distance as distance;

    use super::*;

    #[test]
    fn edits_are_counted() {
        assert_eq!(distance("", "abc"), 3);
        assert_eq!(distance("dns_config", "dns_confg"), 1);
        assert_eq!(distance("serevr", "server"), 1);
        assert_eq!(distance("kitten", "sitting"), 3);
    }

    #[test]
    fn the_nearest_name_is_found_and_far_ones_are_not_guessed() {
        let names = ["datacenter", "data_dir", "server"];
        assert_eq!(nearest("datacentre", &names), Some("datacenter"));
        assert_eq!(nearest("Serevr", &names), Some("server"));
        assert_eq!(nearest("bogus_key", &names), None);
    }
}
