//! The kinds of documents, and the spellings of a key that each accepts.

/// The kind of document, which determines what is accepted and how errors are worded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    /// A configuration file. A list with one item is accepted in place of that item, because tools
    /// that convert HCL to JSON write values that way.
    File,
    /// A request body in which unknown fields are rejected, as at `/v1/agent`.
    StrictBody,
    /// A request body whose unknown fields are skipped, as at `/v1/catalog`.
    LenientBody,
    /// A line of the journal in which an agent persists its registrations. Unknown fields are
    /// skipped, and maps are written as lists of pairs.
    Journal,
}

/// Returns whether `key` is an accepted spelling of `name`.
pub(super) fn key_matches(key: &str, name: &str, dialect: Dialect) -> bool {
    // A key with extra underscores is longer than `name`. Any other key can differ only in case.
    if key.len() <= name.len() {
        return key.eq_ignore_ascii_case(name);
    }

    // Underscores are ignored only if `name` is an HTTP API name, which starts with a capital
    // letter, and never in a lenient body.
    let ignores_underscores =
        dialect != Dialect::LenientBody && name.starts_with(char::is_uppercase);
    if !ignores_underscores {
        return false;
    }
    let lower = |byte: u8| byte.to_ascii_lowercase();
    let letters = key.bytes().filter(|byte| *byte != b'_');
    letters.map(lower).eq(name.bytes().map(lower))
}
