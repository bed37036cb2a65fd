//! Validates keys.
//!
//! **Invariant**: a key is stored exactly as given. `a//b`, `/a/b` and `a/./b` are not `a/b`: keys made
//! of URLs or base64 have such segments.

use herald_base::document::cut;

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
}

/// Checks that `key` can be stored.
pub(super) fn validate(key: &str) -> Result<(), KeyError> {
    match key.len() {
        0 => Err(KeyError::Missing),
        // Decoders put U+FFFD in the place of octets that are no UTF-8.
        _ if key.contains(['\0', '\u{fffd}']) => Err(KeyError::Character(cut(key))),
        1..=KEY_OCTETS_MAX => Ok(()),
        octets => Err(KeyError::Length(octets)),
    }
}
