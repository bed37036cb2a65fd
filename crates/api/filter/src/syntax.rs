//! The syntax tree of a filter, before its selectors are resolved.

/// An expression over conditions of type `C`. A group in parentheses is not flattened into its
/// parent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Expression<C = Condition> {
    /// Joined by `and`: two or more.
    All(Vec<Self>),
    /// Joined by `or`: two or more.
    Any(Vec<Self>),
    /// Negated by `not`.
    Not(Box<Self>),
    /// One condition.
    Condition(C),
}

/// One condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Condition {
    pub(super) selector: Selector,
    pub(super) operator: Operator,
    /// Whether the operator is negated.
    pub(super) negated: bool,
}

/// A path of field names and keys, outermost first. Never empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Selector(pub(super) Vec<String>);

/// The operator of a condition, with the value as written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Operator {
    /// `selector == value`
    Equal(String),
    /// `selector matches value`
    Matches(String),
    /// `value in selector`, and `selector contains value`, which means the same.
    In(String),
    /// `selector is empty`
    Empty,
}

impl Operator {
    /// Returns the operator's name as it appears in Consul's error messages.
    pub(super) fn name(&self, negated: bool) -> &'static str {
        match (self, negated) {
            (Self::Equal(_), false) => "Equal",
            (Self::Equal(_), true) => "Not Equal",
            (Self::Matches(_), false) => "Matches",
            (Self::Matches(_), true) => "Not Matches",
            (Self::In(_), false) => "In",
            (Self::In(_), true) => "Not In",
            (Self::Empty, false) => "Is Empty",
            (Self::Empty, true) => "Is Not Empty",
        }
    }
}
