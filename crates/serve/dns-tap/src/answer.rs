//! An answer that was sent: how it is selected, and how it is shown.

use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::RecordType;
use serde::{Deserialize, Serialize};
use wildmatch::WildMatch;

use herald_dns_client::dig;
use herald_runtime::clock::Utc;
use herald_types::Network;
use herald_types::Transport;

/// The size of a DNS header, which the question follows.
pub(crate) const HEADER_BYTES: usize = 12;

// The offsets of the 16-bit fields in a header (RFC 1035 §4.1.1).
const FLAGS_OFFSET: usize = 2;
const QUESTION_COUNT_OFFSET: usize = 4;
const ANSWER_COUNT_OFFSET: usize = 6;

/// The flag TC in the flags of a header.
const TRUNCATED_FLAG: u16 = 0x0200;
/// The flag AA in the first byte of the flags.
const AUTHORITATIVE_BIT: u8 = 0x04;
/// The flag RA in the second byte of the flags.
const RECURSION_AVAILABLE_BIT: u8 = 0x80;
/// The RCODE in the second byte of the flags.
const RCODE_MASK: u8 = 0x0f;

/// The largest RCODE that fits into a header.
const MAX_RCODE: u8 = 15;

/// Maximum size of a name (RFC 1035 §2.3.4).
pub(crate) const MAX_NAME_BYTES: usize = 255;

/// An answer as the DNS server hands it to the tap, just after sending it.
#[derive(Clone, Copy, Debug)]
pub struct Sent<'a> {
    /// The encoded answer.
    pub message: &'a [u8],
    /// The address that it was sent to.
    pub client: &'a SocketAddr,
    /// When its query arrived, since the Unix epoch.
    pub arrived: Duration,
}

/// The tap's record of an answer: a [`Sent`] with its transport and its latency.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Answer<'a> {
    pub(crate) message: &'a [u8],
    pub(crate) client: SocketAddr,
    pub(crate) transport: Transport,
    /// When it was sent, since the Unix epoch.
    pub(crate) time: Duration,
    /// The time from the arrival of the query to `time`, in microseconds.
    pub(crate) micros: u32,
}

/// Returns the RCODE in the header of `message`.
#[inline]
pub(crate) fn rcode(message: &[u8]) -> u8 {
    message.get(FLAGS_OFFSET + 1).map_or(0, |flags| flags & RCODE_MASK)
}

/// Returns whether `message` has the flag AA, as the answers from herald's own zones do.
#[inline]
pub(crate) fn is_authoritative(message: &[u8]) -> bool {
    message.get(FLAGS_OFFSET).is_some_and(|flags| flags & AUTHORITATIVE_BIT != 0)
}

/// Returns whether `message` has the flag RA.
pub(crate) fn is_recursion_available(message: &[u8]) -> bool {
    message.get(FLAGS_OFFSET + 1).is_some_and(|flags| flags & RECURSION_AVAILABLE_BIT != 0)
}

/// Returns the name in the question of `message`, in wire format. The result is empty if the
/// message has no question, or ends within the name.
#[inline]
pub(crate) fn question_name(message: &[u8]) -> &[u8] {
    // Only the low byte of the number of questions is read.
    if message.len() < HEADER_BYTES || message[QUESTION_COUNT_OFFSET + 1] != 1 {
        return &[];
    }
    let question = &message[HEADER_BYTES..];
    let mut end = 0;
    while let Some(length @ 1..) = question.get(end) {
        end += 1 + usize::from(*length);
    }
    // `end` is now the position of the root label, or is out of range if the name is truncated.
    question.get(..=end).unwrap_or_default()
}

/// Returns the 16-bit number at `offset` in `message`, or 0 if the message is too short.
fn read_u16(message: &[u8], offset: usize) -> u16 {
    match message.get(offset..) {
        Some(&[high, low, ..]) => u16::from_be_bytes([high, low]),
        _ => 0,
    }
}

/// Iterates over the labels of a name in wire format, up to the root or to a truncated label.
fn labels(mut wire: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (&length, after_length) = wire.split_first()?;
        if length == 0 {
            return None;
        }
        let (label, rest) = after_length.split_at_checked(usize::from(length))?;
        wire = rest;
        Some(label)
    })
}

/// Writes a name in lower case, as in a zone file (RFC 1035 §5.1), but without the final dot.
pub(crate) fn escape_name(wire: &[u8]) -> String {
    let mut text = String::with_capacity(wire.len());
    for label in labels(wire) {
        for byte in label {
            if byte.is_ascii_alphanumeric() || b"-_*".contains(byte) {
                text.push(byte.to_ascii_lowercase().into());
            } else {
                // Writing to a string cannot fail.
                let _ = write!(text, "\\{byte:03}");
            }
        }
        text.push('.');
    }
    text.pop();
    text
}

/// Selects answers. The default selects all.
#[derive(Debug, Default)]
pub struct Filter {
    name: Option<WildMatch>,
    client: Option<Network>,
    rcode: Option<u8>,
}

/// A part of a [`Filter`] is invalid. Each message begins with the name of that part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FilterError {
    /// The pattern is longer than any name.
    #[error("name is longer than {MAX_NAME_BYTES} bytes")]
    Name,
    /// The client cannot be parsed.
    #[error("client is neither an address nor a network such as 10.0.0.0/8")]
    Client,
    /// The status is not the name of an RCODE.
    #[error("status is not one such as noerror, nxdomain, servfail or refused")]
    Status,
}

impl Filter {
    /// Parses the three conditions of a filter. `name` is a pattern with the wildcards `*` and `?`,
    /// `client` is an address or a network, and `status` is an RCODE such as `nxdomain`. An empty
    /// condition matches every answer.
    ///
    /// # Errors
    /// One of them is invalid.
    pub fn parse(name: &str, client: &str, status: &str) -> Result<Self, FilterError> {
        if name.len() > MAX_NAME_BYTES {
            return Err(FilterError::Name);
        }
        let mut filter = Self::default();
        if !name.is_empty() {
            let pattern = name.trim_end_matches('.').to_ascii_lowercase();
            filter.name = Some(WildMatch::new(&pattern));
        }
        if !client.is_empty() {
            let network = parse_network(client).ok_or(FilterError::Client)?;
            filter.client = Some(network);
        }
        if !status.is_empty() {
            let rcode = parse_status(status).ok_or(FilterError::Status)?;
            filter.rcode = Some(rcode);
        }
        Ok(filter)
    }

    #[inline]
    pub(crate) fn selects(&self, message: &[u8], client: IpAddr) -> bool {
        self.rcode.is_none_or(|wanted| wanted == rcode(message))
            && self.client.is_none_or(|network| network.contains(client))
            && self
                .name
                .as_ref()
                .is_none_or(|pattern| matches_name(pattern, question_name(message)))
    }
}

/// Parses a network, or an address as the network of only that address.
fn parse_network(text: &str) -> Option<Network> {
    match text.parse::<IpAddr>() {
        Ok(address) => Some(Network { address, prefix: if address.is_ipv4() { 32 } else { 128 } }),
        Err(_) => text.parse().ok(),
    }
}

/// Returns the RCODE whose name is `status`, in any case.
fn parse_status(status: &str) -> Option<u8> {
    (0..=MAX_RCODE).find(|rcode| status_name(*rcode).eq_ignore_ascii_case(status))
}

/// Returns whether `pattern` matches the name `wire`, whose labels are joined with dots.
///
/// The DNS server's UDP workers call this for each answer that they send, so it does not allocate.
fn matches_name(pattern: &WildMatch, wire: &[u8]) -> bool {
    // Each label gets a dot before it, and the first dot is skipped.
    let dotted = labels(wire).flat_map(|label| b".".iter().chain(label)).skip(1);

    let mut text = [0; MAX_NAME_BYTES];
    let mut length = 0;
    for byte in dotted.take(MAX_NAME_BYTES) {
        // Replacing each byte outside ASCII keeps the text valid UTF-8, with one character per
        // byte.
        text[length] = if byte.is_ascii() { byte.to_ascii_lowercase() } else { b'?' };
        length += 1;
    }
    str::from_utf8(&text[..length]).is_ok_and(|name| pattern.matches(name))
}

/// Returns the name of the type in the question of `message`, or nothing if it has no question.
fn question_type(message: &[u8]) -> String {
    let name = question_name(message);
    if name.is_empty() {
        return String::new();
    }
    match RecordType::from(read_u16(message, HEADER_BYTES + name.len())) {
        RecordType::Unknown(number) => format!("TYPE{number}"),
        known => known.to_string(),
    }
}

/// Returns the extended errors of `message` (RFC 8914), each as its code and its text.
fn extended_errors(message: &[u8]) -> Vec<(u16, String)> {
    let Ok(decoded) = Message::from_vec(message) else {
        return Vec::new();
    };
    decoded.edns.as_ref().map(dig::extended_errors).unwrap_or_default()
}

fn status_name(rcode: u8) -> String {
    dig::mnemonic(ResponseCode::from_low(rcode))
}

/// A line of the query log.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Line {
    /// When the answer was sent, in RFC 3339 format.
    pub time: String,
    /// The client's address.
    pub client: IpAddr,
    /// `udp` or `tcp`.
    pub transport: String,
    /// The name in lower case. Unusual bytes are written as `\DDD`.
    pub name: String,
    /// The type of the question, such as `SRV`.
    #[serde(rename = "Type")]
    pub record_type: String,
    /// The RCODE, such as `NXDOMAIN`.
    pub status: String,
    /// The number of records in the answer section.
    pub records: u16,
    /// The size of the message.
    pub bytes: usize,
    /// Whether the flag TC is set.
    pub truncated: bool,
    /// The extended errors, each as its code and its text.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub errors: Vec<(u16, String)>,
    /// The time from receiving the query to answering it.
    pub microseconds: u32,
}

/// A line of the query log that stands for answers which were dropped.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct LossNotice {
    /// The number of answers.
    pub lost: u64,
}

impl From<Answer<'_>> for Line {
    fn from(answer: Answer<'_>) -> Self {
        let message = answer.message;
        Self {
            time: Utc::new(answer.time).to_string(),
            client: answer.client.ip().to_canonical(),
            transport: answer.transport.to_string(),
            name: escape_name(question_name(message)),
            record_type: question_type(message),
            status: status_name(rcode(message)),
            records: read_u16(message, ANSWER_COUNT_OFFSET),
            bytes: message.len(),
            truncated: read_u16(message, FLAGS_OFFSET) & TRUNCATED_FLAG != 0,
            errors: extended_errors(message),
            microseconds: answer.micros,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::{any, proptest};
    use serde_json::json;

    use super::*;
    use crate::fixtures::{CLIENT, FOUND, MISSING, RECURSED, answer, response, wire_name};

    #[test]
    fn rcode_and_authority_are_read_from_their_own_bits() {
        // Each input is an ID and the flags, with either only the bits in question or all others
        // set.
        assert_eq!(rcode(&[0xff, 0xff, 0xff, 0xf0]), 0);
        assert_eq!(rcode(&[0, 0, 0, 0x0f]), 15);
        assert!(is_authoritative(&[0, 0, 0x04, 0]));
        assert!(!is_authoritative(&[0xff, 0xff, 0xfb, 0xff]));
        assert_eq!(rcode(&[]), 0);
        assert!(!is_authoritative(&[]));
    }

    #[test]
    fn question_name_is_empty_unless_there_is_a_whole_one() {
        let mut message = response(FOUND, "web.consul");
        assert_eq!(question_name(&message), b"\x03web\x06consul\0");
        let name_end = HEADER_BYTES + wire_name("web.consul").len();
        assert_eq!(question_name(&message[..name_end]), b"\x03web\x06consul\0");
        for length in 0..name_end {
            assert!(question_name(&message[..length]).is_empty(), "{length}");
        }
        message[QUESTION_COUNT_OFFSET + 1] = 0;
        assert!(question_name(&message).is_empty());
    }

    #[test]
    fn name_is_written_in_lower_case_with_decimal_escapes() {
        assert_eq!(escape_name(b"\x01*\x06_Web-1\0"), "*._web-1");
        assert_eq!(escape_name(b"\x06a.\\\n\"\xff\0"), r"a\046\092\010\034\255");
        assert_eq!(escape_name(b"\0"), "");
        assert_eq!(escape_name(b"\x01a\0\x01b"), "a");
        assert_eq!(escape_name(b"\x01a\x05cut"), "a");
    }

    #[test]
    fn name_pattern_has_wildcards_and_ignores_case_and_the_final_dot() {
        let message = response(FOUND, "Web.service.consul");
        for (pattern, is_selected) in [
            ("", true),
            ("web.service.consul", true),
            ("WEB.service.consul.", true),
            ("*.consul", true),
            ("w?b.*", true),
            ("web", false),
            ("db.*", false),
        ] {
            let filter = Filter::parse(pattern, "", "").unwrap();
            assert_eq!(filter.selects(&message, CLIENT.ip()), is_selected, "{pattern}");
        }
    }

    #[test]
    fn byte_outside_ascii_matches_one_wildcard() {
        assert!(matches_name(&WildMatch::new("a?b"), b"\x03a\xffb\0"));
        assert!(matches_name(&WildMatch::new("a??b"), &wire_name("aäb")));
    }

    #[test]
    fn client_is_selected_by_its_address_or_network() {
        let message = response(FOUND, "web");
        for (wanted, client, is_selected) in [
            ("10.0.0.2", "10.0.0.2", true),
            ("10.0.0.2", "10.0.0.3", false),
            ("10.0.0.2", "::ffff:10.0.0.2", true),
            ("10.0.0.0/8", "10.9.9.9", true),
            ("10.0.0.0/8", "11.0.0.0", false),
            ("fd00::2", "fd00::2", true),
            ("fd00::2", "fd00::3", false),
        ] {
            let filter = Filter::parse("", wanted, "").unwrap();
            let selects = filter.selects(&message, client.parse().unwrap());
            assert_eq!(selects, is_selected, "{wanted} {client}");
        }
    }

    #[test]
    fn answer_must_meet_every_condition_of_a_filter() {
        let filter = Filter::parse("web", "10.0.0.1", "NxDomain").unwrap();
        assert!(filter.selects(&response(MISSING, "web"), CLIENT.ip()));
        assert!(!filter.selects(&response(FOUND, "web"), CLIENT.ip()));
        assert!(!filter.selects(&response(MISSING, "db"), CLIENT.ip()));
        assert!(!filter.selects(&response(MISSING, "web"), IpAddr::from([10, 0, 0, 2])));
    }

    #[test]
    fn invalid_filter_is_refused_with_the_part_at_fault() {
        assert!(Filter::parse(&"a".repeat(255), "", "").is_ok());
        for (parsed, expected) in [
            (Filter::parse(&"a".repeat(256), "", ""), "name is longer than 255 bytes"),
            (Filter::parse("", "10.0.0.0/33", ""), "client is neither an address nor a network"),
            (Filter::parse("", "", "fine"), "status is not one such as noerror"),
        ] {
            let message = parsed.unwrap_err().to_string();
            assert!(message.starts_with(expected), "{message}");
        }
    }

    #[test]
    fn line_describes_the_answer_and_its_client() {
        let message = response(FOUND, "Web.consul");
        let client = "[::ffff:10.0.0.1]:5353".parse().unwrap();
        let line = Line::from(Answer { client, ..answer(&message) });
        let expected = json!({
            "Time": "1970-01-01T00:00:01.500Z", "Client": "10.0.0.1", "Transport": "udp",
            "Name": "web.consul", "Type": "A", "Status": "NOERROR", "Records": 1, "Bytes": 44,
            "Truncated": false, "Microseconds": 42,
        });
        assert_eq!(serde_json::to_value(line).unwrap(), expected);
    }

    #[test]
    fn line_shows_truncation_the_status_and_extended_errors() {
        let servfail = 2;
        let mut message = response(RECURSED | TRUNCATED_FLAG | servfail, "web");
        // The low byte of the number of additional records.
        message[11] = 1;
        // An OPT record with the extended error 3, "Stale Answer" (RFC 8914 §2).
        message.extend(b"\0\0\x29\x04\xd0\0\0\0\0\0\x09\0\x0f\0\x05\0\x03old");
        let line = Line::from(answer(&message));
        assert!(line.truncated);
        assert_eq!(line.status, "SERVFAIL");
        assert_eq!(line.errors, [(3, "old".to_owned())]);
    }

    #[test]
    fn unknown_type_is_shown_by_number_and_a_missing_question_has_none() {
        let mut message = response(FOUND, "web");
        let type_offset = HEADER_BYTES + wire_name("web").len();
        message[type_offset..][..2].copy_from_slice(&65_280_u16.to_be_bytes());
        assert_eq!(Line::from(answer(&message)).record_type, "TYPE65280");
        assert_eq!(Line::from(answer(&message[..HEADER_BYTES])).record_type, "");
    }

    proptest! {
        #[test]
        fn label_never_yields_a_separator_or_a_control_character(label in vec(any::<u8>(), 1..64)) {
            let mut wire = vec![u8::try_from(label.len()).unwrap()];
            wire.extend(label);
            let is_plain = |byte: u8| byte.is_ascii_graphic() && !b".\"".contains(&byte);
            assert!(escape_name(&wire).bytes().all(is_plain));
        }
    }
}
