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
    let mut resolver = Resolver { kind, regex_count: 0 };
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
        parts.iter().map(|part| self.resolve_expression(part)).collect()
    }

    fn resolve_condition(
        &mut self,
        condition: &syntax::Condition,
    ) -> Result<Condition, FilterError> {
        let selector = || condition.selector.0.join(".");
        let Some(target) = SelectorTarget::find(self.kind, &condition.selector) else {
            return Err(FilterError::Selector(selector()));
        };

        let invalid_value = |value: &str, error: ValueError| FilterError::Value {
            value: value.to_owned(),
            selector: selector(),
            reason: error.to_string(),
        };
        // These types support both `in` and `is empty`. A `List` supports only `is empty`.
        let is_collection = matches!(
            target.part_type,
            FieldType::StringList
                | FieldType::StringMap
                | FieldType::ListMap
                | FieldType::AddressMap
        );
        // Convert the value now, so that evaluating a row cannot fail.
        let comparison = match (&condition.operator, target.part_type) {
            (Operator::Equal(value), FieldType::String) => {
                Comparison::String(value.as_str().into())
            }
            (Operator::Equal(value), FieldType::Number) => {
                let number = parse_int(value).map_err(|error| invalid_value(value, error))?;
                Comparison::Number(number)
            }
            (Operator::Equal(value), FieldType::Bool) => {
                let flag = parse_bool(value).map_err(|error| invalid_value(value, error))?;
                Comparison::Bool(flag)
            }
            (Operator::Matches(regex), FieldType::String) => {
                Comparison::Matches(self.compile(regex)?)
            }
            (Operator::In(value), part_type) if is_collection || part_type == FieldType::String => {
                Comparison::In(value.as_str().into())
            }
            (Operator::Empty, part_type) if is_collection || part_type == FieldType::List => {
                Comparison::Empty
            }
            _ => {
                let operator = condition.operator.name(condition.negated);
                return Err(FilterError::Operator { operator, selector: selector() });
            }
        };
        Ok(Condition { target, comparison, negated: condition.negated })
    }

    fn compile(&mut self, regex: &str) -> Result<Pattern, FilterError> {
        // Check before compiling: each pattern costs time and memory.
        self.regex_count += 1;
        if self.regex_count > MAX_REGEXES {
            return Err(FilterError::TooManyRegexes);
        }
        Pattern::new(regex).map_err(|error| FilterError::Regex(regex.into(), error))
    }
}

/// Why a value cannot be converted to the type of its field. The messages match Go's.
#[derive(Debug, thiserror::Error)]
enum ValueError {
    #[error("strconv.ParseInt: parsing {0:?}: invalid syntax")]
    NotAnInteger(String),
    #[error("strconv.ParseInt: parsing {0:?}: value out of range")]
    OutOfRange(String),
    #[error("strconv.ParseBool: parsing {0:?}: invalid syntax")]
    NotABoolean(String),
}

/// Parses an integer in Go's syntax, with an optional sign and base prefix.
fn parse_int(text: &str) -> Result<i64, ValueError> {
    let (sign, unsigned) = match text.as_bytes().first() {
        Some(b'+' | b'-') => text.split_at(1),
        _ => ("", text),
    };
    let (base, digits) = match unsigned.as_bytes() {
        [b'0', b'x' | b'X', ..] => (16, &unsigned[2..]),
        [b'0', b'b' | b'B', ..] => (2, &unsigned[2..]),
        [b'0', b'o' | b'O', ..] => (8, &unsigned[2..]),
        // As in Go, a bare leading zero means octal.
        [b'0', _, ..] => (8, &unsigned[1..]),
        _ => (10, unsigned),
    };

    // `from_str_radix` would accept a sign after the base prefix, as in `0x-1`, but Go does not.
    if digits.starts_with(['+', '-']) {
        return Err(ValueError::NotAnInteger(text.to_owned()));
    }
    // Parse with the sign attached, or `i64::MIN` would overflow.
    i64::from_str_radix(&format!("{sign}{digits}"), base).map_err(|error| match error.kind() {
        IntErrorKind::PosOverflow | IntErrorKind::NegOverflow => {
            ValueError::OutOfRange(text.to_owned())
        }
        _ => ValueError::NotAnInteger(text.to_owned()),
    })
}

/// Parses a boolean like Go's `strconv.ParseBool`.
fn parse_bool(text: &str) -> Result<bool, ValueError> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(ValueError::NotABoolean(text.to_owned())),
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
