//! Splits a filter into tokens and records their positions.
//!
//! A selector is a single token, because it cannot contain spaces. Unrecognized input also becomes
//! a token ([`Token::Unknown`]), because only the parser can say what was expected instead.

/// A position in the filter string.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    /// Line, from 1.
    pub line: usize,
    /// Character in the line, from 1.
    pub column: usize,
    /// Offset in bytes.
    pub offset: usize,
}

/// A syntax error: its position, and what was expected there.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}:{} ({}): {message}", position.line, position.column, position.offset)]
pub struct SyntaxError {
    /// Where the error was found.
    pub position: Position,
    message: String,
}

impl SyntaxError {
    /// Creates an error saying that one of `tokens` was expected at `position`.
    pub(super) fn expected(position: Position, tokens: &[&str]) -> Self {
        let tokens = match tokens {
            [first @ .., last] if !first.is_empty() => format!("{} or {last}", first.join(", ")),
            tokens => tokens.concat(),
        };
        Self::other(position, format!("no match found, expected: {tokens}"))
    }

    /// Creates an error at `position` with a custom message.
    pub(super) fn other(position: Position, text: impl Into<String>) -> Self {
        let message = text.into();
        Self { position, message }
    }
}

/// A token of the filter grammar.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Token {
    /// A word followed by any number of `.word` or `["key"]` parts: a selector, a keyword or a bare
    /// value.
    Path {
        parts: Vec<String>,
        /// Whether the path uses brackets, in which case it cannot be a value.
        has_brackets: bool,
    },
    /// A number as written.
    Number(String),
    /// A quoted string, without its quotes.
    Quoted(String),
    Equal,
    NotEqual,
    LeftParen,
    RightParen,
    /// A character that cannot start any token.
    Unknown,
    End,
}

/// A cursor over the filter string.
pub(super) struct Lexer<'a> {
    text: &'a str,
    position: Position,
}

impl<'a> Lexer<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        Self { text, position: Position { line: 1, column: 1, offset: 0 } }
    }

    /// Returns the next token and its position. Keeps returning [`Token::End`] at the end of the
    /// input.
    ///
    /// # Errors
    /// [`SyntaxError`] if a token is malformed.
    pub(super) fn next_token(&mut self) -> Result<(Token, Position), SyntaxError> {
        self.take_while(is_space);
        let start = self.position;
        let Some(ch) = self.peek() else {
            return Ok((Token::End, start));
        };
        let token = match ch {
            '(' => self.single_char(Token::LeftParen),
            ')' => self.single_char(Token::RightParen),
            '=' => self.equality_operator(Token::Equal)?,
            '!' => self.equality_operator(Token::NotEqual)?,
            '"' | '`' => Token::Quoted(self.string()?),
            '-' | '0'..='9' => Token::Number(self.number()?),
            'a'..='z' | 'A'..='Z' => self.path()?,
            // The character is not consumed, so another call would return the same token. That is
            // harmless, because the parser always fails on this token.
            _ => Token::Unknown,
        };
        Ok((token, start))
    }

    fn single_char(&mut self, token: Token) -> Token {
        self.bump();
        token
    }

    /// Reads `==` or `!=`, and returns `token`. The caller has only peeked at the first character.
    fn equality_operator(&mut self, token: Token) -> Result<Token, SyntaxError> {
        self.bump();
        self.expect('=', &["\"=\""])?;
        Ok(token)
    }

    fn path(&mut self) -> Result<Token, SyntaxError> {
        let mut parts = vec![self.word()?];
        let mut has_brackets = false;
        loop {
            match self.peek() {
                Some('.') => {
                    self.bump();
                    parts.push(self.word()?);
                }
                Some('[') => {
                    has_brackets = true;
                    parts.push(self.key()?);
                }
                _ => return Ok(Token::Path { parts, has_brackets }),
            }
        }
    }

    fn word(&mut self) -> Result<String, SyntaxError> {
        if !self.peek().is_some_and(|first| first.is_ascii_alphabetic()) {
            return Err(SyntaxError::expected(self.position, &["[a-zA-Z]"]));
        }
        let is_word_char = |ch: char| ch.is_ascii_alphanumeric() || ch == '_';
        Ok(self.take_while(is_word_char))
    }

    /// Reads a bracketed key: `["key"]`.
    fn key(&mut self) -> Result<String, SyntaxError> {
        self.bump();
        self.take_while(is_space);
        if !matches!(self.peek(), Some('"' | '`')) {
            return Err(SyntaxError::expected(self.position, &["string"]));
        }
        let key = self.string()?;
        self.take_while(is_space);
        self.expect(']', &["\"]\""])?;
        Ok(key)
    }

    /// Reads an optional sign, digits without a leading zero, and an optional fraction. A delimiter
    /// must follow, so that `80x` is not read as two tokens.
    fn number(&mut self) -> Result<String, SyntaxError> {
        let mut number = String::new();
        if self.peek() == Some('-') {
            number.extend(self.bump());
        }
        let digits = self.digits()?;
        // `parse_int` follows Go and would read such a number as octal, which is rarely what the
        // user means.
        if digits.len() > 1 && digits.starts_with('0') {
            let text = "a number cannot have a leading zero; put other values in quotes";
            return Err(SyntaxError::other(self.position, text));
        }
        number.push_str(&digits);
        if self.peek() == Some('.') {
            number.extend(self.bump());
            number.push_str(&self.digits()?);
        }
        match self.peek() {
            Some(ch) if !is_space(ch) && ch != ')' => {
                let expected = &["\")\"", "[ \\t\\r\\n]", "EOF"];
                Err(SyntaxError::expected(self.position, expected))
            }
            _ => Ok(number),
        }
    }

    fn digits(&mut self) -> Result<String, SyntaxError> {
        let digits = self.take_while(|ch| ch.is_ascii_digit());
        if digits.is_empty() {
            return Err(SyntaxError::expected(self.position, &["[0-9]"]));
        }
        Ok(digits)
    }

    /// Reads a string literal: raw between backticks, or with escapes between double quotes.
    fn string(&mut self) -> Result<String, SyntaxError> {
        let start = self.position;
        let quote = self.bump();
        let mut text = String::new();
        loop {
            let position = self.position;
            match self.bump() {
                // Point at the opening quote, which is more helpful than the end of the input.
                None => return Err(SyntaxError::other(start, "string has no closing quote")),
                ch if ch == quote => return Ok(text),
                Some('\\') if quote == Some('"') => text.push(self.escape(position)?),
                Some(ch) => text.push(ch),
            }
        }
    }

    /// Reads the escape whose backslash is at `position`.
    fn escape(&mut self, position: Position) -> Result<char, SyntaxError> {
        // These are Go's escapes. For `\x`, `\u` and `\U`, the match gives the number of hex digits
        // to read.
        let digit_count = match self.bump() {
            Some(ch @ ('"' | '\\')) => return Ok(ch),
            Some('a') => return Ok('\x07'),
            Some('b') => return Ok('\x08'),
            Some('f') => return Ok('\x0c'),
            Some('n') => return Ok('\n'),
            Some('r') => return Ok('\r'),
            Some('t') => return Ok('\t'),
            Some('v') => return Ok('\x0b'),
            Some('x') => 2,
            Some('u') => 4,
            Some('U') => 8,
            _ => {
                let text = "unknown escape sequence: double the backslash, or use backticks";
                return Err(SyntaxError::other(position, text));
            }
        };

        let mut code = 0_u32;
        for _ in 0..digit_count {
            let Some(digit) = self.peek().and_then(|ch| ch.to_digit(16)) else {
                return Err(SyntaxError::expected(self.position, &["[0-9a-fA-F]"]));
            };
            self.bump();
            code = (code << 4) | digit;
        }

        // `\x` gives a single byte. A byte outside ASCII would be only part of a UTF-8 character,
        // so it is rejected.
        let is_byte_escape = digit_count == 2;
        match char::from_u32(code) {
            Some(ch) if ch.is_ascii() || !is_byte_escape => Ok(ch),
            _ => Err(SyntaxError::other(position, "the escape is not a valid character")),
        }
    }

    /// Consumes `ch`, or fails with an error that lists `tokens` as the expected input.
    fn expect(&mut self, ch: char, tokens: &'static [&'static str]) -> Result<(), SyntaxError> {
        if self.peek() != Some(ch) {
            return Err(SyntaxError::expected(self.position, tokens));
        }
        self.bump();
        Ok(())
    }

    fn peek(&self) -> Option<char> {
        self.text.get(self.position.offset..)?.chars().next()
    }

    /// Consumes and returns the next character.
    fn bump(&mut self) -> Option<char> {
        let ch = self.peek()?;
        if ch == '\n' {
            self.position.line += 1;
            self.position.column = 1;
        } else {
            self.position.column += 1;
        }
        // Columns count characters, but the offset counts bytes.
        self.position.offset += ch.len_utf8();
        Some(ch)
    }

    fn take_while(&mut self, predicate: impl Fn(char) -> bool) -> String {
        let mut taken = String::new();
        while self.peek().is_some_and(&predicate) {
            taken.extend(self.bump());
        }
        taken
    }
}

fn is_space(ch: char) -> bool {
    matches!(ch, ' ' | '\t' | '\r' | '\n')
}
