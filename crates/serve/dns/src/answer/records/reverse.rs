//! Answers reverse lookups (RFC 1035 §3.5, RFC 3596 §2.5) from a table keyed by address, never by
//! scanning the catalog.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use herald_store::catalog::state::AddressOwner;

use super::zone;
use crate::answer::state::{Context, Outcome, WorkerState};
use crate::config::settings::Zone;
use crate::wire::compress::{NameParts, NameSpan};
use crate::wire::encode::{Rcode, rtype};
use crate::wire::message::{Message, Section, WriteError};
use crate::wire::name::{MAX_LABEL_BYTES, MAX_NAME_BYTES, Name};

/// Number of labels in `in-addr.arpa` and `ip6.arpa`.
const APEX_LABELS: usize = 2;
/// Number of labels in a complete IPv4 name: four numbers and the apex.
const V4_LABELS: usize = 6;
/// Number of labels in a complete IPv6 name: 32 digits and the apex.
const V6_LABELS: usize = 34;

/// The meaning of a name below `arpa.`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReverseName {
    /// A complete address.
    Address(IpAddr),
    /// An address prefix or an apex. It exists, because longer names may.
    Prefix,
    /// Neither an address nor a prefix of one.
    Other,
}

/// Returns whether `name` goes to the recursors (if there are any) without a lookup in the catalog.
///
/// That is the case for most names that are not complete addresses, because the catalog has only
/// complete ones. A validating resolver also needs the SOA, NS, DS and DNSKEY records of the zones
/// above an address, or it rejects every signed PTR record.
pub(crate) fn is_for_recursors(name: &Name, zone: &Zone, qtype: u16) -> bool {
    // A name with as many labels as a complete address is looked up in the catalog first. It need
    // not be parsed here: `answer` does that, and forwards what it does not find.
    let is_v4 = || zone.wire.ends_with(b"\x07in-addr\x04arpa\0");
    if name.label_count() == V6_LABELS || (name.label_count() == V4_LABELS && is_v4()) {
        return false;
    }

    // In a zone that is listed in the setting `dns_config.reverse_zones`, the names above the
    // catalog's addresses must exist. A recursor would answer NXDOMAIN for such names in private
    // ranges (RFC 6303).
    let is_listed_zone = zone.label_count > APEX_LABELS;
    let is_local_parent = is_listed_zone && parse(name) == ReverseName::Prefix;
    // DS and DNSKEY records can only come from the recursors.
    !is_local_parent || matches!(qtype, rtype::DS | rtype::DNSKEY)
}

/// Answers a reverse lookup, with `zone` as the owner of the SOA. Returns `None` to forward the
/// query to the recursors.
pub(crate) fn answer(
    context: &Context<'_>,
    state: &mut WorkerState,
    message: &mut Message<'_>,
    name: &Name,
    zone: &Zone,
    may_recurse: bool,
) -> Option<Outcome> {
    let apex_label = name.label_count().checked_sub(zone.label_count)?;
    if apex_label == 0 && matches!(context.qtype, rtype::SOA | rtype::NS) {
        return Some(zone::answer_apex(context, state, message));
    }

    let apex = NameParts::question_suffix(name, apex_label);
    let owner = match parse(name) {
        ReverseName::Prefix => return Some(zone::write_negative(message, Rcode::NoError, apex)),
        // An IPv4-mapped IPv6 address is looked up as IPv4.
        ReverseName::Address(ip) => state.owner_of(ip.to_canonical()),
        ReverseName::Other => None,
    };
    let Some(owner) = owner else {
        if may_recurse {
            return None;
        }
        return Some(zone::write_negative(message, Rcode::NxDomain, apex));
    };

    // The name exists, so other types get NODATA and not NXDOMAIN.
    if !matches!(context.qtype, rtype::PTR | rtype::ANY) {
        return Some(zone::write_negative(message, Rcode::NoError, apex));
    }
    Some(match write_ptr(context, message, &owner) {
        // The argument of `answered` sets the TC flag.
        Ok(_) => Outcome::answered(false),
        Err(WriteError::Full) => Outcome::answered(true),
        Err(WriteError::Unencodable) => {
            state.count_unencodable();
            zone::write_negative(message, Rcode::NoError, apex)
        }
    })
}

/// Writes the PTR record that points to the node or service that owns the address.
fn write_ptr(
    context: &Context<'_>,
    message: &mut Message<'_>,
    owner: &AddressOwner,
) -> Result<NameSpan, WriteError> {
    let mut wire = [0; MAX_NAME_BYTES + 1];
    let encoded = match owner {
        AddressOwner::Node(name) => encode_labels(name.as_str(), &mut wire).map(NameParts::Node),
        AddressOwner::Service(name) => {
            encode_labels(name.as_str(), &mut wire).map(NameParts::Service)
        }
    };
    let target = encoded.ok_or(WriteError::Unencodable)?;
    let ttl = context.settings.node_ttl;
    message.write_name_record(Section::Answer, NameParts::Question, rtype::PTR, ttl, target)
}

/// Encodes the labels of a dotted name into `wire`, without the root. Returns `None` if a label is
/// empty or too long, or if the name does not fit.
fn encode_labels<'w>(text: &str, wire: &'w mut [u8]) -> Option<&'w [u8]> {
    let mut offset = 0;
    for label in text.split('.') {
        let end = offset + 1 + label.len();
        let length = u8::try_from(label.len()).ok()?;
        if !(1..=MAX_LABEL_BYTES).contains(&label.len()) {
            return None;
        }
        let (first, rest) = wire.get_mut(offset..end)?.split_first_mut()?;
        *first = length;
        rest.copy_from_slice(label.as_bytes());
        offset = end;
    }
    wire.get(..offset)
}

/// Parses a name below `arpa.`.
pub(crate) fn parse(name: &Name) -> ReverseName {
    let labels = name.label_count();
    match name.suffix(labels.saturating_sub(APEX_LABELS)) {
        b"\x07in-addr\x04arpa\0" => match labels {
            V4_LABELS => parse_v4(name).map_or(ReverseName::Other, ReverseName::Address),
            ..V4_LABELS => ReverseName::Prefix,
            _ => ReverseName::Other,
        },
        b"\x03ip6\x04arpa\0" => match labels {
            V6_LABELS => parse_v6(name).map_or(ReverseName::Other, ReverseName::Address),
            ..V6_LABELS => ReverseName::Prefix,
            _ => ReverseName::Other,
        },
        b"\x04arpa\0" => ReverseName::Prefix,
        _ => ReverseName::Other,
    }
}

/// Parses four decimal numbers without leading zeros, in reverse order.
fn parse_v4(name: &Name) -> Option<IpAddr> {
    let mut bytes = [0; 4];
    for (label, byte) in bytes.iter_mut().rev().enumerate() {
        let digits = name.label(label);
        let is_padded = digits.len() > 1 && digits.starts_with(b"0");
        // Check the digits explicitly, because `parse` would accept `+1` and `01`.
        if is_padded || !digits.iter().all(u8::is_ascii_digit) {
            return None;
        }
        *byte = str::from_utf8(digits).ok()?.parse().ok()?;
    }
    Some(Ipv4Addr::from(bytes).into())
}

/// Parses 32 hexadecimal digits, in reverse order.
fn parse_v6(name: &Name) -> Option<IpAddr> {
    let mut bits = 0_u128;
    for label in (0..32).rev() {
        let &[digit] = name.label(label) else {
            return None;
        };
        let digit = char::from(digit).to_digit(16)?;
        bits = bits << 4 | u128::from(digit);
    }
    Some(Ipv6Addr::from_bits(bits).into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::name::wire_from_text;

    fn reverse(text: &str) -> ReverseName {
        let mut name = Name::default();
        name.parse(&wire_from_text(text, MAX_NAME_BYTES).unwrap()).unwrap();
        parse(&name)
    }

    #[test]
    fn complete_names_are_addresses_and_shorter_ones_prefixes() {
        assert_eq!(
            reverse("1.0.0.10.IN-ADDR.arpa"),
            ReverseName::Address(IpAddr::from([10, 0, 0, 1]))
        );
        let digits = "1.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.8.b.d.0.1.0.0.2";
        assert_eq!(
            reverse(&format!("{digits}.ip6.arpa")),
            ReverseName::Address("2001:db8::1".parse().unwrap())
        );
        for part in ["10.in-addr.arpa", "in-addr.arpa", "ip6.arpa", "8.b.d.ip6.arpa", "arpa"] {
            assert_eq!(reverse(part), ReverseName::Prefix, "{part}");
        }
    }

    #[test]
    fn invalid_names_are_neither_address_nor_prefix() {
        // Five numbers, a number above 255, a leading zero, a letter, a sign, and another tree.
        for other in [
            "5.1.0.0.10.in-addr.arpa",
            "256.0.0.10.in-addr.arpa",
            "01.0.0.10.in-addr.arpa",
            "x.0.0.10.in-addr.arpa",
            "+1.0.0.10.in-addr.arpa",
            "e164.arpa",
        ] {
            assert_eq!(reverse(other), ReverseName::Other, "{other}");
        }
        assert_eq!(
            reverse("0.0.0.0.in-addr.arpa"),
            ReverseName::Address(IpAddr::from([0, 0, 0, 0]))
        );
    }
}
