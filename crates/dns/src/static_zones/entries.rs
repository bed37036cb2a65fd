//! Cuts a zone file into its entries (RFC 1035 §5.1), and keeps the line of each.
//!
//! Owns lines, comments, parentheses and quotes; `records` reads what the words mean.

/// Longest line, in octets. No record's text needs more than a few hundred.
const LINE_OCTETS_MAX: usize = 4_095;

/// The reason for which a file is no zone.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Refusal {
    /// The line at fault, counted from 1; none if the whole file is at fault.
    pub(super) line: Option<usize>,
    pub(super) reason: String,
}

/// One directive or record.
pub(super) struct Entry<'a> {
    /// The line on which it begins.
    pub(super) line: usize,
    /// Whether it begins with a blank, and so has the name of the record before it.
    pub(super) is_indented: bool,
    /// Its words, at least one. Quoted words keep their quotes.
    pub(super) words: Vec<&'a str>,
}

impl Refusal {
    /// Blames one line.
    pub(super) fn at(line: usize, reason: impl Into<String>) -> Self {
        Self {
            line: Some(line),
            reason: reason.into(),
        }
    }

    /// Blames the whole file.
    pub(super) fn of_file(reason: impl Into<String>) -> Self {
        Self {
            line: None,
            reason: reason.into(),
        }
    }
}

/// Hands each entry of `file` to `take`, in order. A reason that `take` gives gets the entry's line.
pub(super) fn for_each(
    file: &[u8],
    mut take: impl FnMut(&Entry<'_>) -> Result<(), String>,
) -> Result<(), Refusal> {
    let unclosed = |line| Refusal::at(line, "\"(\" is not closed");
    let mut entry = Entry {
        line: 0,
        is_indented: false,
        words: Vec::new(),
    };
    // The line of the parenthesis that is open. The entry goes on until that closes.
    let mut open = None;
    for (octets, line) in file.split(|octet| *octet == b'\n').zip(1..) {
        let mut rest = text_of(octets, line)?;
        if open.is_none() {
            entry.line = line;
            entry.is_indented = rest.starts_with(char::is_whitespace);
            entry.words.clear();
        }
        while let Some(word) = next_word(&mut rest).map_err(|reason| Refusal::at(line, reason))? {
            match (word, open) {
                ("(", None) => open = Some(line),
                ("(", Some(earlier)) => return Err(unclosed(earlier)),
                (")", Some(_)) => open = None,
                (")", None) => return Err(Refusal::at(line, "\")\" closes nothing")),
                _ => entry.words.push(word),
            }
        }
        if open.is_none() && !entry.words.is_empty() {
            take(&entry).map_err(|reason| Refusal::at(entry.line, reason))?;
        }
    }
    open.map_or(Ok(()), |line| Err(unclosed(line)))
}

fn text_of(octets: &[u8], line: usize) -> Result<&str, Refusal> {
    let length = octets.len();
    if length > LINE_OCTETS_MAX {
        let reason = format!("line {line} has {length} octets, at most {LINE_OCTETS_MAX} are read");
        return Err(Refusal::at(line, reason));
    }
    str::from_utf8(octets).map_err(|_| Refusal::at(line, "the line is not UTF-8"))
}

/// Takes a word or a parenthesis from the front of `rest`; a comment ends the line.
fn next_word<'a>(rest: &mut &'a str) -> Result<Option<&'a str>, &'static str> {
    let text = rest.trim_start();
    let ends_word = |it: char| it.is_whitespace() || matches!(it, ';' | '(' | ')');
    let length = match text.chars().next() {
        None | Some(';') => return Ok(None),
        Some('(' | ')') => 1,
        Some('"') => quoted_length(text)?,
        Some(_) => text.find(ends_word).unwrap_or(text.len()),
    };
    let (word, after) = text.split_at(length);
    // hickory knows no escapes outside quotes: it would cut the word here.
    if word.ends_with('\\') {
        return Err("a word with an escaped blank, semicolon or parenthesis needs quotes");
    }
    *rest = after;
    Ok(Some(word))
}

/// Measures the quoted word at the front of `text`, with both quotes.
fn quoted_length(text: &str) -> Result<usize, &'static str> {
    let mut is_escaped = false;
    for (at, octet) in text.bytes().enumerate().skip(1) {
        match (octet, is_escaped) {
            (b'"', false) => return Ok(at + 1),
            // hickory turns these into other characters than RFC 1035 §5.1 says.
            (b'0'..=b'9', true) => return Err("an escape of the form \\DDD is not supported"),
            _ => is_escaped = octet == b'\\' && !is_escaped,
        }
    }
    Err("a quote is not closed on its line")
}
