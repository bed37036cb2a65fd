//! The HCL tokenizer, which also tracks line numbers.

use serde_json::Number;

use herald_document::merge;

const OCTAL: u32 = 8;
const DECIMAL: u32 = 10;
const HEXADECIMAL: u32 = 16;

/// Number of digits in an octal escape such as `\101`.
const OCTAL_ESCAPE_DIGITS: usize = 3;

/// A token.
#[derive(Clone, Debug, PartialEq, derive_more::Display)]
pub(super) enum Token {
    /// A key, `true` or `false`.
    Word(String),
    /// A quoted string or heredoc.
    #[display("string {_0:?}")]
    Text(String),
    Number(Number),
    #[display("=")]
    Assign,
    #[display(",")]
    Comma,
    #[display("{{")]
    Open,
    #[display("}}")]
    Close,
    #[display("[")]
    ListOpen,
    #[display("]")]
    ListClose,
    #[display("end of input")]
    End,
}

/// A token and the line that it starts on.
pub(super) struct Scanned {
    pub(super) token: Token,
    pub(super) line: usize,
}

/// The input is not a valid token.
pub(super) struct ScanError {
    pub(super) line: usize,
    pub(super) kind: ScanErrorKind,
}

/// Why the input is not a valid token.
#[derive(Debug, thiserror::Error)]
pub(super) enum ScanErrorKind {
    #[error("found :, write key = value")]
    Colon,
    #[error("unexpected {0:?}")]
    Unexpected(char),
    #[error("unterminated /* comment")]
    UnterminatedComment,
    #[error("newline in string: write \\n or a heredoc")]
    NewlineInString,
    #[error("unterminated string")]
    UnterminatedString,
    #[error("${{ has no closing }}")]
    UnterminatedInterpolation,
    #[error("\\{} is not a valid escape", .after_backslash.escape_debug())]
    Escape { after_backslash: String },
    #[error("{opener:?} does not start a heredoc: write <<EOF")]
    HeredocOpener { opener: String },
    #[error("unterminated heredoc <<{marker}")]
    UnterminatedHeredoc { marker: String },
    #[error("{text:?} is not a number that fits 64 bits")]
    Number { text: String },
}

impl ScanErrorKind {
    fn at(self, line: usize) -> ScanError {
        ScanError { line, kind: self }
    }
}

/// Produces the tokens of a document in order.
pub(super) struct Scanner<'a> {
    rest: &'a str,
    /// The current line, starting at 1.
    line: usize,
}

impl<'a> Scanner<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        Self { rest: text, line: 1 }
    }

    /// Returns the next token. Keeps returning [`Token::End`] at the end of input.
    pub(super) fn next_token(&mut self) -> Result<Scanned, ScanError> {
        self.skip_trivia()?;
        let line = self.line;
        let Some(ch) = self.peek() else {
            return Ok(Scanned { token: Token::End, line });
        };

        let token = match ch {
            '=' => self.punctuation(Token::Assign),
            ',' => self.punctuation(Token::Comma),
            '{' => self.punctuation(Token::Open),
            '}' => self.punctuation(Token::Close),
            '[' => self.punctuation(Token::ListOpen),
            ']' => self.punctuation(Token::ListClose),
            '"' => {
                self.next_char();
                Token::Text(self.quoted(line)?)
            }
            '<' => Token::Text(self.heredoc(line)?),
            '-' | '0'..='9' => self.number(line)?,
            ch if ch.is_alphabetic() || ch == '_' => {
                let is_word_char = |ch: char| ch.is_alphanumeric() || "_-.".contains(ch);
                Token::Word(self.take_while(is_word_char).to_owned())
            }
            // This is probably JSON or YAML syntax, so give a specific hint.
            ':' => return Err(ScanErrorKind::Colon.at(line)),
            other => return Err(ScanErrorKind::Unexpected(other).at(line)),
        };
        Ok(Scanned { token, line })
    }

    /// Consumes one character and returns `token`, which it stands for.
    fn punctuation(&mut self, token: Token) -> Token {
        self.next_char();
        token
    }

    fn peek(&self) -> Option<char> {
        self.rest.chars().next()
    }

    fn next_char(&mut self) -> Option<char> {
        let ch = self.peek()?;
        self.rest = self.rest.get(ch.len_utf8()..).unwrap_or_default();
        if ch == '\n' {
            self.line += 1;
        }
        Some(ch)
    }

    fn take_while(&mut self, predicate: impl Fn(char) -> bool) -> &'a str {
        let end = self.rest.find(|ch| !predicate(ch));
        let (taken, rest) = self.rest.split_at(end.unwrap_or(self.rest.len()));
        self.line += taken.matches('\n').count();
        self.rest = rest;
        taken
    }

    /// Skips whitespace and comments.
    fn skip_trivia(&mut self) -> Result<(), ScanError> {
        loop {
            self.take_while(char::is_whitespace);
            if self.rest.starts_with('#') || self.rest.starts_with("//") {
                self.take_while(|ch| ch != '\n');
            } else if self.rest.starts_with("/*") {
                self.skip_block_comment()?;
            } else {
                return Ok(());
            }
        }
    }

    /// Skips the `/* … */` comment at the start of the remaining input.
    fn skip_block_comment(&mut self) -> Result<(), ScanError> {
        // The opening star cannot also close the comment: `/*/` only opens one.
        let after_opener = self.rest.strip_prefix("/*").unwrap_or(self.rest);
        let Some((comment, rest)) = after_opener.split_once("*/") else {
            return Err(ScanErrorKind::UnterminatedComment.at(self.line));
        };
        self.line += comment.matches('\n').count();
        self.rest = rest;
        Ok(())
    }

    /// Scans a string from after its opening quote up to its closing quote. `line` is the line in
    /// which the string starts, for errors.
    fn quoted(&mut self, line: usize) -> Result<String, ScanError> {
        let mut text = String::new();
        loop {
            match self.next_char() {
                Some('"') => return Ok(text),
                Some('\\') => text.push(self.escape()?),
                // Quotes and newlines inside `${…}` do not end the string.
                Some('$') if self.rest.starts_with('{') => {
                    text.push('$');
                    self.interpolation(&mut text, line)?;
                }
                Some('\n') => return Err(ScanErrorKind::NewlineInString.at(line)),
                Some(ch) => text.push(ch),
                None => return Err(ScanErrorKind::UnterminatedString.at(line)),
            }
        }
    }

    /// Copies everything from `{` to its matching `}` verbatim, including quotes.
    fn interpolation(&mut self, text: &mut String, line: usize) -> Result<(), ScanError> {
        // The first character is the opening brace, so the depth is at least 1 at each `}`.
        let mut depth = 0_usize;
        while let Some(ch) = self.next_char() {
            text.push(ch);
            match ch {
                '{' => depth += 1,
                '}' if depth == 1 => return Ok(()),
                '}' => depth -= 1,
                // An escaped brace does not change the depth.
                '\\' => text.extend(self.next_char()),
                _ => {}
            }
        }
        Err(ScanErrorKind::UnterminatedInterpolation.at(line))
    }

    /// Scans an escape sequence after its backslash, and returns the character that it denotes.
    fn escape(&mut self) -> Result<char, ScanError> {
        let line = self.line;
        let Some(ch) = self.next_char() else {
            return Err(bad_escape(line, ""));
        };
        match ch {
            'n' => Ok('\n'),
            't' => Ok('\t'),
            'r' => Ok('\r'),
            'a' => Ok('\u{7}'),
            'b' => Ok('\u{8}'),
            'f' => Ok('\u{c}'),
            'v' => Ok('\u{b}'),
            '\\' | '"' => Ok(ch),
            'x' => self.hex_escape(ch, 2),
            'u' => self.hex_escape(ch, 4),
            'U' => self.hex_escape(ch, 8),
            '0'..='7' => self.octal_escape(ch),
            _ => Err(bad_escape(line, &ch.to_string())),
        }
    }

    /// Scans the digits of the escape `\x`, `\u` or `\U`, whose `letter` is already consumed.
    fn hex_escape(&mut self, letter: char, digit_count: usize) -> Result<char, ScanError> {
        let digits = self.digits(digit_count);
        match decode_char(&digits, digit_count, HEXADECIMAL) {
            // A `\x` escape denotes a single byte, which is a character only if it is ASCII.
            Some(ch) if letter != 'x' || ch.is_ascii() => Ok(ch),
            _ => Err(bad_escape(self.line, &format!("{letter}{digits}"))),
        }
    }

    /// Scans the rest of an escape of three octal digits, whose first digit is already consumed.
    fn octal_escape(&mut self, first_digit: char) -> Result<char, ScanError> {
        let digits = format!("{first_digit}{}", self.digits(OCTAL_ESCAPE_DIGITS - 1));
        match decode_char(&digits, OCTAL_ESCAPE_DIGITS, OCTAL) {
            // An octal escape denotes a single byte too.
            Some(ch) if ch.is_ascii() => Ok(ch),
            _ => Err(bad_escape(self.line, &digits)),
        }
    }

    /// Consumes up to `count` hex digits. In an octal escape, `decode_char` rejects those above 7.
    fn digits(&mut self, count: usize) -> String {
        let digits: String =
            self.rest.chars().take(count).take_while(char::is_ascii_hexdigit).collect();
        self.rest = self.rest.get(digits.len()..).unwrap_or_default();
        digits
    }

    /// Scans a heredoc, from `<<MARK` to a line that is `MARK`. With `<<-MARK`, the indentation of
    /// the closing line is removed from every line, provided that they all start with it.
    fn heredoc(&mut self, line: usize) -> Result<String, ScanError> {
        let opener = self.take_while(|ch| ch != '\n');
        self.next_char();
        let Some(after_arrows) = opener.strip_prefix("<<") else {
            return Err(ScanErrorKind::Unexpected('<').at(line));
        };
        let strips_indent = after_arrows.starts_with('-');
        let marker = after_arrows.strip_prefix('-').unwrap_or(after_arrows);
        let is_word = |ch: char| ch.is_alphanumeric() || ch == '_';
        if marker.is_empty() || !marker.chars().all(is_word) {
            return Err(ScanErrorKind::HeredocOpener { opener: opener.to_owned() }.at(line));
        }

        let mut lines = Vec::new();
        while !self.rest.is_empty() {
            let current_line = self.take_while(|ch| ch != '\n');
            // The newline after the closing marker is not part of the heredoc, so it stays in the
            // input.
            if current_line.trim() == marker {
                let indent = if strips_indent { indentation(current_line) } else { "" };
                return Ok(join_lines(&lines, indent));
            }
            self.next_char();
            lines.push(current_line);
        }
        Err(ScanErrorKind::UnterminatedHeredoc { marker: marker.to_owned() }.at(line))
    }

    fn number(&mut self, line: usize) -> Result<Token, ScanError> {
        let mut end = 0;
        let mut previous = ' ';
        // Take the whole word, so that `1x` is one invalid number rather than two tokens.
        for ch in self.rest.chars() {
            // A sign belongs to the number only at its start or after an exponent.
            let is_sign = "+-".contains(ch) && (end == 0 || "eE".contains(previous));
            if !(ch.is_ascii_alphanumeric() || ch == '.' || is_sign) {
                break;
            }
            end += ch.len_utf8();
            previous = ch;
        }
        let (text, rest) = self.rest.split_at(end);
        self.rest = rest;

        match parse_integer(text).or_else(|| parse_float(text)) {
            Some(number) => Ok(Token::Number(number)),
            None => Err(ScanErrorKind::Number { text: text.to_owned() }.at(line)),
        }
    }
}

/// Returns the whitespace at the start of `line`.
fn indentation(line: &str) -> &str {
    line.strip_suffix(line.trim_start()).unwrap_or_default()
}

/// Joins the lines of a heredoc, ending each with a newline. Strips `indent` if every line starts
/// with it.
fn join_lines(lines: &[&str], indent: &str) -> String {
    let is_common = lines.iter().all(|line| line.starts_with(indent));
    let prefix = if is_common { indent } else { "" };

    let mut text = String::new();
    for line in lines {
        text.push_str(line.strip_prefix(prefix).unwrap_or(line));
        text.push('\n');
    }
    text
}

fn bad_escape(line: usize, text: &str) -> ScanError {
    ScanErrorKind::Escape { after_backslash: text.to_owned() }.at(line)
}

/// Converts an escape's digits to a character, if all `count` digits are present.
fn decode_char(digits: &str, count: usize, radix: u32) -> Option<char> {
    if digits.len() != count {
        return None;
    }
    let code = u32::from_str_radix(digits, radix).ok()?;
    char::from_u32(code)
}

fn parse_integer(text: &str) -> Option<Number> {
    let is_negative = text.starts_with('-');
    let magnitude = text.strip_prefix('-').unwrap_or(text);
    let (digits, radix) = split_radix(magnitude);
    // `from_str_radix` would accept a sign after the prefix, as in `0x+1`.
    if !digits.chars().all(|digit| digit.is_digit(radix)) {
        return None;
    }

    if is_negative {
        i64::from_str_radix(&format!("-{digits}"), radix).ok().map(Number::from)
    } else {
        u64::from_str_radix(digits, radix).ok().map(Number::from)
    }
}

/// Removes the prefix that gives the radix of an integer. Returns the digits and the radix.
fn split_radix(text: &str) -> (&str, u32) {
    if let Some(digits) = text.strip_prefix("0x").or(text.strip_prefix("0X")) {
        return (digits, HEXADECIMAL);
    }
    match text.strip_prefix('0') {
        // As in Go, a leading zero means octal.
        Some(digits) if !digits.is_empty() => (digits, OCTAL),
        _ => (text, DECIMAL),
    }
}

fn parse_float(text: &str) -> Option<Number> {
    let is_float_char = |ch: char| ch.is_ascii_digit() || ".eE+-".contains(ch);
    // `f64` would also parse `inf` and `NaN`, and the integers that `parse_integer` has rejected
    // because they overflow or are invalid octal.
    if !text.chars().all(is_float_char) || !text.contains(['.', 'e', 'E']) {
        return None;
    }
    Number::from_f64(text.parse().ok()?).map(merge::normalize_number)
}
