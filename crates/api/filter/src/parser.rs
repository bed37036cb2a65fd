//! A recursive-descent parser for filters: `not` binds tighter than `and`, and `and` tighter than
//! `or`.

use super::lexer::{Lexer, Position, SyntaxError, Token};
use super::syntax::{Condition, Expression, Operator, Selector};
use super::{MAX_CONDITIONS, MAX_NESTING};

type Result<T> = std::result::Result<T, SyntaxError>;

/// How an error message lists whitespace among the expected tokens.
const SPACE: &str = "[ \\t\\r\\n]";
/// The tokens that may follow a whole expression.
const EXPECTED_AFTER_EXPRESSION: &[&str] = &["\"and\"", "\"or\"", SPACE, "EOF"];
/// The tokens that may follow an expression in parentheses.
const EXPECTED_AFTER_INNER: &[&str] = &["\")\"", "\"and\"", "\"or\"", SPACE];
const EXPECTED_AT_START: &[&str] = &["\"(\"", "\"not\"", SPACE, "selector", "value"];
const EXPECTED_VALUE: &[&str] = &["number", "string", "word"];
const EXPECTED_AFTER_SELECTOR: &[&str] =
    &["\"!=\"", "\"==\"", "\"contains\"", "\"in\"", "\"is\"", "\"matches\"", "\"not\""];

/// Parses a complete filter.
///
/// # Errors
/// [`SyntaxError`] if the filter violates the grammar or exceeds a limit.
pub(super) fn parse(text: &str) -> Result<Expression> {
    let mut lexer = Lexer::new(text);
    let (token, position) = lexer.next_token()?;
    let mut parser = Parser { lexer, token, position, conditions: 0 };
    let expression = parser.parse_or(0)?;
    // Trailing input is an error, or a typo would silently shorten the filter.
    match parser.token {
        Token::End => Ok(expression),
        _ => parser.fail_expecting(EXPECTED_AFTER_EXPRESSION),
    }
}

/// Parser state, with one token of lookahead.
struct Parser<'a> {
    lexer: Lexer<'a>,
    /// The next token, which has not been consumed yet.
    token: Token,
    /// Where `token` starts.
    position: Position,
    /// Number of conditions parsed so far.
    conditions: usize,
}

impl Parser<'_> {
    fn parse_or(&mut self, depth: usize) -> Result<Expression> {
        let mut parts = vec![self.parse_and(depth)?];
        while self.eat_word("or")? {
            parts.push(self.parse_and(depth)?);
        }
        Ok(join_unless_single(parts, Expression::Any))
    }

    fn parse_and(&mut self, depth: usize) -> Result<Expression> {
        let mut parts = vec![self.parse_not(depth)?];
        while self.eat_word("and")? {
            parts.push(self.parse_not(depth)?);
        }
        Ok(join_unless_single(parts, Expression::All))
    }

    fn parse_not(&mut self, depth: usize) -> Result<Expression> {
        // Every recursive path passes through here, so this check bounds the stack depth.
        if depth > MAX_NESTING {
            let message = format!("nested more than {MAX_NESTING} deep");
            return Err(SyntaxError::other(self.position, message));
        }
        if self.is_word("not") {
            let word = self.advance()?;
            // `not` is a negation, unless `==` or `!=` follows. In that case it is a selector.
            if !matches!(self.token, Token::Equal | Token::NotEqual) {
                return Ok(Expression::Not(Box::new(self.parse_not(depth + 1)?)));
            }
            return self.parse_condition(word);
        }
        if self.token != Token::LeftParen {
            let first = self.expect_operand()?;
            return self.parse_condition(first);
        }
        self.advance()?;
        let inner = self.parse_or(depth + 1)?;
        if self.token != Token::RightParen {
            return self.fail_expecting(EXPECTED_AFTER_INNER);
        }
        self.advance()?;
        Ok(inner)
    }

    /// Parses the rest of a condition whose first token is `first`.
    fn parse_condition(&mut self, first: Token) -> Result<Expression> {
        // Every condition is evaluated for every row, so their number is limited.
        self.conditions += 1;
        if self.conditions > MAX_CONDITIONS {
            let message = format!("more than {MAX_CONDITIONS} conditions");
            return Err(SyntaxError::other(self.position, message));
        }
        let condition = match first {
            Token::Path { parts, has_brackets } => self.parse_after_path(parts, has_brackets)?,
            // A literal can only start `value [not] in selector`.
            Token::Number(value) | Token::Quoted(value) => {
                let negated = self.negation_before("in")?;
                self.parse_in_selector(value, negated)?
            }
            _ => return self.fail_expecting(EXPECTED_AT_START),
        };
        Ok(Expression::Condition(condition))
    }

    /// Parses the rest of a condition that starts with the path `parts`.
    fn parse_after_path(&mut self, parts: Vec<String>, has_brackets: bool) -> Result<Condition> {
        if matches!(self.token, Token::Equal | Token::NotEqual) {
            let negated = self.token == Token::NotEqual;
            self.advance()?;
            let operator = Operator::Equal(self.parse_value()?);
            return Ok(condition(parts, operator, negated));
        }
        if self.eat_word("is")? {
            let negated = self.negation_before("empty")?;
            // `negation_before` only peeked at `empty`; consume it.
            self.advance()?;
            return Ok(condition(parts, Operator::Empty, negated));
        }
        let negated = self.eat_word("not")?;
        // Before `in`, the path is a bare value rather than a selector. A path with brackets cannot
        // be a value.
        if self.is_word("in") && !has_brackets {
            return self.parse_in_selector(parts.join("."), negated);
        }
        if self.eat_word("contains")? {
            return Ok(condition(parts, Operator::In(self.parse_value()?), negated));
        }
        if self.eat_word("matches")? {
            let operator = Operator::Matches(self.parse_value()?);
            return Ok(condition(parts, operator, negated));
        }
        // After `not`, fewer operators are possible.
        if negated {
            return self.fail_expecting(&["\"contains\"", "\"in\"", "\"matches\""]);
        }
        self.fail_expecting(EXPECTED_AFTER_SELECTOR)
    }

    /// Consumes an optional `not` and checks that `word` follows. Returns whether `not` was
    /// present.
    fn negation_before(&mut self, word: &str) -> Result<bool> {
        let negated = self.eat_word("not")?;
        if self.is_word(word) {
            return Ok(negated);
        }
        let word = format!("{word:?}");
        if negated {
            return self.fail_expecting(&[&word]);
        }
        self.fail_expecting(&[&word, "\"not\""])
    }

    /// Parses `in` and the selector after it.
    fn parse_in_selector(&mut self, value: String, negated: bool) -> Result<Condition> {
        // The caller has only peeked at `in`; consume it.
        self.advance()?;
        let start = self.position;
        match self.advance()? {
            Token::Path { parts, .. } => Ok(condition(parts, Operator::In(value), negated)),
            _ => Err(SyntaxError::expected(start, &["selector"])),
        }
    }

    fn parse_value(&mut self) -> Result<String> {
        let value = match &self.token {
            // A bare word such as `web.example.net` lexes as a path; join it again.
            Token::Path { parts, has_brackets } if !has_brackets => parts.join("."),
            Token::Number(value) | Token::Quoted(value) => value.clone(),
            _ => return self.fail_expecting(EXPECTED_VALUE),
        };
        self.advance()?;
        Ok(value)
    }

    /// Consumes the current token, which must be able to start a condition.
    fn expect_operand(&mut self) -> Result<Token> {
        match self.token {
            Token::Path { .. } | Token::Number(_) | Token::Quoted(_) => self.advance(),
            _ => self.fail_expecting(EXPECTED_AT_START),
        }
    }

    fn is_word(&self, word: &str) -> bool {
        matches!(&self.token, Token::Path { parts, .. } if *parts == [word])
    }

    /// Consumes `word` if it is next, and returns whether it was.
    fn eat_word(&mut self, word: &str) -> Result<bool> {
        let is_next = self.is_word(word);
        if is_next {
            self.advance()?;
        }
        Ok(is_next)
    }

    /// Returns the error that one of `tokens` was expected instead of the current token.
    fn fail_expecting<T>(&self, tokens: &[&str]) -> Result<T> {
        Err(SyntaxError::expected(self.position, tokens))
    }

    /// Advances by one token and returns the consumed token.
    fn advance(&mut self) -> Result<Token> {
        let (token, position) = self.lexer.next_token()?;
        self.position = position;
        Ok(std::mem::replace(&mut self.token, token))
    }
}

/// Returns the only part as is, or else combines the parts with `join`.
fn join_unless_single(
    mut parts: Vec<Expression>,
    join: fn(Vec<Expression>) -> Expression,
) -> Expression {
    if parts.len() == 1 { parts.remove(0) } else { join(parts) }
}

fn condition(parts: Vec<String>, operator: Operator, negated: bool) -> Condition {
    Condition { selector: Selector(parts), operator, negated }
}
