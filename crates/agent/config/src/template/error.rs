//! The errors of address templates, and the limits that they name.

use crate::interfaces::NetworkError;

/// Maximum length of a template, in bytes.
pub(super) const MAX_TEMPLATE_BYTES: usize = 4_096;

/// Maximum number of addresses that a pipeline stage may select. A filter with alternatives, such
/// as `a|b`, selects an address once for each alternative, so every stage can multiply the number.
pub(super) const MAX_SELECTED: usize = 100_000;

/// The reason given for templates that yield nothing.
pub(crate) const NO_ADDRESS: &str = "no address of this machine matches";

/// A string with address templates cannot be expanded.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TemplateError {
    #[error("address template of {bytes} bytes, at most {MAX_TEMPLATE_BYTES} are allowed")]
    TooLong { bytes: usize },
    #[error("address template {text:?} has no closing }}}}")]
    Unclosed { text: String },
    #[error("address template {text:?}: {reason}")]
    Pipeline { text: String, reason: PipelineError },
    /// The string expands to nothing, where an address is needed.
    #[error("address template {text:?}: {NO_ADDRESS}")]
    NoAddress { text: String },
}

/// The pipeline between `{{` and `}}` cannot be evaluated. A variant holds the part at fault.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PipelineError {
    #[error("{0:?} is not supported")]
    Character(char),
    #[error("\\{0} is not a valid escape")]
    Escape(String),
    #[error("{0:?} has no closing quote")]
    UnclosedQuote(String),

    #[error("the template is empty")]
    Empty,
    #[error("a pipeline stage is empty")]
    EmptyStage,
    #[error("{0} is not a function name")]
    NotAFunction(String),
    #[error("{0} takes interfaces, not a string")]
    StringInput(String),
    #[error("it yields interfaces, not an address: add | attr \"address\"")]
    YieldsInterfaces,
    /// The function is unknown, or does not take these arguments or this position.
    #[error("{0} is not supported here")]
    UnsupportedCall(String),

    #[error("{0} is not a count")]
    Count(String),
    #[error("offset {count} exceeds the {length} addresses")]
    Offset { count: String, length: usize },
    #[error("it selects more than {MAX_SELECTED} addresses")]
    TooManySelected,
    #[error("size {0:?} is not a prefix length")]
    Size(String),
    #[error("{0:?} is not a regular expression")]
    Regex(String),
    #[error(transparent)]
    Network(#[from] NetworkError),

    #[error("attribute {0:?} is not supported")]
    UnknownAttribute(String),
    #[error("filter {0:?} is not supported")]
    UnknownFilter(String),
    #[error("flag {0:?} is not supported")]
    UnknownFlag(String),
    #[error("RFC {0:?} is not supported")]
    UnknownRfc(String),
    #[error("sort key {0:?} is not supported")]
    UnknownSortKey(String),
    #[error("type {0:?} is not supported")]
    UnknownType(String),
}
