//! The limits on the size of a filter.

/// Maximum length of a filter, in bytes.
pub const MAX_FILTER_BYTES: usize = 8 * 1024;
/// Maximum nesting depth of parentheses and `not`.
pub const MAX_NESTING: usize = 64;
/// Maximum number of conditions in one filter.
pub const MAX_CONDITIONS: usize = 256;
/// Maximum number of regular expressions in one filter.
pub const MAX_REGEXES: usize = 16;
