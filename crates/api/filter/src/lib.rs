//! Filter expressions (`?filter=`), with which a client selects the rows that a read returns.
//!
//! A filter is compiled once: `lexer` splits it into tokens, `parser` builds a `syntax` tree, and
//! `resolve` binds the tree to the fields of one kind of row (`field`). An unknown selector, an
//! operator that the field's type does not support, or a malformed value is therefore rejected
//! before any row is examined. `evaluate` then tests each row (`row`) using borrowed values,
//! without allocating. Callers decide which rows to filter and how to report errors.
//!
//! ```text
//! expression = all { "or" all }
//! all        = not { "and" not }
//! not        = "not" not | "(" expression ")" | condition
//! condition  = selector ( "==" | "!=" | "matches" | "contains" ) value
//!            | selector "is" "empty"
//!            | value "in" selector
//! ```
//!
//! A selector names a field of the row, such as `Service.Port` or `Node.Meta["rack"]`. The negation
//! of `==` is `!=`. The other operators are negated with `not`, as in `not in` and `is not empty`.
//! Keywords are lower case and selectors are case-sensitive.
//!
//! **Invariant**: a parsed filter has at most [`MAX_CONDITIONS`] conditions, nested at most
//! [`MAX_NESTING`] deep. At most [`MAX_REGEXES`] of them use a regular expression.
//!
//! **Invariant**: no input makes parsing panic or recurse without bound.

mod evaluate;
mod field;
mod lexer;
mod limits;
mod parser;
mod resolve;
mod row;
mod syntax;

#[cfg(test)]
mod tests;

use herald_types::PatternError;

use self::evaluate::Predicate;
use self::lexer::SyntaxError;

pub use self::field::{Row, RowKind};
pub use self::limits::{MAX_CONDITIONS, MAX_FILTER_BYTES, MAX_NESTING, MAX_REGEXES};
pub use self::row::{
    CatalogRow, CheckRow, ClaimsRow, HealthRow, MemberRow, NodeRow, ServiceRow, check_row,
};

/// An invalid filter. No state changed, and a retry fails the same way. The messages match
/// Consul's, because clients display them.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FilterError {
    /// The filter is too long.
    #[error("filter has {0} bytes, at most {MAX_FILTER_BYTES} are allowed")]
    Length(usize),
    /// The filter does not follow the grammar.
    #[error("{0}")]
    Syntax(#[from] SyntaxError),
    /// The dotted selector does not name a field of the row.
    #[error("Selector {0:?} is not valid")]
    Selector(String),
    /// The field's type does not support the operator.
    #[error("Invalid match operator {operator:?} for selector {selector:?}")]
    Operator {
        /// Consul's name for the operator.
        operator: &'static str,
        /// The selector.
        selector: String,
    },
    /// The value cannot be converted to the field's type.
    #[error("Failed to coerce value {value:?} for selector {selector:?}: {reason}")]
    Value {
        /// The value as written.
        value: String,
        /// The selector.
        selector: String,
        /// Why the conversion failed.
        reason: String,
    },
    /// The operand of `matches` is not a valid regular expression, or is too large.
    #[error("Failed to compile regular expression {0:?}: {1}")]
    Regex(String, PatternError),
    /// Too many conditions use regular expressions.
    #[error("filter has more than {MAX_REGEXES} regular expressions")]
    TooManyRegexes,
}

impl FilterError {
    /// Returns the message for an API response. Its prefix is Consul's, because clients match on
    /// that prefix.
    pub fn to_response_text(&self) -> String {
        format!("Failed to create boolean expression evaluator: {self}")
    }
}

/// A filter compiled for one kind of row.
#[derive(Clone, Debug)]
pub struct Filter {
    kind: RowKind,
    predicate: Predicate,
    expensive: bool,
}

impl Filter {
    /// Returns whether `row` passes the filter. Does not allocate, except for the cache that a
    /// regular expression reuses between rows.
    pub fn matches<R: Row>(&self, row: &R) -> bool {
        debug_assert_eq!(self.kind, R::KIND, "a filter is for rows of one kind");
        self.predicate.evaluate(row)
    }

    /// Returns whether the filter is expensive to evaluate, that is, uses a regular expression.
    pub fn is_expensive(&self) -> bool {
        self.expensive
    }
}
