//! Evaluates a filter against rows. Evaluation cannot fail, because `resolve` has type-checked
//! every condition.

use herald_types::Pattern;

use super::field::{Part, Row, SelectorTarget};
use super::row::Value;
use super::syntax::Expression;

/// An expression whose conditions are bound to fields.
pub(super) type Test = Expression<Box<Condition>>;

/// One condition on one field.
#[derive(Clone, Debug)]
pub(super) struct Condition {
    pub(super) selected: SelectorTarget,
    pub(super) comparison: Comparison,
    pub(super) negated: bool,
}

/// An operator with its value, converted to the field's type.
#[derive(Clone, Debug)]
pub(super) enum Comparison {
    Text(Box<str>),
    Number(i64),
    Switch(bool),
    Matches(Pattern),
    In(Box<str>),
    Empty,
}

impl Test {
    /// Returns whether `row` satisfies the predicate.
    pub(super) fn holds<R: Row>(&self, row: &R) -> bool {
        match self {
            Self::All(tests) => tests.iter().all(|test| test.holds(row)),
            Self::Any(tests) => tests.iter().any(|test| test.holds(row)),
            Self::Not(test) => !test.holds(row),
            Self::Condition(condition) => condition.holds(row),
        }
    }
}

impl Condition {
    fn holds<R: Row>(&self, row: &R) -> bool {
        let field = self.selected.field;
        if self.selected.each {
            // One matching check is enough, even for a negated condition.
            return row.any_check(|check| self.holds_for(check.value(field)));
        }
        self.holds_for(row.value(field))
    }

    fn holds_for(&self, value: Value<'_>) -> bool {
        let found = self.selected.part.of_value(value);
        // A missing key equals nothing, so it satisfies every negated comparison.
        found.is_some_and(|value| self.comparison.holds(&value)) != self.negated
    }
}

impl Part {
    /// Returns this part of `value`, or `None` if the key is missing.
    fn of_value<'a>(&self, value: Value<'a>) -> Option<Value<'a>> {
        match self {
            Self::Whole => Some(value),
            Self::Key(key) => match value {
                Value::Meta(meta) => meta.get(key).map(Value::Text),
                Value::Tags(tags) => tags.get(&**key).map(|text| Value::Text(text)),
                Value::Addresses(addresses) => addresses.get(key).map(Into::into),
                _ => None,
            },
            Self::KeyAddress(key) | Self::KeyPort(key) => {
                let Value::Places(places) = value else {
                    return None;
                };
                let place = places.get(key)?;
                Some(match self {
                    Self::KeyPort(_) => Value::Number(place.port.into()),
                    _ => (&place.address).into(),
                })
            }
        }
    }
}

impl Comparison {
    fn holds(&self, value: &Value<'_>) -> bool {
        match (self, value) {
            (Self::Text(wanted), value) => text_of(value) == Some(wanted),
            (Self::Number(wanted), Value::Number(number)) => wanted == number,
            (Self::Switch(wanted), Value::Switch(switch)) => wanted == switch,
            (Self::Matches(regex), value) => {
                text_of(value).is_some_and(|text| regex.is_match(text))
            }
            (Self::In(wanted), value) => contains(value, wanted),
            (Self::Empty, value) => is_empty(value),
            (Self::Number(_) | Self::Switch(_), _) => false,
        }
    }
}

fn text_of<'a>(value: &'a Value<'_>) -> Option<&'a str> {
    match value {
        Value::Text(text) => Some(text),
        Value::Short(short) => std::str::from_utf8(short.octets()).ok(),
        _ => None,
    }
}

/// Returns whether `wanted` is an element of a list, a key of a map or a substring of a string.
fn contains(value: &Value<'_>, wanted: &str) -> bool {
    match value {
        Value::Texts(texts) => texts.iter().any(|text| **text == *wanted),
        Value::Meta(meta) => meta.get(wanted).is_some(),
        Value::Tags(tags) => tags.contains_key(wanted),
        Value::Addresses(addresses) => addresses.contains_key(wanted),
        Value::Places(places) => places.contains_key(wanted),
        value => text_of(value).is_some_and(|text| text.contains(wanted)),
    }
}

fn is_empty(value: &Value<'_>) -> bool {
    match value {
        Value::Texts(texts) => texts.is_empty(),
        Value::Meta(meta) => meta.is_empty(),
        Value::Tags(tags) => tags.is_empty(),
        Value::Addresses(addresses) => addresses.is_empty(),
        Value::Places(places) => places.is_empty(),
        Value::List { is_empty } => *is_empty,
        _ => false,
    }
}
