//! Truncates untrusted text to a bounded length.

/// Returns the longest prefix of `text` that fits the byte limit and ends on a character boundary.
pub fn head(text: &str, octets_max: usize) -> &str {
    let mut ends = (0..=octets_max.min(text.len())).rev();
    ends.find_map(|end| text.get(..end)).unwrap_or_default()
}

/// Converts bytes to a string that fits the byte limit, replacing invalid UTF-8.
pub fn text(octets: &[u8], octets_max: usize) -> String {
    let text = String::from_utf8_lossy(octets);
    // Truncate after converting: a replacement character is longer than the byte it replaces.
    head(&text, octets_max).to_owned()
}
