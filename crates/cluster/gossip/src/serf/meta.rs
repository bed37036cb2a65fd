//! The encoding of tags in memberlist's opaque node metadata (`meta`): the byte `0xff`, then a
//! msgpack map of strings.

use std::time::Duration;

use herald_msgpack::{ReadError, Reader, Writer};

use super::Tags;
use crate::wire::MAX_META_BYTES;

/// The byte before the map. Very old peers omit it and send only the value of the `role` tag.
const MAGIC_BYTE: u8 = 0xff;

/// Decodes a node's tags. Empty meta means no tags.
///
/// # Errors
/// The meta is neither a map of strings nor a UTF-8 role.
pub fn decode(meta: &[u8]) -> Result<Tags, ReadError> {
    let Some((first, map)) = meta.split_first() else {
        return Ok(Tags::new());
    };
    if *first != MAGIC_BYTE {
        let role = std::str::from_utf8(meta).map_err(|_| ReadError::Utf8)?;
        return Ok(Tags::from([("role".to_owned(), role.to_owned())]));
    }

    let mut reader = Reader::new(map);
    let mut tags = Tags::new();
    for _ in 0..reader.map()? {
        let key = reader.string()?.to_owned();
        let value = reader.string()?.to_owned();
        tags.insert(key, value);
    }
    Ok(tags)
}

/// Encodes tags as node meta.
///
/// # Errors
/// Returns the encoded size if it exceeds [`MAX_META_BYTES`].
pub(super) fn encode(tags: &Tags) -> Result<Vec<u8>, usize> {
    let mut meta = vec![MAGIC_BYTE];
    write(tags, &mut Writer::old_dialect(&mut meta));
    if meta.len() > MAX_META_BYTES {
        return Err(meta.len());
    }
    Ok(meta)
}

/// Returns the reconnect timeout that a node requests with the tag `rc_tm`, which holds a Go
/// duration such as `1h30m`. Returns `None` if the tag is missing, invalid or zero.
pub(super) fn reconnect_timeout(tags: &Tags) -> Option<Duration> {
    let mut rest = tags.get("rc_tm")?.as_str();
    let mut total = Duration::ZERO;
    // Each iteration parses one number and its unit, such as `30m`.
    while !rest.is_empty() {
        let number_end = rest.find(|character: char| !is_part_of_number(character))?;
        let (number, after_number) = rest.split_at_checked(number_end)?;
        let unit_end = after_number.find(is_part_of_number).unwrap_or(after_number.len());
        let (unit, after_unit) = after_number.split_at_checked(unit_end)?;

        let seconds = number.parse::<f64>().ok()? * seconds_per_unit(unit)?;
        let part = Duration::try_from_secs_f64(seconds).ok()?;
        total = total.checked_add(part)?;
        rest = after_unit;
    }

    // A zero timeout means that none was requested.
    if total.is_zero() { None } else { Some(total) }
}

fn is_part_of_number(character: char) -> bool {
    character.is_ascii_digit() || character == '.'
}

/// Returns the number of seconds in a unit of a Go duration, or `None` if there is no such unit.
fn seconds_per_unit(unit: &str) -> Option<f64> {
    match unit {
        "h" => Some(3_600.0),
        "m" => Some(60.0),
        "s" => Some(1.0),
        "ms" => Some(1e-3),
        "us" | "µs" => Some(1e-6),
        "ns" => Some(1e-9),
        _ => None,
    }
}

/// Writes tags as a map.
pub(super) fn write(tags: &Tags, writer: &mut Writer<'_>) {
    writer.map(tags.len());
    for (key, value) in tags {
        writer.key(key).string(value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tags(pairs: &[(&str, &str)]) -> Tags {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn tags_encode_as_magic_byte_and_map() {
        let one_tag = tags(&[("k", "v")]);
        // After the magic byte, 0x81 starts a map of one entry, and 0xa1 a string of one byte.
        assert_eq!(encode(&one_tag).unwrap(), b"\xff\x81\xa1k\xa1v");
        assert_eq!(decode(b"\xff\x81\xa1k\xa1v"), Ok(one_tag));
        assert_eq!(encode(&Tags::new()).unwrap(), b"\xff\x80");
        assert_eq!(decode(b"\xff\x80"), Ok(Tags::new()));
        assert_eq!(decode(b""), Ok(Tags::new()));
    }

    #[test]
    fn meta_without_magic_byte_is_a_role() {
        assert_eq!(decode(b"web"), Ok(tags(&[("role", "web")])));
    }

    #[test]
    fn malformed_tags_are_rejected() {
        // Three truncated maps, a value that is not a string, a map that declares 2^32 - 1 entries,
        // and a role that is not UTF-8.
        for meta in [
            b"\xff".as_slice(),
            b"\xff\x81",
            b"\xff\x81\xa1k",
            b"\xff\x81\xa1k\x01",
            b"\xff\xdf\xff\xff\xff\xff",
            b"\xfe\xfe",
        ] {
            assert!(decode(meta).is_err(), "{meta:?}");
        }
    }

    #[test]
    fn parses_reconnect_timeout_tag() {
        let parse_timeout = |text| reconnect_timeout(&tags(&[("rc_tm", text)]));
        assert_eq!(parse_timeout("1h30m0s"), Some(Duration::from_secs(5_400)));
        assert_eq!(parse_timeout("1.5s"), Some(Duration::from_millis(1_500)));
        assert_eq!(parse_timeout("15ms"), Some(Duration::from_millis(15)));
        for text in ["", "0s", "h", "1", "1x", "-1s", "1..5s", "s1", "99999999999999999999999h"] {
            assert_eq!(parse_timeout(text), None, "{text}");
        }
        assert_eq!(reconnect_timeout(&Tags::new()), None);
    }

    #[test]
    fn tags_of_512_bytes_fit_and_one_more_does_not() {
        // Two bytes go to the magic byte and the map header, two to the key, and three to the
        // value's header.
        let fits = tags(&[("k", &"v".repeat(512 - 2 - 2 - 3))]);
        assert_eq!(encode(&fits).unwrap().len(), 512);
        let long = tags(&[("k", &"v".repeat(512 - 2 - 2 - 2))]);
        assert_eq!(encode(&long), Err(513));
    }
}
