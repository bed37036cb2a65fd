//! Evaluates a filter against rows. Evaluation cannot fail, because `resolve` has type-checked
//! every condition.

use herald_types::Pattern;

use super::field::{FieldPart, Row, SelectorTarget};
use super::row::Value;
use super::syntax::Expression;

/// An expression whose conditions are bound to fields.
pub(super) type Predicate = Expression<Box<Condition>>;

/// One condition on one field.
#[derive(Clone, Debug)]
pub(super) struct Condition {
    pub(super) target: SelectorTarget,
    pub(super) comparison: Comparison,
    pub(super) negated: bool,
}

/// An operator with its value, converted to the field's type.
#[derive(Clone, Debug)]
pub(super) enum Comparison {
    /// Equals this string.
    String(Box<str>),
    /// Equals this number.
    Number(i64),
    /// Equals this boolean.
    Bool(bool),
    Matches(Pattern),
    /// Has this element, key or substring.
    In(Box<str>),
    Empty,
}

impl Predicate {
    /// Returns whether `row` satisfies the predicate.
    pub(super) fn evaluate<R: Row>(&self, row: &R) -> bool {
        match self {
            Self::All(predicates) => predicates.iter().all(|predicate| predicate.evaluate(row)),
            Self::Any(predicates) => predicates.iter().any(|predicate| predicate.evaluate(row)),
            Self::Not(predicate) => !predicate.evaluate(row),
            Self::Condition(condition) => condition.evaluate(row),
        }
    }
}

impl Condition {
    fn evaluate<R: Row>(&self, row: &R) -> bool {
        let field = self.target.field;
        if self.target.is_per_check {
            // One matching check is enough, even for a negated condition.
            return row.any_check(|check| self.evaluate_value(check.value(field)));
        }
        self.evaluate_value(row.value(field))
    }

    fn evaluate_value(&self, value: Value<'_>) -> bool {
        let selected = self.target.part.extract(value);
        // A missing map key fails every comparison, so it satisfies every negated comparison.
        let holds = selected.is_some_and(|value| self.comparison.evaluate(&value));
        if self.negated { !holds } else { holds }
    }
}

impl FieldPart {
    /// Returns this part of `value`, or `None` if the key is missing.
    fn extract<'a>(&self, value: Value<'a>) -> Option<Value<'a>> {
        match self {
            Self::Whole => Some(value),
            Self::Key(key) => match value {
                Value::Meta(meta) => meta.get(key).map(Value::String),
                Value::StringMap(tags) => tags.get(&**key).map(|text| Value::String(text)),
                Value::ListMap(lists) => lists.get(&**key).map(|list| Value::StringList(list)),
                Value::Addresses(addresses) => addresses.get(key).map(Into::into),
                _ => None,
            },
            Self::KeyAddress(key) | Self::KeyPort(key) => {
                let Value::TaggedAddresses(addresses) = value else {
                    return None;
                };
                let tagged = addresses.get(key)?;
                Some(match self {
                    Self::KeyPort(_) => Value::Number(tagged.port.into()),
                    _ => (&tagged.address).into(),
                })
            }
        }
    }
}

impl Comparison {
    fn evaluate(&self, value: &Value<'_>) -> bool {
        match (self, value) {
            (Self::String(expected), value) => as_str(value) == Some(expected),
            (Self::Number(expected), Value::Number(number)) => expected == number,
            (Self::Bool(expected), Value::Bool(flag)) => expected == flag,
            (Self::Matches(regex), value) => as_str(value).is_some_and(|text| regex.is_match(text)),
            (Self::In(expected), value) => contains(value, expected),
            (Self::Empty, value) => is_empty(value),
            // This arm is never reached, because `resolve` has matched the comparison to the
            // field's type.
            (Self::Number(_) | Self::Bool(_), _) => false,
        }
    }
}

fn as_str<'a>(value: &'a Value<'_>) -> Option<&'a str> {
    match value {
        Value::String(text) => Some(text),
        // The bytes were written from strings, so the conversion always succeeds.
        Value::Formatted(text) => std::str::from_utf8(text.as_bytes()).ok(),
        _ => None,
    }
}

/// Returns whether `expected` is an element of a list, a key of a map or a substring of a string.
fn contains(value: &Value<'_>, expected: &str) -> bool {
    match value {
        Value::StringList(strings) => strings.iter().any(|text| **text == *expected),
        Value::Meta(meta) => meta.get(expected).is_some(),
        Value::StringMap(tags) => tags.contains_key(expected),
        Value::ListMap(lists) => lists.contains_key(expected),
        Value::Addresses(addresses) => addresses.contains_key(expected),
        Value::TaggedAddresses(addresses) => addresses.contains_key(expected),
        value => as_str(value).is_some_and(|text| text.contains(expected)),
    }
}

fn is_empty(value: &Value<'_>) -> bool {
    match value {
        Value::StringList(strings) => strings.is_empty(),
        Value::Meta(meta) => meta.is_empty(),
        Value::StringMap(tags) => tags.is_empty(),
        Value::ListMap(lists) => lists.is_empty(),
        Value::Addresses(addresses) => addresses.is_empty(),
        Value::TaggedAddresses(addresses) => addresses.is_empty(),
        Value::List { is_empty } => *is_empty,
        _ => false,
    }
}
