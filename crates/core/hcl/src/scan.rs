//! The HCL tokenizer, which also tracks line numbers.

use serde_json::Number;

use herald_document::merge;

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

/// A line number and an error message.
type ScanError = (usize, String);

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

    /// Returns the next token and the line it starts on. Keeps returning [`Token::End`] at the end
    /// of input.
    pub(super) fn token(&mut self) -> Result<(Token, usize), ScanError> {
        self.skip_trivia()?;
        let line = self.line;
        let Some(ch) = self.peek() else {
            return Ok((Token::End, line));
        };
        let token = match ch {
            '=' => self.punctuation(Token::Assign),
            ',' => self.punctuation(Token::Comma),
            '{' => self.punctuation(Token::Open),
            '}' => self.punctuation(Token::Close),
            '[' => self.punctuation(Token::ListOpen),
            ']' => self.punctuation(Token::ListClose),
            '"' => {
                self.next();
                Token::Text(self.quoted(line)?)
            }
            '<' => Token::Text(self.heredoc(line)?),
            '-' | '0'..='9' => self.number(line)?,
            ch if ch.is_alphabetic() || ch == '_' => {
                let predicate = |ch: char| ch.is_alphanumeric() || "_-.".contains(ch);
                Token::Word(self.take_while(predicate).to_owned())
            }
            // This is probably JSON or YAML syntax, so give a specific hint.
            ':' => return Err((line, "found :, write key = value".to_owned())),
            other => return Err((line, format!("unexpected {other:?}"))),
        };
        Ok((token, line))
    }

    /// Consumes one character and returns `token`, which it stands for.
    fn punctuation(&mut self, token: Token) -> Token {
        self.next();
        token
    }

    fn peek(&self) -> Option<char> {
        self.rest.chars().next()
    }

    fn next(&mut self) -> Option<char> {
        let ch = self.peek()?;
        self.rest = self.rest.get(ch.len_utf8()..).unwrap_or_default();
        self.line += usize::from(ch == '\n');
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
                let line = self.line;
                // The opening star cannot also close the comment: `/*/` only opens one.
                let inner_length = self.rest.get(2..).and_then(|inner| inner.find("*/"));
                let inner_length =
                    inner_length.ok_or_else(|| (line, "unterminated /* comment".to_owned()))?;
                // 4 is the length of `/*` and `*/`.
                let (comment, rest) = self.rest.split_at(inner_length + 4);
                self.line += comment.matches('\n').count();
                self.rest = rest;
            } else {
                return Ok(());
            }
        }
    }

    /// Scans a string up to its closing quote.
    fn quoted(&mut self, line: usize) -> Result<String, ScanError> {
        let mut text = String::new();
        loop {
            match self.next() {
                Some('"') => return Ok(text),
                Some('\\') => text.push(self.escape()?),
                // Quotes and newlines inside `${…}` do not end the string.
                Some('$') if self.rest.starts_with('{') => {
                    text.push('$');
                    self.interpolation(&mut text, line)?;
                }
                Some('\n') => {
                    let message = "newline in string: write \\n or a heredoc";
                    return Err((line, message.to_owned()));
                }
                Some(ch) => text.push(ch),
                None => return Err((line, "unterminated string".to_owned())),
            }
        }
    }

    /// Copies everything from `{` to its matching `}` verbatim, including quotes.
    fn interpolation(&mut self, text: &mut String, line: usize) -> Result<(), ScanError> {
        let mut depth = 0_usize;
        while let Some(ch) = self.next() {
            text.push(ch);
            match ch {
                '{' => depth += 1,
                '}' if depth == 1 => return Ok(()),
                '}' => depth -= 1,
                // An escaped brace does not change the depth.
                '\\' => text.extend(self.next()),
                _ => {}
            }
        }
        Err((line, "${ has no closing }".to_owned()))
    }

    /// Scans an escape sequence after its backslash, and returns the character that it denotes.
    fn escape(&mut self) -> Result<char, ScanError> {
        let line = self.line;
        let ch = self.next();
        let (digit_count, radix) = match ch {
            Some('n') => return Ok('\n'),
            Some('t') => return Ok('\t'),
            Some('r') => return Ok('\r'),
            Some('a') => return Ok('\u{7}'),
            Some('b') => return Ok('\u{8}'),
            Some('f') => return Ok('\u{c}'),
            Some('v') => return Ok('\u{b}'),
            Some(ch @ ('\\' | '"')) => return Ok(ch),
            Some('x') => (2, 16),
            Some('u') => (4, 16),
            Some('U') => (8, 16),
            // An octal escape has no letter, so its first digit is already consumed.
            Some(digit @ '0'..='7') => {
                let digits = format!("{digit}{}", self.digits(2));
                return decode_char(&digits, 3, 8).ok_or_else(|| bad_escape(line, &digits));
            }
            other => return Err(bad_escape(line, &String::from_iter(other))),
        };
        let digits = self.digits(digit_count);
        let sequence = format!("{}{digits}", String::from_iter(ch));
        // A `\x` escape denotes a single byte, which is a character only if it is ASCII.
        decode_char(&digits, digit_count, radix)
            .filter(|ch| digit_count > 2 || ch.is_ascii())
            .ok_or_else(|| bad_escape(line, &sequence))
    }

    /// Consumes up to `count` hex digits.
    fn digits(&mut self, count: usize) -> String {
        let digits = self.rest.chars().take(count);
        let digits: String = digits.take_while(char::is_ascii_hexdigit).collect();
        self.rest = self.rest.get(digits.len()..).unwrap_or_default();
        digits
    }

    /// Scans a heredoc, from `<<MARK` to a line that is `MARK`. With `<<-MARK`, the indentation of
    /// the closing line is removed from every line, provided that they all start with it.
    fn heredoc(&mut self, line: usize) -> Result<String, ScanError> {
        let opener = self.take_while(|ch| ch != '\n');
        self.next();
        let marker = opener.strip_prefix("<<");
        let marker = marker.ok_or_else(|| (line, "unexpected '<'".to_owned()))?;
        let (strips_indent, marker) = match marker.strip_prefix('-') {
            Some(marker) => (true, marker),
            None => (false, marker),
        };
        let is_word = |ch: char| ch.is_alphanumeric() || ch == '_';
        if marker.is_empty() || !marker.chars().all(is_word) {
            let message = format!("{opener:?} does not start a heredoc: write <<EOF");
            return Err((line, message));
        }
        let mut lines = Vec::new();
        while !self.rest.is_empty() {
            let current_line = self.take_while(|ch| ch != '\n');
            // Leave the newline after the closing marker unconsumed: it may end the assignment.
            if current_line.trim() == marker {
                let indent =
                    current_line.get(..current_line.len() - current_line.trim_start().len());
                return Ok(join_lines(&lines, indent.filter(|_| strips_indent)));
            }
            self.next();
            lines.push(current_line);
        }
        Err((line, format!("unterminated heredoc <<{marker}")))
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
        let number = parse_integer(text).or_else(|| parse_float(text));
        let message = || format!("{text:?} is not a number that fits 64 bits");
        number.map(Token::Number).ok_or_else(|| (line, message()))
    }
}

/// Joins the lines of a heredoc, ending each with a newline. Strips `indent` if every line starts
/// with it.
fn join_lines(lines: &[&str], indent: Option<&str>) -> String {
    let indent = indent.filter(|indent| lines.iter().all(|line| line.starts_with(indent)));
    let indent = indent.unwrap_or_default();
    let mut text = String::new();
    for line in lines {
        text.push_str(line.strip_prefix(indent).unwrap_or(line));
        text.push('\n');
    }
    text
}

fn bad_escape(line: usize, text: &str) -> ScanError {
    let message = format!("\\{} is not a valid escape", text.escape_debug());
    (line, message)
}

/// Converts an escape's digits to a character, if all `count` digits are present. An octal escape
/// denotes a single byte, so it must be ASCII.
fn decode_char(digits: &str, count: usize, radix: u32) -> Option<char> {
    let code = u32::from_str_radix(digits, radix).ok();
    let code = code.filter(|_| digits.len() == count)?;
    char::from_u32(code).filter(|ch| radix != 8 || ch.is_ascii())
}

fn parse_integer(text: &str) -> Option<Number> {
    let (sign, digits) = match text.strip_prefix('-') {
        Some(digits) => ("-", digits),
        None => ("", text),
    };
    let hexadecimal = digits.strip_prefix("0x").or(digits.strip_prefix("0X"));
    let (digits, radix) = match (hexadecimal, digits.strip_prefix('0')) {
        (Some(digits), _) => (digits, 16),
        // As in Go, a leading zero means octal.
        (None, Some(octal)) if !octal.is_empty() => (octal, 8),
        _ => (digits, 10),
    };
    // `from_str_radix` would accept a sign here.
    if !digits.chars().all(|digit| digit.is_digit(radix)) {
        return None;
    }
    let signed = i64::from_str_radix(&format!("{sign}{digits}"), radix);
    let unsigned = || u64::from_str_radix(digits, radix).ok().map(Number::from);
    match signed {
        Ok(number) => Some(number.into()),
        // Too large for `i64`, but it may still fit `u64`.
        Err(_) if sign.is_empty() => unsigned(),
        Err(_) => None,
    }
}

fn parse_float(text: &str) -> Option<Number> {
    let is_float_char = |ch: char| ch.is_ascii_digit() || ".eE+-".contains(ch);
    // Reject `inf` and `NaN`, and integers that overflowed or are invalid octal.
    if !text.chars().all(is_float_char) || !text.contains(['.', 'e', 'E']) {
        return None;
    }
    Number::from_f64(text.parse().ok()?).map(merge::normalize_number)
}
