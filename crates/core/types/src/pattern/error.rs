//! Why a regular expression is rejected.

/// Maximum nesting of groups and repetitions. The engine's compiler recurses over them.
pub(super) const MAX_DEPTH: usize = 64;

/// The expression is invalid or exceeds a limit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    /// A syntax error that Go reports too. Holds the reason and the input from the offending
    /// position.
    #[error("error parsing regexp: {0}: `{1}`")]
    Syntax(&'static str, String),
    /// Groups or repetitions nest too deeply.
    #[error("error parsing regexp: it nests more than {MAX_DEPTH} deep")]
    TooDeep,
    /// The compiled expression needs too much memory.
    #[error("the compiled expression needs more than {0} bytes")]
    TooLarge(usize),
}
