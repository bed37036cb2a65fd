//! An answer that was sent: how it is selected, and how it is shown.

use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::RecordType;
use serde::{Deserialize, Serialize};
use wildmatch::WildMatch;

use herald_base::clock::Utc;
use herald_client::{Transport, dig};
use herald_types::Network;

/// The size of a DNS header, which the question follows.
pub(crate) const HEADER_BYTES: usize = 12;

/// Maximum size of a name (RFC 1035 §2.3.4).
const MAX_NAME_BYTES: usize = 255;

/// An answer with its circumstances.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Answer<'a> {
    pub(crate) message: &'a [u8],
    pub(crate) client: SocketAddr,
    pub(crate) transport: Transport,
    /// When it was sent, since the Unix epoch.
    pub(crate) time: Duration,
    pub(crate) micros: u32,
}

/// Returns the RCODE in the header of `message`.
#[inline]
pub(crate) fn rcode(message: &[u8]) -> u8 {
    message.get(3).map_or(0, |it| it & 0x0f)
}

/// Returns whether `message` has the flag AA, as the answers from herald's own zones do.
#[inline]
pub(crate) fn is_authoritative(message: &[u8]) -> bool {
    message.get(2).is_some_and(|it| it & 0x04 != 0)
}

/// Returns the name in the question of `message` in wire format, or nothing if it has no question.
#[inline]
pub(crate) fn question_name(message: &[u8]) -> &[u8] {
    let (Some([.., 1]), Some(rest)) = (message.get(4..6), message.get(HEADER_BYTES..)) else {
        return &[];
    };
    let mut end = 0;
    while let Some(length @ 1..) = rest.get(end) {
        end += 1 + usize::from(*length);
    }
    rest.get(..=end).unwrap_or_default()
}

fn labels(mut wire: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (length, rest) = wire.split_first().filter(|(length, _)| **length > 0)?;
        let (label, rest) = rest.split_at_checked(usize::from(*length))?;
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

impl Filter {
    /// Parses a pattern for the name with `*` and `?`, an address or a network, and a status such as
    /// `nxdomain`. An empty one selects all.
    ///
    /// # Errors
    /// One of them is invalid.
    pub fn parse(name: &str, client: &str, status: &str) -> Result<Self, &'static str> {
        let mut filter = Self::default();
        if name.len() > MAX_NAME_BYTES {
            return Err("name is longer than 255 bytes");
        } else if !name.is_empty() {
            filter.name = Some(WildMatch::new(&name.trim_end_matches('.').to_ascii_lowercase()));
        }
        if !client.is_empty() {
            let single = |address: IpAddr| Network {
                address,
                prefix: if address.is_ipv4() { 32 } else { 128 },
            };
            let network = client.parse().map(single).ok().or_else(|| client.parse().ok());
            filter.client = Some(
                network.ok_or("client is neither an address nor a network such as 10.0.0.0/8")?,
            );
        }
        if !status.is_empty() {
            let rcode = (0..16).find(|it| status_name(*it).eq_ignore_ascii_case(status));
            filter.rcode = Some(
                rcode.ok_or("status is not one such as noerror, nxdomain, servfail or refused")?,
            );
        }
        Ok(filter)
    }

    #[inline]
    pub(crate) fn selects(&self, message: &[u8], client: IpAddr) -> bool {
        self.rcode.is_none_or(|it| it == rcode(message))
            && self.client.is_none_or(|it| it.contains(client))
            && self.name.as_ref().is_none_or(|it| matches_name(it, question_name(message)))
    }
}

/// Matches the labels, joined with dots. This runs on a worker, so it does not allocate.
fn matches_name(pattern: &WildMatch, wire: &[u8]) -> bool {
    let mut text = [0; MAX_NAME_BYTES];
    let printable = |it: &u8| {
        if it.is_ascii() { it.to_ascii_lowercase() } else { b'?' }
    };
    let bytes = labels(wire)
        .flat_map(|label| std::iter::once(b'.').chain(label.iter().map(printable)))
        .skip(1);
    let length = text.iter_mut().zip(bytes).map(|(to, from)| *to = from).count();
    str::from_utf8(&text[..length]).is_ok_and(|it| pattern.matches(it))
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

impl From<Answer<'_>> for Line {
    fn from(answer: Answer<'_>) -> Self {
        let (message, name) = (answer.message, question_name(answer.message));
        let number = |at: usize| {
            message.get(at..).and_then(<[u8]>::first_chunk).map_or(0, |it| u16::from_be_bytes(*it))
        };
        let decoded = Message::from_vec(message).ok();
        let edns = decoded.as_ref().and_then(|it| it.edns.as_ref());
        Self {
            time: Utc::new(answer.time).to_string(),
            client: answer.client.ip().to_canonical(),
            transport: answer.transport.to_string(),
            name: escape_name(name),
            record_type: match RecordType::from(number(HEADER_BYTES + name.len())) {
                _ if name.is_empty() => String::new(),
                RecordType::Unknown(number) => format!("TYPE{number}"),
                known => known.to_string(),
            },
            status: status_name(rcode(message)),
            records: number(6),
            bytes: message.len(),
            truncated: number(2) & 0x0200 != 0,
            errors: edns.map(dig::extended_errors).unwrap_or_default(),
            microseconds: answer.micros,
        }
    }
}
