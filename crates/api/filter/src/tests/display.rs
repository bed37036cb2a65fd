//! Prints expressions, for the round-trip property test.

use std::fmt;

use crate::syntax::{Condition, Expression, Operator, Selector};

/// Returns whether `text` can appear unquoted in a selector: a letter, then letters, digits and
/// `_`.
fn is_word(text: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_alphabetic())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

/// Prints the expression so that it parses back to the same tree.
impl fmt::Display for Expression {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::All(parts) => join(formatter, parts, " and "),
            Self::Any(parts) => join(formatter, parts, " or "),
            Self::Not(part) => {
                formatter.write_str("not ")?;
                grouped(formatter, part)
            }
            Self::Condition(condition) => write!(formatter, "{condition}"),
        }
    }
}

fn join(formatter: &mut fmt::Formatter<'_>, parts: &[Expression], separator: &str) -> fmt::Result {
    for (number, part) in parts.iter().enumerate() {
        if number > 0 {
            formatter.write_str(separator)?;
        }
        grouped(formatter, part)?;
    }
    Ok(())
}

/// Prints `part`, in parentheses if it is an `and` or `or` expression.
fn grouped(formatter: &mut fmt::Formatter<'_>, part: &Expression) -> fmt::Result {
    match part {
        Expression::All(_) | Expression::Any(_) => write!(formatter, "({part})"),
        Expression::Not(_) | Expression::Condition(_) => write!(formatter, "{part}"),
    }
}

impl fmt::Display for Condition {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let selector = &self.selector;
        let not = if self.negated { "not " } else { "" };
        match &self.operator {
            Operator::Equal(value) => {
                let sign = if self.negated { "!=" } else { "==" };
                write!(formatter, "{selector} {sign} {}", QuotedText(value))
            }
            Operator::Matches(value) => {
                write!(formatter, "{selector} {not}matches {}", QuotedText(value))
            }
            Operator::In(value) => write!(formatter, "{} {not}in {selector}", QuotedText(value)),
            Operator::Empty => write!(formatter, "{selector} is {not}empty"),
        }
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (number, part) in self.0.iter().enumerate() {
            match number {
                0 => formatter.write_str(part)?,
                _ if is_word(part) => write!(formatter, ".{part}")?,
                _ => write!(formatter, "[{}]", QuotedText(part))?,
            }
        }
        Ok(())
    }
}

/// Prints a string in double quotes, with escapes.
struct QuotedText<'a>(&'a str);

impl fmt::Display for QuotedText<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("\"")?;
        for ch in self.0.chars() {
            match ch {
                '"' | '\\' => write!(formatter, "\\{ch}")?,
                _ if ch.is_control() => write!(formatter, "\\U{:08x}", u32::from(ch))?,
                _ => write!(formatter, "{ch}")?,
            }
        }
        formatter.write_str("\"")
    }
}
