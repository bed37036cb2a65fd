//! Binds an expression to the fields of one kind of row.

use std::num::IntErrorKind;

use herald_types::Pattern;

use super::evaluate::{Comparison, Condition, Predicate};
use super::field::{FieldType, RowKind, SelectorTarget};
use super::limits::MAX_FILTER_BYTES;
use super::syntax::{self, Expression, Operator};
use super::{Filter, FilterError, MAX_REGEXES, parser};

/// Type-checks each condition against the field that it selects.
///
/// # Errors
/// [`FilterError`] for the first condition that is invalid for this kind of row.
pub(super) fn resolve(expression: &Expression, kind: RowKind) -> Result<Filter, FilterError> {
    let regex_count = 0;
    let mut resolver = Resolver { kind, regex_count };
    let predicate = resolver.resolve_expression(expression)?;
    let expensive = resolver.regex_count > 0;
    Ok(Filter { kind, predicate, expensive })
}

struct Resolver {
    kind: RowKind,
    /// Number of regular expressions compiled so far.
    regex_count: usize,
}

impl Resolver {
    fn resolve_expression(&mut self, expression: &Expression) -> Result<Predicate, FilterError> {
        Ok(match expression {
            Expression::All(parts) => Predicate::All(self.resolve_all(parts)?),
            Expression::Any(parts) => Predicate::Any(self.resolve_all(parts)?),
            Expression::Not(part) => Predicate::Not(Box::new(self.resolve_expression(part)?)),
            Expression::Condition(condition) => {
                Predicate::Condition(Box::new(self.resolve_condition(condition)?))
            }
        })
    }

    fn resolve_all(&mut self, parts: &[Expression]) -> Result<Vec<Predicate>, FilterError> {
        let predicates = parts.iter().map(|part| self.resolve_expression(part));
        predicates.collect()
    }

    fn resolve_condition(
        &mut self,
        condition: &syntax::Condition,
    ) -> Result<Condition, FilterError> {
        let selector = || condition.selector.0.join(".");
        let target = SelectorTarget::find(self.kind, &condition.selector);
        let target = target.ok_or_else(|| FilterError::Selector(selector()))?;
        let invalid_operator = || FilterError::Operator {
            operator: condition.operator.name(condition.negated),
            selector: selector(),
        };
        let coerce = |value: &str, comparison: Result<Comparison, String>| {
            comparison.map_err(|reason| FilterError::Value {
                value: value.to_owned(),
                selector: selector(),
                reason,
            })
        };
        let is_collection = matches!(
            target.kind,
            FieldType::StringList
                | FieldType::StringMap
                | FieldType::ListMap
                | FieldType::AddressMap
        );
        // Convert the value now, so that evaluating a row cannot fail.
        let comparison = match (&condition.operator, target.kind) {
            (Operator::Equal(value), FieldType::String) => {
                Comparison::String(value.as_str().into())
            }
            (Operator::Equal(value), FieldType::Number) => {
                coerce(value, parse_int(value).map(Comparison::Number))?
            }
            (Operator::Equal(value), FieldType::Bool) => {
                coerce(value, parse_bool(value).map(Comparison::Bool))?
            }
            (Operator::Matches(expression), FieldType::String) => {
                Comparison::Matches(self.compile(expression)?)
            }
            (Operator::In(value), kind) if is_collection || kind == FieldType::String => {
                Comparison::In(value.as_str().into())
            }
            (Operator::Empty, kind) if is_collection || kind == FieldType::List => {
                Comparison::Empty
            }
            _ => return Err(invalid_operator()),
        };
        Ok(Condition { target, comparison, negated: condition.negated })
    }

    fn compile(&mut self, expression: &str) -> Result<Pattern, FilterError> {
        // Check before compiling: each pattern costs time and memory.
        self.regex_count += 1;
        if self.regex_count > MAX_REGEXES {
            return Err(FilterError::TooManyRegexes);
        }
        Pattern::new(expression).map_err(|error| FilterError::Regex(expression.into(), error))
    }
}

/// Parses an integer in Go's syntax, with an optional sign and base prefix.
fn parse_int(text: &str) -> Result<i64, String> {
    let (sign, digits) = match text.as_bytes().first() {
        Some(b'+' | b'-') => text.split_at(1),
        _ => ("", text),
    };
    let (base, digits) = match digits.as_bytes() {
        [b'0', b'x' | b'X', ..] => (16, &digits[2..]),
        [b'0', b'b' | b'B', ..] => (2, &digits[2..]),
        [b'0', b'o' | b'O', ..] => (8, &digits[2..]),
        // As in Go, a bare leading zero means octal.
        [b'0', _, ..] => (8, &digits[1..]),
        _ => (10, digits),
    };
    let error_message = |reason: &str| format!("strconv.ParseInt: parsing {text:?}: {reason}");
    // `from_str_radix` would accept a sign in this position.
    if digits.starts_with(['+', '-']) {
        return Err(error_message("invalid syntax"));
    }
    // Parse with the sign attached, or `i64::MIN` would overflow.
    i64::from_str_radix(&format!("{sign}{digits}"), base).map_err(|error| match error.kind() {
        IntErrorKind::PosOverflow | IntErrorKind::NegOverflow => {
            error_message("value out of range")
        }
        _ => error_message("invalid syntax"),
    })
}

/// Parses a boolean like Go's `strconv.ParseBool`.
fn parse_bool(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(format!("strconv.ParseBool: parsing {text:?}: invalid syntax")),
    }
}

impl Filter {
    /// Compiles `text` into a filter for rows of `kind`. Regular expressions use Go's syntax and
    /// are unanchored.
    ///
    /// # Errors
    /// [`FilterError`] if the filter is invalid or empty. Do not call this for a request without a
    /// filter.
    pub fn parse(text: &str, kind: RowKind) -> Result<Self, FilterError> {
        // Check the length first, to bound the work of parsing.
        if text.len() > MAX_FILTER_BYTES {
            return Err(FilterError::Length(text.len()));
        }
        resolve(&parser::parse(text)?, kind)
    }
}
