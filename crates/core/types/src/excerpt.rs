//! Truncates untrusted text to a bounded length.

/// Returns the longest prefix of `text` that fits the byte limit and ends on a character boundary.
pub fn truncate_utf8(text: &str, max_bytes: usize) -> &str {
    let mut ends = (0..=max_bytes.min(text.len())).rev();
    ends.find_map(|end| text.get(..end)).unwrap_or_default()
}

/// Converts bytes to a string that fits the byte limit, replacing invalid UTF-8.
pub fn truncate_lossy(bytes: &[u8], max_bytes: usize) -> String {
    let text = String::from_utf8_lossy(bytes);
    // Truncate after converting: a replacement character is longer than the byte it replaces.
    truncate_utf8(&text, max_bytes).to_owned()
}
