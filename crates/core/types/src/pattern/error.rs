//! Why a regular expression is rejected.

/// Maximum nesting of groups and repetitions. The engine's compiler recurses over them.
pub(super) const MAX_DEPTH: usize = 64;

/// The expression is invalid or exceeds a limit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    /// A syntax error that Go reports too. Holds the reason and the input from the offending
    /// position.
    #[error("error parsing regexp: {0}: `{1}`")]
    Syntax(SyntaxError, String),
    /// Groups or repetitions nest too deeply.
    #[error("error parsing regexp: it nests more than {MAX_DEPTH} deep")]
    TooDeep,
    /// The compiled expression needs too much memory.
    #[error("the compiled expression needs more than {0} bytes")]
    TooLarge(usize),
}

/// A syntax error in a regular expression. The messages are Go's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SyntaxError {
    /// A `)` closes no group.
    #[error("unexpected )")]
    UnexpectedParen,
    /// A group is not closed.
    #[error("missing closing )")]
    MissingParen,
    /// A character class is not closed.
    #[error("missing closing ]")]
    MissingBracket,
    /// A repetition operator follows another.
    #[error("invalid nested repetition operator")]
    NestedRepetition,
    /// A repetition operator has nothing to repeat.
    #[error("missing argument to repetition operator")]
    MissingArgument,
    /// A repetition count is out of range.
    #[error("invalid repeat count")]
    RepeatCount,
    /// The name of a group is malformed.
    #[error("invalid named capture")]
    NamedCapture,
    /// What follows `(?` is not supported.
    #[error("invalid or unsupported Perl syntax")]
    PerlSyntax,
    /// A range or a named class is invalid.
    #[error("invalid character class range")]
    ClassRange,
    /// An escape sequence is invalid.
    #[error("invalid escape sequence")]
    Escape,
    /// The expression ends in a backslash.
    #[error("trailing backslash at end of expression")]
    TrailingBackslash,
}
