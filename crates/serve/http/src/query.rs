//! The query string of a request, decoded once.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;

use super::error::{ApiError, ApiResult};
pub(crate) use herald_document::{escape_truncated, quote_truncated};

/// Query parameters in request order. Names are case-sensitive. If a name is repeated,
/// [`Query::get`] returns its first value and [`Query::get_all`] returns all of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Query(Vec<(String, String)>);

impl Query {
    /// Parses a string such as `a=1&b&c=%20+`. `+` is a space, and a name without `=` has an empty
    /// value.
    ///
    /// # Errors
    /// 400: an escape is malformed, or the result is not UTF-8.
    pub(crate) fn parse(text: &str) -> ApiResult<Self> {
        let mut pairs = Vec::new();
        // Older versions of Go also split at `;`.
        for pair in text.split(['&', ';']).filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            pairs.push((decode_form(name)?, decode_form(value)?));
        }
        Ok(Self(pairs))
    }

    /// Returns the first value of `name`, which is empty for a parameter without `=`.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.get_all(name).next()
    }

    /// Returns the first value of `name`, unless it is empty.
    pub(crate) fn get_non_empty(&self, name: &str) -> Option<&str> {
        self.get(name).filter(|value| !value.is_empty())
    }

    /// Returns all values of a repeatable parameter.
    pub(crate) fn get_all(&self, name: &str) -> impl Iterator<Item = &str> {
        let matching = self.0.iter().filter(move |(key, _)| key == name);
        matching.map(|(_, value)| value.as_str())
    }

    /// Iterates over the names and values.
    pub(crate) fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Returns whether `name` is present, regardless of its value. For example, `?stale=false`
    /// still selects a stale read.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// Parses an unsigned integer parameter. Returns 0 if it is missing.
    ///
    /// # Errors
    /// 400: the value is not a `u64` written in digits only.
    pub(crate) fn number(&self, name: &str) -> ApiResult<u64> {
        let text = self.get(name).unwrap_or("0");
        // `u64::from_str` accepts a leading `+`, which is not valid here.
        if !text.starts_with('+')
            && let Ok(number) = text.parse()
        {
            return Ok(number);
        }
        Err(ApiError::bad_request(format!(
            "Invalid {name} {}: expected a number from 0 to {}",
            quote_truncated(text),
            u64::MAX
        )))
    }

    /// Parses a boolean parameter. It is false if it is absent, and true if it is present without a
    /// value. Any other value is parsed with `parse_bool`.
    ///
    /// # Errors
    /// 400 `Invalid value for ?name`: the value is not a boolean.
    pub(crate) fn flag(&self, name: &str) -> ApiResult<bool> {
        match self.get(name) {
            None => Ok(false),
            Some("") => Ok(true),
            Some(value) => parse_bool(value)
                .ok_or_else(|| ApiError::bad_request(format!("Invalid value for ?{name}"))),
        }
    }
}

/// Parses a boolean as Go does.
pub(crate) fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// Decodes a name or value of a query string, in which `+` stands for a space.
fn decode_form(text: &str) -> ApiResult<String> {
    // Replace `+` before decoding escapes, so that `%2B` stays a plus sign.
    let spaced =
        if text.contains('+') { Cow::Owned(text.replace('+', " ")) } else { Cow::Borrowed(text) };
    decode_percent(&spaced)
}

/// Decodes percent escapes such as `%41`, once (RFC 3986 §2.1).
///
/// # Errors
/// 400: `%` is not followed by two hex digits, or the result is not UTF-8.
pub(crate) fn decode_percent(text: &str) -> ApiResult<String> {
    // `percent_decode_str` would leave a malformed escape as it is.
    if !text.split('%').skip(1).all(starts_with_hex_pair) {
        let message = format!("invalid URL escape in {}", quote_truncated(text));
        return Err(ApiError::bad_request(message));
    }

    let decoded = percent_decode_str(text).decode_utf8().map_err(|_| {
        ApiError::bad_request(format!("URL part {} is not UTF-8", quote_truncated(text)))
    })?;
    Ok(decoded.into_owned())
}

fn starts_with_hex_pair(text: &str) -> bool {
    match text.as_bytes() {
        [high, low, ..] => high.is_ascii_hexdigit() && low.is_ascii_hexdigit(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_decoded_and_kept_in_order() {
        let query = Query::parse("tag=a&stale=&tag=b+c%26&pretty&&x=%C3%A9").unwrap();
        assert_eq!(query.get_all("tag").collect::<Vec<_>>(), ["a", "b c&"]);
        assert_eq!(query.get("stale"), Some(""));
        assert_eq!(query.get_non_empty("stale"), None);
        assert!(query.has("pretty"));
        assert_eq!(query.get("x"), Some("é"));
        assert_eq!(query.get("absent"), None);
    }

    #[test]
    fn escapes_are_decoded_once() {
        // `%25` is `%`, and the resulting `%41` is not decoded again. `+` is a space only in a
        // query.
        assert_eq!(decode_percent("%2541%2f+").unwrap(), "%41/+");
    }

    #[test]
    fn malformed_escapes_are_rejected() {
        // The escape in the last case is well-formed, but the byte 0xff is not UTF-8.
        for text in ["a=%", "a=%4", "a=%zz", "a=%%41", "a=%41%4g", "a=%é", "%ff=1"] {
            assert_eq!(Query::parse(text).unwrap_err().status().as_u16(), 400, "{text}");
        }
    }

    #[test]
    fn flag_accepts_usual_spellings() {
        let flag = |text| Query::parse(text).unwrap().flag("passing").ok();
        assert_eq!(flag(""), Some(false));
        assert_eq!(flag("passing"), Some(true));
        assert_eq!(flag("passing=1"), Some(true));
        assert_eq!(flag("passing=false"), Some(false));
        assert_eq!(flag("passing=maybe"), None);
    }
}
