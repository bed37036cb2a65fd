//! Normalises a request's path once, before routing.

use std::borrow::Cow;

/// The path prefix of KV keys.
pub(crate) const KV_PREFIX: &str = "/v1/kv/";

/// Resolves empty, `.` and `..` segments, including percent-encoded dots (RFC 3986 §6.2.2.2). A
/// trailing slash is preserved. So is an encoded slash (`%2F`), which is part of a segment rather
/// than a separator. Returns `Borrowed` if and only if the path is already clean.
pub(crate) fn clean(path: &str) -> Cow<'_, str> {
    let inner = path.strip_prefix('/').unwrap_or(path);
    let (segments, has_trailing_slash) = match inner.strip_suffix('/') {
        Some(segments) => (segments, true),
        None => (inner, false),
    };

    let is_clean = |segment: &str| SegmentKind::of(segment) == SegmentKind::Name;
    // Fast path: almost every path is clean, and needs no allocation.
    if path == "/" || (path.starts_with('/') && segments.split('/').all(is_clean)) {
        return Cow::Borrowed(path);
    }

    let mut resolved: Vec<&str> = Vec::new();
    for segment in segments.split('/') {
        match SegmentKind::of(segment) {
            SegmentKind::Name => resolved.push(segment),
            SegmentKind::Empty | SegmentKind::Current => {}
            SegmentKind::Parent => {
                // At the root, `..` has nothing to remove and is dropped.
                resolved.pop();
            }
        }
    }

    let mut cleaned = String::with_capacity(path.len());
    for segment in &resolved {
        cleaned.push('/');
        cleaned.push_str(segment);
    }
    if cleaned.is_empty() || has_trailing_slash {
        cleaned.push('/');
    }
    Cow::Owned(cleaned)
}

/// The meaning of one segment of a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SegmentKind {
    Empty,
    /// `.`, in any encoding.
    Current,
    /// `..`, in any encoding.
    Parent,
    /// Anything else, including `...`.
    Name,
}

impl SegmentKind {
    fn of(segment: &str) -> Self {
        if segment.is_empty() {
            return Self::Empty;
        }
        match strip_dot(segment) {
            Some("") => Self::Current,
            Some(rest) if strip_dot(rest) == Some("") => Self::Parent,
            _ => Self::Name,
        }
    }
}

/// Returns `text` without its leading `.` or `%2e`, or `None` if it starts with neither.
fn strip_dot(text: &str) -> Option<&str> {
    text.strip_prefix('.').or_else(|| text.strip_prefix("%2e")).or_else(|| text.strip_prefix("%2E"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn paths_are_cleaned() {
        for (path, cleaned) in [
            ("/", "/"),
            ("//", "/"),
            ("", "/"),
            ("//x", "/x"),
            ("/a/../b", "/b"),
            ("/../../etc", "/etc"),
            ("/v1/kv/%2e%2E/acl", "/v1/acl"),
            ("/a/./b/", "/a/b/"),
            ("/a/.%2e", "/"),
            ("/a/.../b", "/a/.../b"),
            ("/v1/catalog/nodes/", "/v1/catalog/nodes/"),
            ("/a/x%2F..%2Fy", "/a/x%2F..%2Fy"),
        ] {
            assert_eq!(clean(path), cleaned, "{path}");
        }
    }

    proptest! {
        #[test]
        fn cleaning_is_idempotent(path in "(/|\\.|%2e|a|%){0,12}") {
            let once = clean(&path).into_owned();
            prop_assert!(once.starts_with('/') && !once.starts_with("//"));
            prop_assert_eq!(clean(&once), once.as_str());
        }
    }
}
