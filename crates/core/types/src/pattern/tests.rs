//! Tests that regular expressions follow Go's syntax, and that their size and depth are limited.

use super::error::MAX_DEPTH;
use super::*;

#[test]
fn expressions_match_as_in_go() {
    for (expression, matching, not_matching) in [
        (r"^[\w-.]+$", "a-b.c", "a,b"),
        (r"^\w{1,63}$", "web_1", "wéb"),
        (r"^\d\s$", "1 ", "٣ "),
        (r"\bb", "éb", "ab"),
        (r"^[a&&b]$", "&", "c"),
        (r"^[[a]$", "[", "]"),
        (r"^a{,2}$", "a{,2}", "aa"),
        (r"\<a\>", "<a>", "a"),
        (r"^\Qa.\E+$", "a..", "ab"),
        (r"^\101\x42\x{43}$", "ABC", "101"),
        (r"(?P<1>a)(?<1>b)", "ab", "b"),
        (r"^(?i:a)a$", "Aa", "aA"),
        (r"^\p{^Greek}\PN$", "ab", "αb"),
        (r"^\pL{1,63}.{0,253}$", "é", "1"),
        (r"^a.{0,1000}$", "ab", "b"),
    ] {
        let pattern = Pattern::new(expression).expect(expression);
        assert!(pattern.is_match(matching), "{expression}");
        assert!(!pattern.is_match(not_matching), "{expression}");
    }
}

#[test]
fn syntax_unsupported_by_go_is_rejected() {
    for expression in ["a**", "(?x)a", r"\u0041", "a{1001}", "(a{50}){50}", r"\1", "[b-a]", "a)"] {
        let error = Pattern::new(expression).expect_err(expression);
        assert!(matches!(error, PatternError::Syntax(..)), "{expression}");
    }
}

#[test]
fn size_and_depth_are_bounded() {
    let nested = |depth| format!("{}a{}", "(b|c".repeat(depth), ")".repeat(depth));
    assert!(Pattern::new(&nested(MAX_DEPTH)).unwrap().is_match("b"));
    for (expression, error) in [
        (nested(MAX_DEPTH + 1), PatternError::TooDeep),
        ("(".repeat(100_000), PatternError::TooDeep),
        // A flag group between two `*` lets the repetitions nest.
        (format!("a{}", "*(?i)".repeat(100)), PatternError::TooDeep),
        (r"\pL{1000}".to_owned(), PatternError::TooLarge(MAX_COMPILED_BYTES)),
        (
            // This compiles to nothing, but its classes count against the limit while it is parsed.
            r"\pL{0}".repeat(500),
            PatternError::TooLarge(MAX_COMPILED_BYTES),
        ),
    ] {
        assert_eq!(Pattern::new(&expression).unwrap_err(), error);
    }
}
