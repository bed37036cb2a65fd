//! Encodes host names and metadata into the wire format that DNS answers copy.
//!
//! These functions are pure. They return `None` for input that cannot be encoded, and never panic.

/// Longest label (RFC 1035 §2.3.4).
const MAX_LABEL_BYTES: usize = 63;
/// Longest name in wire format, including the root label (RFC 1035 §2.3.4).
const MAX_NAME_BYTES: usize = 255;
/// Longest character-string (RFC 1035 §3.3).
const MAX_STRING_BYTES: usize = 255;
/// Longest RDATA, whose length field has 16 bits (RFC 1035 §3.2.1).
const MAX_RDATA_BYTES: usize = 65_535;

/// Encodes the labels of `name` in wire format, without the root and preserving case. Returns
/// `None` if a label is empty or longer than 63 bytes, or if the name with its root exceeds 255
/// bytes.
pub(super) fn labels(name: &str) -> Option<Box<[u8]>> {
    let mut bytes = Vec::with_capacity(name.len() + 1);
    for label in name.split('.') {
        let length = u8::try_from(label.len()).ok()?;
        if !(1..=MAX_LABEL_BYTES).contains(&label.len()) {
            return None;
        }
        bytes.push(length);
        bytes.extend_from_slice(label.as_bytes());
    }
    // The comparison is strict, to leave one byte for the root label.
    (bytes.len() < MAX_NAME_BYTES).then(|| bytes.into())
}

/// Encodes a host name in wire format, with the root. A trailing dot is ignored. Fails like
/// [`labels`].
pub(super) fn host(name: &str) -> Option<Box<[u8]>> {
    let mut bytes = labels(name.strip_suffix('.').unwrap_or(name))?.into_vec();
    // The root label is empty, so it is only a length byte.
    bytes.push(0);
    Some(bytes.into())
}

/// Encodes one metadata pair as TXT RDATA of the form `key=value` (RFC 1464 §2). Returns `None` if
/// it is too long for RDATA.
///
/// A backtick is the escape character. In the key, it escapes backticks, `=`, and leading and
/// trailing spaces. In the value, it escapes only backticks. If the key starts with `rfc1035-`,
/// only the value is written.
pub(super) fn txt(key: &str, value: &str) -> Option<Box<[u8]>> {
    let mut text = Vec::with_capacity(key.len() + value.len() + 2);
    if !starts_with_ignore_case(key, "rfc1035-") {
        quote_key(key, &mut text);
        text.push(b'=');
    }
    for byte in value.bytes() {
        if byte == b'`' {
            text.push(b'`');
        }
        text.push(byte);
    }
    character_strings(&text)
}

fn starts_with_ignore_case(text: &str, prefix: &str) -> bool {
    text.as_bytes()
        .get(..prefix.len())
        .is_some_and(|start| start.eq_ignore_ascii_case(prefix.as_bytes()))
}

fn quote_key(key: &str, text: &mut Vec<u8>) {
    let leading_len = key.len() - key.trim_start_matches(' ').len();
    let trailing_start = key.trim_end_matches(' ').len();
    for (position, byte) in key.bytes().enumerate() {
        let outer_space = byte == b' ' && (position < leading_len || position >= trailing_start);
        if outer_space || byte == b'`' || byte == b'=' {
            text.push(b'`');
        }
        text.push(byte);
    }
}

fn character_strings(text: &[u8]) -> Option<Box<[u8]>> {
    let mut rdata = Vec::with_capacity(text.len() + text.len() / MAX_STRING_BYTES + 1);
    if text.is_empty() {
        rdata.push(0); // At least one string, even if empty (RFC 1035 §3.3.14).
    }
    // Each character-string has a one-byte length, so longer values are split (RFC 1035 §3.3).
    for string in text.chunks(MAX_STRING_BYTES) {
        rdata.push(u8::try_from(string.len()).ok()?);
        rdata.extend_from_slice(string);
    }
    (rdata.len() <= MAX_RDATA_BYTES).then(|| rdata.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    mod rfc1035 {
        use super::*;

        #[test]
        fn hosts_are_encoded_in_registered_case() {
            assert_eq!(host("Db.example").unwrap()[..], *b"\x02Db\x07example\0");
            assert_eq!(host("db.example."), host("db.example"));
        }

        #[test]
        fn limits_of_labels_and_names_are_exact() {
            let label = "a".repeat(63);
            assert!(labels(&label).is_some());
            assert!(labels(&"a".repeat(64)).is_none());
            for empty in ["", ".", "a..b", ".a", "a.."] {
                assert!(host(empty).is_none(), "{empty:?}");
            }
            // Four labels with their length bytes, plus the root: 3 * 64 + 62 + 1 = 255 bytes.
            let longest = [&label[..], &label, &label, &"a".repeat(61)].join(".");
            assert_eq!(host(&longest).unwrap().len(), 255);
            assert!(host(&[&label[..], &label, &label, &"a".repeat(62)].join(".")).is_none());
        }

        #[test]
        fn long_texts_are_split_at_255_bytes() {
            let rdata = txt("k", &"v".repeat(512)).unwrap();
            // `k=` and the value are 514 bytes, which make three strings. These are their length
            // bytes.
            assert_eq!((rdata[0], rdata[256], rdata[512]), (255, 255, 4));
            assert_eq!(rdata.len(), 3 + 2 + 512);
            assert!(txt("k", &"v".repeat(65_536)).is_none());
        }
    }

    mod rfc1464 {
        use super::*;

        /// Returns the TXT string for the pair, without its length byte.
        fn text(key: &str, value: &str) -> String {
            let rdata = txt(key, value).unwrap();
            assert_eq!(usize::from(rdata[0]), rdata.len() - 1);
            String::from_utf8(rdata[1..].to_vec()).unwrap()
        }

        #[test]
        fn keys_and_values_are_quoted() {
            assert_eq!(text("key", "value"), "key=value");
            assert_eq!(text("key", ""), "key=");
            assert_eq!(text("a=b", "c=d"), "a`=b=c=d");
            assert_eq!(text("a`b", "c`d"), "a``b=c``d");
            assert_eq!(text("  a b ", " c "), "` ` a b` = c ");
            assert_eq!(text("  ", ""), "` ` =");
        }

        #[test]
        fn rfc1035_prefix_omits_the_key() {
            assert_eq!(text("RFC1035-x", "v=spf1"), "v=spf1");
            assert_eq!(text("rfc1035", "x"), "rfc1035=x");
            assert_eq!(txt("rfc1035-x", "").unwrap()[..], [0]);
        }
    }
}
