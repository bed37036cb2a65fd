//! The arguments of a provider, in go-discover's syntax: `key=value`, separated by spaces. A key or
//! value that has a space or `=` is written in double quotes, within which `\` escapes.

use std::cmp::Reverse;
use std::collections::BTreeMap;

/// An entry of `retry_join` is malformed. An error identifies an argument by its position, counted
/// from 1. It never shows the key, because a misplaced quote can turn part of a secret into a key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    /// Nothing follows `exec=`.
    #[error("exec= needs a program that prints addresses")]
    NoProgram,
    /// The argument `provider` is missing or empty.
    #[error("provider= needs the name of a provider, such as aws")]
    NoProvider,
    /// The provider is `k8s`, which the command of go-discover lacks.
    #[error("provider=k8s is not supported: write the name of the servers' headless Service")]
    Kubernetes,
    /// The argument at this position does not have the form `key=value`.
    #[error(
        "argument {0} is not of the form key=value: write a value that has a space or '=' in \
         double quotes"
    )]
    Malformed(usize),
    /// The argument at this position has the key of an earlier one.
    #[error("argument {0} repeats an earlier key")]
    Repeated(usize),
}

/// Values by name: the arguments of an entry, or the process's environment.
pub(crate) struct Arguments(BTreeMap<String, String>);

impl Arguments {
    pub(crate) fn parse(entry: &str) -> Result<Self, ParseError> {
        let mut values = BTreeMap::new();
        let mut rest = entry.trim();
        while !rest.is_empty() {
            let position = values.len() + 1;
            let key = take_text(&mut rest).ok_or(ParseError::Malformed(position))?;
            let after_equals = rest.strip_prefix('=').ok_or(ParseError::Malformed(position))?;
            rest = after_equals.trim_start();
            let value = take_text(&mut rest).ok_or(ParseError::Malformed(position))?;
            if values.insert(key, value).is_some() {
                return Err(ParseError::Repeated(position));
            }
        }
        Ok(Self(values))
    }

    /// Returns the environment variables that are valid UTF-8.
    pub(crate) fn from_environment() -> Self {
        let variables = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        Self(variables.collect())
    }

    /// Returns the value of `name`, or `None` if that value is missing or empty.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// Returns whether `name` has the value `expected`, ignoring ASCII case.
    pub(crate) fn has(&self, name: &str, expected: &str) -> bool {
        self.get(name).is_some_and(|value| value.eq_ignore_ascii_case(expected))
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Returns `text` with `***` in place of each argument's value, other than the provider's name.
    /// A value is also replaced where it is escaped as in a quoted string or a URL's query.
    pub(crate) fn redact(&self, text: &str) -> String {
        let mut secrets: Vec<String> = Vec::new();
        for (name, value) in &self.0 {
            if name != "provider" && !value.is_empty() {
                secrets.push(value.clone());
                secrets.push(value.escape_debug().to_string());
                secrets.push(url::form_urlencoded::byte_serialize(value.as_bytes()).collect());
            }
        }
        // Replace the longest first, because one value may contain another.
        secrets.sort_by_key(|secret| Reverse(secret.len()));
        let mut redacted = text.to_owned();
        for secret in &secrets {
            redacted = redacted.replace(secret.as_str(), "***");
        }
        redacted
    }
}

/// Removes a key or value, and the spaces after it, from the start of `rest`. Returns it without
/// its quotes, or `None` if it is missing or its quoting is malformed.
fn take_text(rest: &mut &str) -> Option<String> {
    let input = *rest;
    if input.starts_with('"') {
        // go-discover reads a quoted text as a Go string. Parse it as a JSON string, whose escapes
        // include all that an argument needs.
        let mut strings = serde_json::Deserializer::from_str(input).into_iter::<String>();
        let text = strings.next()?.ok()?;
        *rest = input.get(strings.byte_offset()..)?.trim_start();
        return Some(text);
    }

    let end = input.find([' ', '=']).unwrap_or(input.len());
    let (text, after) = input.split_at(end);
    if text.is_empty() {
        return None;
    }
    *rest = after.trim_start();
    Some(text.trim_end().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_protect_spaces_and_equals_signs() {
        let entry = r#" a=1  b = "x y=\"z\\" "c d"=/+ e="" "#;
        let arguments = Arguments::parse(entry).unwrap();
        assert_eq!(arguments.get("a"), Some("1"));
        assert_eq!(arguments.get("b"), Some(r#"x y="z\"#));
        assert_eq!(arguments.get("c d"), Some("/+"));
        assert_eq!(arguments.get("e"), None);
    }

    #[test]
    fn malformed_argument_is_named_by_its_position() {
        for (entry, expected) in [
            ("a=1 b", ParseError::Malformed(2)),
            ("a=1 b=", ParseError::Malformed(2)),
            // An unquoted value ends at `=`, so a second argument without a key seems to follow.
            ("a=secret==", ParseError::Malformed(2)),
            (r#"a="secret"#, ParseError::Malformed(1)),
            ("a=1 a=2", ParseError::Repeated(2)),
        ] {
            assert_eq!(Arguments::parse(entry).err(), Some(expected), "{entry}");
        }
    }
}
