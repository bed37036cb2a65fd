//! Splits a zone file into entries (RFC 1035 §5.1), recording the line of each.
//!
//! This module handles lines, comments, parentheses and quotes. The module `records` interprets the
//! words, using the hickory library.

use std::fmt::Display;

/// Maximum line length. No record needs more than a few hundred bytes.
const MAX_LINE_BYTES: usize = 4_095;

/// Why a file is not a valid zone.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ZoneFileError {
    /// The offending line, counted from 1, or `None` if the error concerns the whole file.
    pub(super) line: Option<usize>,
    pub(super) reason: String,
}

/// Why a line cannot be split into words.
#[derive(Debug, thiserror::Error)]
enum WordError {
    #[error("a word with an escaped space, semicolon or parenthesis needs quotes")]
    EscapeOutsideQuotes,
    #[error("an escape of the form \\DDD is not supported")]
    DecimalEscape,
    #[error("a quote is not closed on its line")]
    UnclosedQuote,
}

/// One directive or record.
#[derive(Default)]
pub(super) struct Entry<'a> {
    /// The line on which it starts.
    pub(super) line: usize,
    /// Whether it starts with whitespace, and so inherits the previous record's name.
    pub(super) is_indented: bool,
    /// Its words, at least one. Quoted words keep their quotes.
    pub(super) words: Vec<&'a str>,
}

impl ZoneFileError {
    /// Creates an error for one line.
    pub(super) fn at(line: usize, reason: impl Display) -> Self {
        Self { line: Some(line), reason: reason.to_string() }
    }

    /// Creates an error for the whole file.
    pub(super) fn whole_file(reason: impl Display) -> Self {
        Self { line: None, reason: reason.to_string() }
    }
}

/// Passes each entry of `file` to `visit`, in order. An error from `visit` is attributed to the
/// entry's line.
pub(super) fn for_each<E: Display>(
    file: &[u8],
    mut visit: impl FnMut(&Entry<'_>) -> Result<(), E>,
) -> Result<(), ZoneFileError> {
    let unclosed = |line| ZoneFileError::at(line, "\"(\" is not closed");
    let mut entry = Entry::default();
    // The line of the open parenthesis, if any. The entry continues until it is closed.
    let mut open_paren_line = None;

    for (bytes, line) in file.split(|byte| *byte == b'\n').zip(1..) {
        let mut rest = decode_line(bytes, line)?;
        // Inside parentheses a line continues the current entry instead of starting one.
        if open_paren_line.is_none() {
            entry.line = line;
            entry.is_indented = rest.starts_with(char::is_whitespace);
            entry.words.clear();
        }

        while let Some(word) =
            next_word(&mut rest).map_err(|reason| ZoneFileError::at(line, reason))?
        {
            match (word, open_paren_line) {
                ("(", None) => open_paren_line = Some(line),
                // Parentheses do not nest, so the earlier one is the likely error.
                ("(", Some(earlier)) => return Err(unclosed(earlier)),
                (")", Some(_)) => open_paren_line = None,
                (")", None) => return Err(ZoneFileError::at(line, "\")\" closes nothing")),
                _ => entry.words.push(word),
            }
        }

        // Blank lines and comment lines have no words and are skipped.
        if open_paren_line.is_none() && !entry.words.is_empty() {
            visit(&entry).map_err(|reason| ZoneFileError::at(entry.line, reason))?;
        }
    }

    match open_paren_line {
        Some(line) => Err(unclosed(line)),
        None => Ok(()),
    }
}

fn decode_line(bytes: &[u8], line: usize) -> Result<&str, ZoneFileError> {
    let length = bytes.len();
    if length > MAX_LINE_BYTES {
        let reason =
            format!("line {line} has {length} bytes, at most {MAX_LINE_BYTES} are allowed");
        return Err(ZoneFileError::at(line, reason));
    }
    str::from_utf8(bytes).map_err(|_| ZoneFileError::at(line, "the line is not UTF-8"))
}

/// Takes a word or a parenthesis from the front of `rest`. A comment ends the line.
fn next_word<'a>(rest: &mut &'a str) -> Result<Option<&'a str>, WordError> {
    let text = rest.trim_start();
    let ends_word = |next: char| next.is_whitespace() || matches!(next, ';' | '(' | ')');
    let length = match text.chars().next() {
        None | Some(';') => return Ok(None),
        Some('(' | ')') => 1,
        Some('"') => quoted_length(text)?,
        Some(_) => text.find(ends_word).unwrap_or(text.len()),
    };
    let (word, after) = text.split_at(length);
    // hickory does not support escapes outside quotes, and would split the word here.
    if word.ends_with('\\') {
        return Err(WordError::EscapeOutsideQuotes);
    }
    *rest = after;
    Ok(Some(word))
}

/// Returns the length of the quoted word at the front of `text`, including both quotes.
fn quoted_length(text: &str) -> Result<usize, WordError> {
    let mut is_escaped = false;
    for (index, byte) in text.bytes().enumerate().skip(1) {
        if is_escaped {
            // hickory decodes a backslash followed by digits differently from RFC 1035 §5.1.
            if byte.is_ascii_digit() {
                return Err(WordError::DecimalEscape);
            }
            is_escaped = false;
        } else if byte == b'\\' {
            is_escaped = true;
        } else if byte == b'"' {
            return Ok(index + 1);
        }
    }
    Err(WordError::UnclosedQuote)
}
