//! Validates keys.
//!
//! **Invariant**: a key is stored exactly as given. `a//b`, `/a/b` and `a/./b` are not normalized
//! to `a/b`, because keys built from URLs or base64 contain such segments.

use herald_document::quote_truncated;

/// Maximum length of a key, in bytes.
const MAX_KEY_BYTES: usize = 4_096;

/// An invalid key. No state changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The key is empty.
    #[error("Must provide key")]
    Missing,
    /// The key has this many bytes, which is too many.
    #[error("Invalid key: it has {0} bytes, at most {MAX_KEY_BYTES} are allowed")]
    Length(usize),
    /// The key, shown here in quotes, has a forbidden character.
    #[error("Invalid key {0}: it must be UTF-8, without NUL and U+FFFD")]
    Character(String),
}

/// Checks that `key` can be stored.
///
/// # Errors
/// [`KeyError`].
pub fn validate(key: &str) -> Result<(), KeyError> {
    if key.is_empty() {
        return Err(KeyError::Missing);
    }
    // The request decoders replace invalid UTF-8 with U+FFFD, so rejecting that character also
    // rejects invalid UTF-8.
    if key.contains(['\0', '\u{fffd}']) {
        return Err(KeyError::Character(quote_truncated(key)));
    }
    if key.len() > MAX_KEY_BYTES {
        return Err(KeyError::Length(key.len()));
    }
    Ok(())
}
