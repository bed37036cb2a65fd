//! Regular expressions with the syntax and meaning of Go's `regexp`, which is what Consul's users
//! write.
//!
//! The `regex` crate has a different dialect, in which `\w` covers Unicode, `[a&&b]` is an
//! intersection and `[\w-.]` is an error. So herald's own `parser` module parses the expression,
//! and the `regex` crate's engine only does the matching.
//!
//! Source: <https://pkg.go.dev/regexp/syntax>.

mod class;
mod error;
mod parser;
#[cfg(test)]
mod tests;

use regex_automata::meta::Regex;

pub use self::error::{PatternError, SyntaxError};

/// Maximum size of one compiled expression in bytes. `.{1000}` and `\pL{1,63}` fit.
const MAX_COMPILED_BYTES: usize = 2 << 20;

/// A compiled regular expression. Matching is unanchored and linear in the length of the input.
#[derive(Clone, Debug)]
pub struct Pattern {
    regex: Regex,
    /// The number of capture groups. It is stored separately, because the engine's count omits the
    /// group in `(a){0}`.
    group_count: usize,
}

impl Pattern {
    /// Compiles `expression` into at most 2 MiB.
    ///
    /// # Errors
    /// [`PatternError`].
    pub fn new(expression: &str) -> Result<Self, PatternError> {
        Self::with_limit(expression, MAX_COMPILED_BYTES)
    }

    /// Compiles `expression` into at most `max_bytes`.
    ///
    /// # Errors
    /// [`PatternError`].
    pub fn with_limit(expression: &str, max_bytes: usize) -> Result<Self, PatternError> {
        let (hir, group_count) = parser::parse(expression, max_bytes)?;
        let config = Regex::config().nfa_size_limit(Some(max_bytes));
        let built = Regex::builder().configure(config).build_from_hir(&hir);
        // The syntax is valid by now, so the build can only fail by exceeding a limit.
        let regex = built.map_err(|_| PatternError::TooLarge(max_bytes))?;
        Ok(Self { regex, group_count })
    }

    /// Whether some part of `text` matches.
    pub fn is_match(&self, text: &str) -> bool {
        self.regex.is_match(text)
    }

    /// Returns the number of capture groups, excluding the whole match.
    pub fn group_count(&self) -> usize {
        self.group_count
    }

    /// Returns the first match in `text` followed by its groups, or nothing if there is no match.
    /// Unmatched groups are empty.
    pub fn groups<'t>(&self, text: &'t str) -> Vec<&'t str> {
        let mut captures = self.regex.create_captures();
        self.regex.captures(text, &mut captures);
        if !captures.is_match() {
            return Vec::new();
        }
        let group = |index| captures.get_group(index).map_or("", |span| &text[span]);
        (0..=self.group_count).map(group).collect()
    }
}
