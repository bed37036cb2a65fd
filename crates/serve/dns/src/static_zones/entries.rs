//! Splits a zone file into entries (RFC 1035 §5.1), recording the line of each.
//!
//! This module handles lines, comments, parentheses and quotes. The module `records` interprets the
//! words, using the hickory library.

/// Maximum line length. No record needs more than a few hundred bytes.
const MAX_LINE_BYTES: usize = 4_095;

/// An error, and the line on which it was found.
#[derive(Debug)]
pub(super) struct LineError<E> {
    /// Counted from 1.
    pub(super) line: usize,
    pub(super) reason: E,
}

/// Why a file cannot be split into entries.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum SyntaxError {
    #[error("line {line} has {length} bytes, at most {MAX_LINE_BYTES} are allowed")]
    LineTooLong { line: usize, length: usize },
    #[error("the line is not UTF-8")]
    NotUtf8,
    #[error("\"(\" is not closed")]
    UnclosedParenthesis,
    #[error("\")\" closes nothing")]
    UnopenedParenthesis,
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

impl SyntaxError {
    fn at<E: From<Self>>(self, line: usize) -> LineError<E> {
        LineError { line, reason: self.into() }
    }
}

/// Passes each entry of `file` to `visit`, in order. An error from `visit` is attributed to the
/// entry's line.
pub(super) fn for_each<E: From<SyntaxError>>(
    file: &[u8],
    mut visit: impl FnMut(&Entry<'_>) -> Result<(), E>,
) -> Result<(), LineError<E>> {
    let mut entry = Entry::default();
    // The line of the open parenthesis, if any. The entry continues until that parenthesis is
    // closed.
    let mut open_paren_line = None;

    for (bytes, line) in file.split(|byte| *byte == b'\n').zip(1..) {
        let mut rest = decode_line(bytes, line).map_err(|error| error.at::<E>(line))?;
        // Inside parentheses a line continues the current entry instead of starting one.
        if open_paren_line.is_none() {
            entry.line = line;
            entry.is_indented = rest.starts_with(char::is_whitespace);
            entry.words.clear();
        }

        while let Some(word) = next_word(&mut rest).map_err(|error| error.at::<E>(line))? {
            match (word, open_paren_line) {
                ("(", None) => open_paren_line = Some(line),
                // Parentheses do not nest, so the earlier one is the likely error.
                ("(", Some(earlier)) => return Err(SyntaxError::UnclosedParenthesis.at(earlier)),
                (")", Some(_)) => open_paren_line = None,
                (")", None) => return Err(SyntaxError::UnopenedParenthesis.at(line)),
                _ => entry.words.push(word),
            }
        }

        // Blank lines and comment lines have no words and are skipped.
        if open_paren_line.is_none() && !entry.words.is_empty() {
            visit(&entry).map_err(|reason| LineError { line: entry.line, reason })?;
        }
    }

    match open_paren_line {
        Some(line) => Err(SyntaxError::UnclosedParenthesis.at(line)),
        None => Ok(()),
    }
}

fn decode_line(bytes: &[u8], line: usize) -> Result<&str, SyntaxError> {
    let length = bytes.len();
    if length > MAX_LINE_BYTES {
        return Err(SyntaxError::LineTooLong { line, length });
    }
    str::from_utf8(bytes).map_err(|_| SyntaxError::NotUtf8)
}

/// Takes a word or a parenthesis from the front of `rest`. Returns `None` at the end of the line or
/// at a comment.
fn next_word<'a>(rest: &mut &'a str) -> Result<Option<&'a str>, SyntaxError> {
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
        return Err(SyntaxError::EscapeOutsideQuotes);
    }
    *rest = after;
    Ok(Some(word))
}

/// Returns the length of the quoted word at the front of `text`, including both quotes.
fn quoted_length(text: &str) -> Result<usize, SyntaxError> {
    let mut is_escaped = false;
    for (index, byte) in text.bytes().enumerate().skip(1) {
        if is_escaped {
            // hickory decodes a backslash followed by digits differently from RFC 1035 §5.1.
            if byte.is_ascii_digit() {
                return Err(SyntaxError::DecimalEscape);
            }
            is_escaped = false;
        } else if byte == b'\\' {
            is_escaped = true;
        } else if byte == b'"' {
            return Ok(index + 1);
        }
    }
    Err(SyntaxError::UnclosedQuote)
}
