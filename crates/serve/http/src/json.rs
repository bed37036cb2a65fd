//! Encodes JSON responses the way Consul clients expect.
//!
//! Output is compact, without a trailing newline. `<`, `>`, `&`, U+2028 and U+2029 are escaped, so
//! that a response is harmless if a browser treats it as HTML. [`indent`] pretty-prints it
//! afterwards.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::body::Body;
use axum::http::header::{CONTENT_TYPE, HeaderValue};
use axum::response::{IntoResponse, Response};
use base64_simd::Out;
use serde::{Serialize, Serializer as _};
use serde_json::ser::{CharEscape, Formatter, Serializer};

use herald_api::wire::json::{FieldWriter, JsonRecord};

use super::error::ApiError;

/// Media type of JSON responses.
pub(crate) const MEDIA_TYPE: HeaderValue = HeaderValue::from_static("application/json");
/// The body of a response that lists no items.
pub(crate) const EMPTY_LIST: &[u8] = b"[]";

const INDENT: &[u8] = b"    ";
/// Number of three-byte groups that are base64-encoded at a time.
const BASE64_GROUPS: usize = 64;
/// A list counts as large beyond this size. Its buffer is then grown to the expected size in one
/// step.
const LARGE_LIST_BYTES: usize = 64 * 1024;
/// Initial capacity of the buffer for a response.
const INITIAL_BUFFER_BYTES: usize = 128;

/// A JSON response with status 200. Middleware indents it for `?pretty` and in development mode.
#[derive(Debug)]
pub(crate) struct Json<T>(pub(crate) T);

impl<T: Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        match to_vec(&self.0) {
            Ok(body) => body_response(body),
            Err(error) => ApiError::from(error).into_response(),
        }
    }
}

impl From<serde_json::Error> for ApiError {
    fn from(error: serde_json::Error) -> Self {
        Self::internal(format!("cannot encode response: {error}"))
    }
}

/// Builds a JSON response from an already encoded body.
pub(crate) fn body_response(body: Vec<u8>) -> Response {
    ([(CONTENT_TYPE, MEDIA_TYPE)], Body::from(body)).into_response()
}

/// Encodes `value` as compact JSON.
///
/// # Errors
/// Fails if a map key is not a string, or if the value's `Serialize` implementation fails.
pub(crate) fn to_vec<T: Serialize + ?Sized>(value: &T) -> serde_json::Result<Vec<u8>> {
    let mut text = Vec::with_capacity(INITIAL_BUFFER_BYTES);
    let mut serializer = Serializer::with_formatter(&mut text, HtmlSafeFormatter);
    value.serialize(&mut serializer)?;
    Ok(text)
}

/// Encodes a JSON array directly from an iterator.
///
/// # Errors
/// As [`to_vec`].
pub(crate) fn list(items: impl Iterator<Item: Serialize>) -> serde_json::Result<Vec<u8>> {
    let mut text = Vec::with_capacity(INITIAL_BUFFER_BYTES);
    Serializer::with_formatter(&mut text, HtmlSafeFormatter).collect_seq(items)?;
    Ok(text)
}

/// Like [`list`], but faster for small records. Each record must write at least one field.
///
/// `size_hint` holds the size in bytes of the last large list, and this function updates it. That
/// size predicts the next, because a list that clients watch is encoded again after each change, at
/// nearly the same size.
///
/// # Errors
/// As [`to_vec`].
pub(crate) fn record_list(
    records: impl Iterator<Item: JsonRecord>,
    size_hint: &AtomicUsize,
) -> serde_json::Result<Vec<u8>> {
    let mut writer = RecordWriter { text: b"[".to_vec() };
    let mut is_large = false;
    for record in records {
        let record_start = writer.text.len();
        // Reserve the expected size at once, because growing by doubling copies each byte again.
        if !is_large && record_start > LARGE_LIST_BYTES {
            is_large = true;
            writer.text.reserve(size_hint.load(Ordering::Relaxed));
        }

        record.write_fields(&mut writer)?;
        // Each field is written with a leading comma. Overwrite the first field's comma with the
        // opening brace.
        writer.text[record_start] = b'{';
        writer.text.extend_from_slice(b"},");
    }

    // Remove the comma after the last record, if there is a record.
    let mut text = writer.text;
    text.pop_if(|last| *last == b',');
    text.push(b']');

    if is_large {
        size_hint.store(text.len(), Ordering::Relaxed);
    }
    Ok(text)
}

/// Appends the fields of records to a buffer.
struct RecordWriter {
    text: Vec<u8>,
}

impl FieldWriter for RecordWriter {
    type Error = serde_json::Error;

    #[inline]
    fn field(&mut self, prefix: &str, value: &impl Serialize) -> serde_json::Result<()> {
        self.text.extend_from_slice(prefix.as_bytes());
        value.serialize(&mut Serializer::with_formatter(&mut self.text, HtmlSafeFormatter))
    }
}

/// Pretty-prints compact JSON with four-space indentation and a trailing newline. Empty arrays and
/// objects stay on one line.
pub(crate) fn indent(compact: &[u8]) -> Vec<u8> {
    let mut text = Vec::with_capacity(compact.len() * 2);
    let mut depth = 0_usize;
    let mut bytes = compact.iter().copied().peekable();
    while let Some(byte) = bytes.next() {
        match byte {
            // Copy strings verbatim, since they may contain brackets, commas and colons.
            b'"' => {
                text.push(byte);
                copy_string(&mut bytes, &mut text);
            }
            b'{' | b'[' => {
                text.push(byte);
                if let Some(end) = bytes.next_if(|next| matches!(next, b'}' | b']')) {
                    text.push(end);
                } else {
                    depth += 1;
                    new_line(&mut text, depth);
                }
            }
            b'}' | b']' => {
                depth = depth.saturating_sub(1);
                new_line(&mut text, depth);
                text.push(byte);
            }
            b',' => {
                text.push(byte);
                new_line(&mut text, depth);
            }
            b':' => text.extend_from_slice(b": "),
            _ => text.push(byte),
        }
    }
    text.push(b'\n');
    text
}

/// Copies the rest of a JSON string, up to and including its closing quote.
fn copy_string(bytes: &mut impl Iterator<Item = u8>, text: &mut Vec<u8>) {
    while let Some(byte) = bytes.next() {
        text.push(byte);
        match byte {
            b'"' => return,
            // Copy the escaped byte without examining it, so that `\"` does not end the string.
            b'\\' => text.extend(bytes.next()),
            _ => {}
        }
    }
}

fn new_line(text: &mut Vec<u8>, depth: usize) {
    text.push(b'\n');
    for _ in 0..depth {
        text.extend_from_slice(INDENT);
    }
}

/// Compact output with HTML escapes.
struct HtmlSafeFormatter;

impl Formatter for HtmlSafeFormatter {
    fn write_string_fragment<W: ?Sized + io::Write>(
        &mut self,
        writer: &mut W,
        fragment: &str,
    ) -> io::Result<()> {
        // Fast path: almost no string needs escaping, and `memchr3` examines many bytes at a time.
        // An ASCII string cannot contain U+2028 or U+2029.
        if fragment.is_ascii() && memchr::memchr3(b'<', b'>', b'&', fragment.as_bytes()).is_none() {
            return writer.write_all(fragment.as_bytes());
        }

        let mut unwritten = fragment;
        while let Some(position) = unwritten.find(|character| escape(character).is_some()) {
            let (plain, special) = unwritten.split_at(position);
            writer.write_all(plain.as_bytes())?;
            let mut characters = special.chars();
            if let Some(escaped) = characters.next().and_then(escape) {
                writer.write_all(escaped.as_bytes())?;
            }
            unwritten = characters.as_str();
        }
        writer.write_all(unwritten.as_bytes())
    }

    /// Writes bytes as a base64 string, as Go does. This needs neither escaping nor allocation.
    fn write_byte_array<W: ?Sized + io::Write>(
        &mut self,
        writer: &mut W,
        bytes: &[u8],
    ) -> io::Result<()> {
        // Base64 turns each group of three bytes into four characters.
        let mut buffer = [0; 4 * BASE64_GROUPS];
        writer.write_all(b"\"")?;
        // Chunks are a multiple of three bytes, so only the last one gets padding.
        for chunk in bytes.chunks(3 * BASE64_GROUPS) {
            writer.write_all(base64_simd::STANDARD.encode(chunk, Out::from_slice(&mut buffer)))?;
        }
        writer.write_all(b"\"")
    }

    /// Formats floats as Consul does: `0`, `1.5`, and an exponent only for very large or small
    /// values.
    fn write_f64<W: ?Sized + io::Write>(&mut self, writer: &mut W, value: f64) -> io::Result<()> {
        let magnitude = value.abs();
        if magnitude == 0.0 || (1e-6..1e21).contains(&magnitude) {
            write!(writer, "{value}")
        } else if magnitude < 1.0 {
            write!(writer, "{value:e}")
        } else {
            // Go writes the sign of a positive exponent; Rust does not.
            let text = format!("{value:e}");
            write!(writer, "{}", text.replace('e', "e+"))
        }
    }

    fn write_char_escape<W: ?Sized + io::Write>(
        &mut self,
        writer: &mut W,
        character: CharEscape,
    ) -> io::Result<()> {
        let text = match character {
            CharEscape::Quote => "\\\"",
            CharEscape::ReverseSolidus => "\\\\",
            CharEscape::Solidus => "/",
            CharEscape::Backspace => "\\u0008",
            CharEscape::FormFeed => "\\u000c",
            CharEscape::LineFeed => "\\n",
            CharEscape::CarriageReturn => "\\r",
            CharEscape::Tab => "\\t",
            CharEscape::AsciiControl(byte) => return write!(writer, "\\u{byte:04x}"),
        };
        writer.write_all(text.as_bytes())
    }
}

/// Returns the escape sequence of a character that is unsafe in HTML or JavaScript.
fn escape(character: char) -> Option<&'static str> {
    match character {
        '<' => Some("\\u003c"),
        '>' => Some("\\u003e"),
        '&' => Some("\\u0026"),
        '\u{2028}' => Some("\\u2028"),
        '\u{2029}' => Some("\\u2029"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use herald_api::methods::kv::KeyRecord;

    use super::*;

    fn encode(value: &serde_json::Value) -> String {
        String::from_utf8(to_vec(value).unwrap()).unwrap()
    }

    #[test]
    fn html_is_escaped_in_values_and_keys() {
        let value = serde_json::json!({"<b>": "a&b\u{2028}\u{2029}\"\\\n\u{1}\u{8}é"});
        assert_eq!(
            encode(&value),
            r#"{"\u003cb\u003e":"a\u0026b\u2028\u2029\"\\\n\u0001\u0008é"}"#
        );
    }

    #[test]
    fn floats_are_formatted_like_consul() {
        for (value, text) in [
            (0.0, "0"),
            (1.5, "1.5"),
            (1e-5, "0.00001"),
            (-2e-7, "-2e-7"),
            (1e20, "100000000000000000000"),
            (2.5e21, "2.5e+21"),
            (f64::NAN, "null"),
        ] {
            assert_eq!(to_vec(&value).unwrap(), text.as_bytes());
        }
    }

    #[test]
    fn indent_uses_four_spaces_and_trailing_newline() {
        let value = serde_json::json!({"a": [], "b": {}, "c": [1, {"d": "x: [,\"]"}]});
        let expected = r#"{
    "a": [],
    "b": {},
    "c": [
        1,
        {
            "d": "x: [,\"]"
        }
    ]
}
"#;
        assert_eq!(String::from_utf8(indent(&to_vec(&value).unwrap())).unwrap(), expected);
        assert_eq!(indent(b"true"), b"true\n");
    }

    #[test]
    fn size_hint_follows_large_lists_and_does_not_affect_the_output() {
        let records = |count| std::iter::repeat_with(KeyRecord::default).take(count);
        // 2,000 records exceed `LARGE_LIST_BYTES`.
        let large = list(records(2_000)).unwrap();
        for start in [0, large.len() / 2, large.len() * 2] {
            let hint = AtomicUsize::new(start);
            assert_eq!(record_list(records(2_000), &hint).unwrap(), large);
            assert_eq!(record_list(records(2), &hint).unwrap(), list(records(2)).unwrap());
            // The large list has set the hint, and the small list has left it alone.
            assert_eq!(hint.into_inner(), large.len());
        }
    }

    proptest! {
        #[test]
        fn escaping_and_indenting_preserve_the_value(texts in proptest::collection::vec(".*", 0..5)) {
            let value = serde_json::json!({"k": texts});
            let compact = to_vec(&value).unwrap();
            let again: serde_json::Value = serde_json::from_slice(&indent(&compact)).unwrap();
            prop_assert_eq!(again, value);
        }
    }
}
