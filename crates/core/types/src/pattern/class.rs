//! The named character classes of Go's regular expressions.

use regex_syntax::hir::{Class, ClassUnicode, ClassUnicodeRange, HirKind};

/// Returns the class of the code points from `first` to `last`. A bound that is a surrogate is
/// moved inward to the nearest character, since surrogates (U+D800 to U+DFFF) never occur in a
/// string.
pub(super) fn range(first: u32, last: u32) -> ClassUnicode {
    let first = char::from_u32(first).unwrap_or('\u{e000}');
    let last = char::from_u32(last).unwrap_or('\u{d7ff}');
    if first > last {
        return ClassUnicode::empty();
    }
    ClassUnicode::new([ClassUnicodeRange::new(first, last)])
}

/// Returns the class for `\d`, `\s` or `\w`. These are ASCII-only.
pub(super) fn perl(letter: char) -> Option<ClassUnicode> {
    match letter {
        'd' => posix("digit"),
        // Unlike `[:space:]`, this excludes the vertical tab.
        's' => Some(ascii(|byte| byte.is_ascii_whitespace())),
        'w' => posix("word"),
        _ => None,
    }
}

/// Returns the class for `[:name:]`.
pub(super) fn posix(name: &str) -> Option<ClassUnicode> {
    let contains: fn(u8) -> bool = match name {
        "alnum" => |byte| byte.is_ascii_alphanumeric(),
        "alpha" => |byte| byte.is_ascii_alphabetic(),
        "ascii" => |_| true,
        "blank" => |byte| matches!(byte, b' ' | b'\t'),
        "cntrl" => |byte| byte.is_ascii_control(),
        "digit" => |byte| byte.is_ascii_digit(),
        "graph" => |byte| byte.is_ascii_graphic(),
        "lower" => |byte| byte.is_ascii_lowercase(),
        "print" => |byte| matches!(byte, b' '..=b'~'),
        "punct" => |byte| byte.is_ascii_punctuation(),
        "space" => |byte| matches!(byte, b' ' | b'\t'..=b'\r'),
        "upper" => |byte| byte.is_ascii_uppercase(),
        "word" => |byte| byte.is_ascii_alphanumeric() || byte == b'_',
        "xdigit" => |byte| byte.is_ascii_hexdigit(),
        _ => return None,
    };
    Some(ascii(contains))
}

/// Returns the class for `\p{name}`: a general category or a script. Names match loosely, as in Go
/// 1.25 and later.
pub(super) fn unicode(name: &str) -> Option<ClassUnicode> {
    // `name` is inserted into an expression below, so it must not contain any syntax.
    let is_name = |character: char| character.is_ascii_alphabetic() || "_- ".contains(character);
    if !name.chars().all(is_name) {
        return None;
    }
    // `regex_syntax` has the Unicode tables. Try a general category (`gc`) first, then a script
    // (`sc`).
    let parsed = |property| regex_syntax::parse(&format!(r"\p{{{property}={name}}}")).ok();
    match parsed("gc").or_else(|| parsed("sc"))?.into_kind() {
        HirKind::Class(Class::Unicode(class)) => Some(class),
        // The parser simplifies a one-character class, such as `Zl`, to a literal.
        HirKind::Literal(literal) => {
            let only = str::from_utf8(&literal.0).ok()?.chars().next()?;
            Some(range(only.into(), only.into()))
        }
        _ => None,
    }
}

/// Returns the class of the ASCII characters that `contains` accepts.
fn ascii(contains: fn(u8) -> bool) -> ClassUnicode {
    let members = (0..128).filter(|byte| contains(*byte)).map(char::from);
    ClassUnicode::new(members.map(|character| ClassUnicodeRange::new(character, character)))
}
