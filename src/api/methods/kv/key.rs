//! Validates keys and prefixes, and gives each its one spelling.
//!
//! HTTP clients and proxies clean `//`, `/./` and `/../` out of a path, so no key has them.

use std::borrow::Cow;

use crate::document::cut;

/// Longest key, in octets.
const KEY_OCTETS_MAX: usize = 4_096;

/// The reason why a text is no key. Nothing changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum KeyError {
    #[error("Must provide key")]
    Missing,
    #[error("Invalid key: it has {0} octets, at most {KEY_OCTETS_MAX} are allowed")]
    Length(usize),
    #[error("Invalid key {0}: it must be UTF-8, without NUL and U+FFFD")]
    Character(String),
    #[error(
        "Invalid prefix {0}: its last segment is empty, . or .., so it would name a wider tree"
    )]
    Wider(String),
}

/// Gives the key that `text` names.
pub(super) fn key(text: &str) -> Result<Cow<'_, str>, KeyError> {
    let key = match text.rsplit('/').next() {
        // As in a path, dots at the end name the parent, without its slash.
        Some("." | "..") => {
            let parent = clean(&format!("{text}/")).into_owned();
            parent.trim_end_matches('/').to_owned().into()
        }
        _ => clean(text),
    };
    match key.len() {
        0 => Err(KeyError::Missing),
        // Decoders put U+FFFD in the place of octets that are no UTF-8.
        _ if key.contains(['\0', '\u{fffd}']) => Err(KeyError::Character(cut(text))),
        1..=KEY_OCTETS_MAX => Ok(key),
        octets => Err(KeyError::Length(octets)),
    }
}

/// Gives the prefix of a tree that is to be deleted. A slip such as `app/$UNSET/` must not delete `app/`.
pub(super) fn tree(text: &str) -> Result<Cow<'_, str>, KeyError> {
    let last = text
        .strip_suffix('/')
        .and_then(|rest| rest.rsplit('/').next());
    if matches!(last, Some("" | "." | "..")) {
        return Err(KeyError::Wider(cut(text)));
    }
    Ok(clean(text))
}

/// Cleans the segments before the last slash. The rest may be the beginning of any name.
pub(in crate::api) fn clean(text: &str) -> Cow<'_, str> {
    let Some((segments, last)) = text.rsplit_once('/') else {
        return text.into();
    };
    if !segments.split('/').any(|it| matches!(it, "" | "." | "..")) {
        return text.into();
    }
    let mut kept = Vec::new();
    for segment in segments.split('/') {
        match segment {
            "" | "." => {}
            ".." => drop(kept.pop()),
            _ => kept.push(segment),
        }
    }
    kept.push(last);
    kept.join("/").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_has_one_spelling() {
        for (text, cleaned) in [
            ("a", "a"),
            ("a/", "a/"),
            ("/ls//x", "ls/x"),
            ("a/./b/../c//", "a/c/"),
            ("a/b/..", "a"),
            ("a/.", "a"),
            ("../a/.b/...", "a/.b/..."),
        ] {
            assert_eq!(key(text).unwrap(), cleaned);
            assert_eq!(key(cleaned).unwrap(), cleaned);
        }
        for text in ["", "/", ".", "a/.."] {
            assert_eq!(key(text), Err(KeyError::Missing));
        }
    }

    #[test]
    fn cleaning_does_not_widen_a_deletion() {
        assert_eq!(tree("").unwrap(), "");
        assert_eq!(tree("a//..").unwrap(), "a/..");
        for text in ["/", "//", "a//", "p/a/../", "./"] {
            assert!(matches!(tree(text), Err(KeyError::Wider(_))), "{text}");
        }
    }
}
