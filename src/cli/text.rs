//! Escapes untrusted text for the terminal. Names, tags, check output and log lines may contain
//! characters that move the cursor, set the title or ring the bell. They are printed as Rust
//! escapes, so that the terminal never interprets them.

use std::borrow::Cow;
use std::collections::BTreeMap;

use itertools::Itertools;

use herald_base::log::is_effective;

/// A command's output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Format {
    Text,
    Json,
}

/// Drops the fractional seconds from an RFC 3339 time in UTC.
pub(super) fn to_the_second(time: &str) -> String {
    match time.split_once('.') {
        Some((whole, _)) => format!("{whole}Z"),
        None => time.to_owned(),
    }
}

/// Formats a start time, or `unknown` if there is none.
pub(super) fn since(time: Option<&str>) -> String {
    time.map_or_else(|| "unknown".to_owned(), to_the_second)
}

/// Escapes `text` to a single line. Control characters, line separators and bidirectional controls
/// become `\n` or `\u{1b}` escapes.
pub(super) fn escape(text: &str) -> Cow<'_, str> {
    escape_but(text, &[])
}

/// Escapes a line, but preserves its tabs.
pub(super) fn escape_but_tabs(text: &str) -> Cow<'_, str> {
    escape_but(text, &['\t'])
}

/// Escapes multi-line text, but preserves newlines and tabs.
pub(super) fn escape_lines(text: &str) -> Cow<'_, str> {
    escape_but(text, &['\n', '\t'])
}

/// Formats the entries of `map` as `key=value`, joined by `separator`.
pub(super) fn pairs(map: &BTreeMap<String, String>, separator: &str) -> String {
    let mut pairs = map.iter().map(|(key, value)| format!("{key}={value}"));
    pairs.join(separator)
}

fn escape_but<'a>(text: &'a str, kept: &[char]) -> Cow<'a, str> {
    let escapes = |letter: char| is_effective(letter) && !kept.contains(&letter);
    if !text.contains(escapes) {
        return Cow::Borrowed(text);
    }
    let mut spelled = String::with_capacity(text.len() + 16);
    for letter in text.chars() {
        if escapes(letter) {
            spelled.extend(letter.escape_default());
        } else {
            spelled.push(letter);
        }
    }
    Cow::Owned(spelled)
}

/// Maximum length of a UTF-8 character, in bytes.
const CHARACTER_OCTETS_MAX: usize = 4;

/// Escapes text that arrives in chunks, which may end in the middle of a character.
#[derive(Debug, Default)]
pub(super) struct Stream {
    /// An incomplete trailing character: fewer than [`CHARACTER_OCTETS_MAX`] bytes.
    begun: Vec<u8>,
}

impl Stream {
    /// Escapes the complete characters so far. Invalid UTF-8 becomes the replacement character.
    pub(super) fn escape_lines(&mut self, octets: &[u8]) -> String {
        let mut whole = std::mem::take(&mut self.begun);
        whole.extend_from_slice(octets);
        let mut shown = String::with_capacity(whole.len());
        let mut chunks = whole.utf8_chunks().peekable();
        while let Some(chunk) = chunks.next() {
            shown += &escape_lines(chunk.valid());
            let invalid = chunk.invalid();
            let unfinished = std::str::from_utf8(invalid)
                .is_err_and(|error| error.error_len().is_none() && !invalid.is_empty());
            // Only an incomplete sequence at the very end can be completed by the next chunk.
            if unfinished && chunks.peek().is_none() && invalid.len() < CHARACTER_OCTETS_MAX {
                self.begun = invalid.to_vec();
            } else if !invalid.is_empty() {
                shown.push(char::REPLACEMENT_CHARACTER);
            }
        }
        shown
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_terminal_would_carry_out_is_spelled() {
        for (text, shown) in [
            ("web-1 ünï \\n", "web-1 ünï \\n"),
            ("a\u{1b}[31mred", "a\\u{1b}[31mred"),
            ("\u{7}\0\u{7f}", "\\u{7}\\u{0}\\u{7f}"),
            ("two\r\nlines\t", "two\\r\\nlines\\t"),
            ("\u{9b}2J", "\\u{9b}2J"),
            ("a\u{202e}b\u{2028}", "a\\u{202e}b\\u{2028}"),
        ] {
            assert_eq!(escape(text), shown);
        }
        assert_eq!(escape_but_tabs("a\tb\n"), "a\tb\\n");
        assert_eq!(escape_lines("a\n\tb\r\u{1b}c\n"), "a\n\tb\\r\\u{1b}c\n");
    }

    #[test]
    fn a_text_in_parts_reads_like_the_whole() {
        let text = "ü\u{1b}[0m \u{9b}€\n😀\n";
        for size in 1..text.len() {
            let mut stream = Stream::default();
            let parts = text.as_bytes().chunks(size);
            let shown: String = parts.map(|part| stream.escape_lines(part)).collect();
            assert_eq!(shown, escape_lines(text), "parts of {size}");
        }
    }

    #[test]
    fn octets_that_are_no_text_are_replaced() {
        let mut stream = Stream::default();
        assert_eq!(stream.escape_lines(b"a\xffb\xe2\x82"), "a\u{fffd}b");
        assert_eq!(stream.escape_lines(b"c\n"), "\u{fffd}c\n");
        assert_eq!(stream.escape_lines(b"\x9b2J"), "\u{fffd}2J");
    }
}
