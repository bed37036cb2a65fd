//! Escapes untrusted text for the terminal. Names, tags, check output and log lines may contain
//! characters that move the cursor, set the title or ring the bell. They are printed as Rust
//! escapes, so that the terminal never interprets them.

use std::borrow::Cow;
use std::collections::BTreeMap;

use itertools::Itertools;
use serde_json::Value;

use herald_runtime::log::is_terminal_control;
use herald_wire::json;

/// Drops the fractional seconds from an RFC 3339 time in UTC.
pub(super) fn truncate_to_seconds(time: &str) -> String {
    match time.split_once('.') {
        Some((whole_seconds, _)) => format!("{whole_seconds}Z"),
        None => time.to_owned(),
    }
}

/// Formats Unix milliseconds as an RFC 3339 time in whole seconds. Zero gives an empty string.
pub(super) fn format_time(milliseconds: u64) -> String {
    truncate_to_seconds(&json::time(&milliseconds).unwrap_or_default())
}

/// Formats a start time, or `unknown` if there is none.
pub(super) fn format_since(time: Option<&str>) -> String {
    time.map_or_else(|| "unknown".to_owned(), truncate_to_seconds)
}

/// Marks a `list` from which `omitted` items have been cut.
pub(super) fn with_omitted(list: String, omitted: u64) -> String {
    if omitted == 0 { list } else { format!("{list} and {omitted} more") }
}

/// Returns the items of a JSON list, or none if `value` is not a list.
pub(super) fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Escapes `text` to a single line. Control characters, line separators and bidirectional controls
/// become `\n` or `\u{1b}` escapes.
pub(super) fn escape(text: &str) -> Cow<'_, str> {
    escape_except(text, &[])
}

/// Escapes a line, but preserves its tabs.
pub(super) fn escape_except_tabs(text: &str) -> Cow<'_, str> {
    escape_except(text, &['\t'])
}

/// Escapes multi-line text, but preserves newlines and tabs.
pub(super) fn escape_lines(text: &str) -> Cow<'_, str> {
    escape_except(text, &['\n', '\t'])
}

/// Formats the entries of `map` as `key=value`, joined by `separator`.
pub(super) fn format_pairs(map: &BTreeMap<String, String>, separator: &str) -> String {
    map.iter().map(|(key, value)| format!("{key}={value}")).join(separator)
}

fn escape_except<'a>(text: &'a str, preserved: &[char]) -> Cow<'a, str> {
    let needs_escape = |ch: char| is_terminal_control(ch) && !preserved.contains(&ch);
    if !text.contains(needs_escape) {
        return Cow::Borrowed(text);
    }
    // An escape is longer than its character, so leave some spare capacity.
    let mut escaped = String::with_capacity(text.len() + 16);
    for ch in text.chars() {
        if needs_escape(ch) {
            escaped.extend(ch.escape_default());
        } else {
            escaped.push(ch);
        }
    }
    Cow::Owned(escaped)
}

/// Maximum length of a UTF-8 character, in bytes.
const MAX_UTF8_BYTES: usize = 4;

/// Escapes text that arrives in chunks, which may end in the middle of a character.
#[derive(Debug, Default)]
pub(super) struct StreamEscaper {
    /// An incomplete trailing character: fewer than [`MAX_UTF8_BYTES`] bytes.
    partial: Vec<u8>,
}

impl StreamEscaper {
    /// Appends the chunk `bytes`, and returns the escaped text of the characters that are now
    /// complete. Invalid UTF-8 becomes the replacement character.
    pub(super) fn escape_lines(&mut self, bytes: &[u8]) -> String {
        // Prepend the incomplete character that the previous chunk ended with.
        let mut buffer = std::mem::take(&mut self.partial);
        buffer.extend_from_slice(bytes);

        let mut output = String::with_capacity(buffer.len());
        // Each piece is valid text, followed by the bytes of at most one invalid sequence.
        let mut pieces = buffer.utf8_chunks().peekable();
        while let Some(piece) = pieces.next() {
            output += &escape_lines(piece.valid());

            let invalid = piece.invalid();
            if invalid.is_empty() {
                continue;
            }
            // Only an incomplete sequence at the very end of the buffer can be completed by the
            // next call.
            let is_last_piece = pieces.peek().is_none();
            if is_last_piece && is_incomplete_character(invalid) {
                self.partial = invalid.to_vec();
            } else {
                output.push(char::REPLACEMENT_CHARACTER);
            }
        }
        output
    }
}

/// Returns whether more bytes could turn `bytes` into one UTF-8 character.
fn is_incomplete_character(bytes: &[u8]) -> bool {
    // `error_len` is `None` if the input ends in the middle of a character.
    bytes.len() < MAX_UTF8_BYTES
        && std::str::from_utf8(bytes).is_err_and(|error| error.error_len().is_none())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_is_shown_in_whole_seconds_if_it_is_known() {
        assert_eq!(format_time(61_999), "1970-01-01T00:01:01Z");
        assert_eq!(format_time(0), "");
    }

    #[test]
    fn terminal_control_characters_are_escaped() {
        for (text, output) in [
            ("web-1 ünï \\n", "web-1 ünï \\n"),
            ("a\u{1b}[31mred", "a\\u{1b}[31mred"),
            ("\u{7}\0\u{7f}", "\\u{7}\\u{0}\\u{7f}"),
            ("two\r\nlines\t", "two\\r\\nlines\\t"),
            // U+009B is the one-character form of `ESC [`.
            ("\u{9b}2J", "\\u{9b}2J"),
            // A right-to-left override and a line separator.
            ("a\u{202e}b\u{2028}", "a\\u{202e}b\\u{2028}"),
        ] {
            assert_eq!(escape(text), output);
        }
        assert_eq!(escape_except_tabs("a\tb\n"), "a\tb\\n");
        assert_eq!(escape_lines("a\n\tb\r\u{1b}c\n"), "a\n\tb\\r\\u{1b}c\n");
    }

    #[test]
    fn chunked_escaping_matches_whole_text() {
        let text = "ü\u{1b}[0m \u{9b}€\n😀\n";
        for size in 1..text.len() {
            let mut stream = StreamEscaper::default();
            let parts = text.as_bytes().chunks(size);
            let output: String = parts.map(|part| stream.escape_lines(part)).collect();
            assert_eq!(output, escape_lines(text), "parts of {size}");
        }
    }

    #[test]
    fn invalid_utf8_is_replaced() {
        let mut stream = StreamEscaper::default();
        // `\xff` is invalid. `\xe2\x82` starts a three-byte character, so it is held back.
        assert_eq!(stream.escape_lines(b"a\xffb\xe2\x82"), "a\u{fffd}b");
        // The next chunk does not complete that character.
        assert_eq!(stream.escape_lines(b"c\n"), "\u{fffd}c\n");
        // The control character U+009B as a raw byte is not valid UTF-8 either.
        assert_eq!(stream.escape_lines(b"\x9b2J"), "\u{fffd}2J");
    }
}
