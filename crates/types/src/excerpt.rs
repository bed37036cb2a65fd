//! Cuts what others wrote to a bounded text.

/// Gives the whole characters among the first `octets_max` octets of `text`.
pub fn head(text: &str, octets_max: usize) -> &str {
    let mut ends = (0..=octets_max.min(text.len())).rev();
    ends.find_map(|end| text.get(..end)).unwrap_or_default()
}

/// Makes of octets a text of at most `octets_max` octets; what is no UTF-8 is replaced.
pub fn text(octets: &[u8], octets_max: usize) -> String {
    let text = String::from_utf8_lossy(octets);
    // A replacement is longer than what it replaces.
    head(&text, octets_max).to_owned()
}
