//! Truncates untrusted text to a bounded length.

use std::borrow::Cow;

const ELLIPSIS: &str = "…";

/// Returns the longest prefix of `text` that fits the byte limit and ends on a character boundary.
pub fn truncate_utf8(text: &str, max_bytes: usize) -> &str {
    let mut ends = (0..=max_bytes.min(text.len())).rev();
    ends.find_map(|end| text.get(..end)).unwrap_or_default()
}

/// Shortens text for people to the byte limit, which must be at least 3. Text that was cut ends with
/// `…`, so that `db:5432` is never mistaken for `db:543`.
pub fn ellipsize(text: &str, max_bytes: usize) -> Cow<'_, str> {
    if text.len() <= max_bytes {
        return Cow::Borrowed(text);
    }
    let start = truncate_utf8(text, max_bytes.saturating_sub(ELLIPSIS.len()));
    Cow::Owned(format!("{start}{ELLIPSIS}"))
}

/// Converts bytes to a string that fits the byte limit, replacing invalid UTF-8.
pub fn truncate_lossy(bytes: &[u8], max_bytes: usize) -> String {
    let text = String::from_utf8_lossy(bytes);
    // Truncate after converting: a replacement character is longer than the byte it replaces.
    truncate_utf8(&text, max_bytes).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cut_is_marked_within_the_limit() {
        assert_eq!(ellipsize("db:5432", 7), "db:5432");
        assert_eq!(ellipsize("db:5432", 6), "db:…");
        assert_eq!(ellipsize("üüüü", 6), "ü…");
    }
}
