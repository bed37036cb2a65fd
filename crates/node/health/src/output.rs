//! Truncates check output.

use herald_types::excerpt::truncate_utf8;

/// Truncates `text` to `max_bytes` at a character boundary, and appends a note of how much was
/// captured.
pub(super) fn truncate(text: &str, max_bytes: usize) -> Box<str> {
    if text.len() <= max_bytes {
        return text.into();
    }
    let captured = truncate_utf8(text, max_bytes);
    let captured_bytes = captured.len();
    let total_bytes = text.len();
    format!("{captured} ... (captured {captured_bytes} of {total_bytes} bytes)").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_output_ends_with_truncation_note() {
        assert_eq!(*truncate(&"x".repeat(4096), 4096), "x".repeat(4096));
        assert_eq!(
            *truncate(&"x".repeat(6000), 4096),
            format!("{} ... (captured 4096 of 6000 bytes)", "x".repeat(4096))
        );
    }

    #[test]
    fn truncates_at_char_boundary() {
        assert_eq!(*truncate("a\u{e9}", 2), *"a ... (captured 1 of 3 bytes)");
        assert_eq!(*truncate("abc", 0), *" ... (captured 0 of 3 bytes)");
    }
}
