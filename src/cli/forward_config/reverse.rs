//! Turns networks into reverse zones (RFC 1035 §3.5, RFC 3596 §2.5).

use std::net::IpAddr;

use anyhow::{Result, ensure};
use itertools::Itertools;

use herald_types::Network;

const IPV4_ADDRESS_BITS: u8 = 32;
const IPV6_ADDRESS_BITS: u8 = 128;
/// A label of an IPv4 reverse name is one byte of the address.
const IPV4_LABEL_BITS: u8 = 8;
/// A label of an IPv6 reverse name is one hexadecimal digit of the address.
const IPV6_LABEL_BITS: u8 = 4;

/// Parses the value of `-reverse`.
pub(super) fn parse_network(text: &str) -> Result<Network> {
    let network: Network = text.parse()?;
    ensure!(
        network.prefix > 0,
        "this would forward all reverse lookups to herald; specify the networks of your nodes"
    );
    let truncated = network.truncated();
    ensure!(network == truncated, "host bits are set; did you mean {truncated}?");
    Ok(network)
}

/// Returns the reverse zones that cover exactly `network`. There are several if the prefix length
/// is not a whole number of DNS labels, as in 10.0.0.0/22.
pub(super) fn zones(network: Network) -> Vec<String> {
    let (first_address, address_bits, label_bits): (u128, u8, u8) = match network.address {
        IpAddr::V4(ip) => (ip.to_bits().into(), IPV4_ADDRESS_BITS, IPV4_LABEL_BITS),
        IpAddr::V6(ip) => (ip.to_bits(), IPV6_ADDRESS_BITS, IPV6_LABEL_BITS),
    };
    // Round the prefix length up to a label boundary. Each added bit doubles the number of zones.
    let zone_bits = network.prefix.next_multiple_of(label_bits);
    let zone_count: u128 = 1 << (zone_bits - network.prefix);
    // A zone's number is the first `zone_bits` bits of its addresses. The zones that cover the
    // network have consecutive numbers.
    let first_zone = first_address >> (address_bits - zone_bits);

    let mut names = Vec::new();
    for offset in 0..zone_count {
        let labels = split_into_labels(first_zone + offset, zone_bits, label_bits);
        if network.address.is_ipv4() {
            names.push(format!("{}.in-addr.arpa", labels.format(".")));
        } else {
            names.push(format!("{:x}.ip6.arpa", labels.format(".")));
        }
    }
    names
}

/// Splits the number of a zone into labels, the least significant first, as in a reverse name.
fn split_into_labels(zone: u128, zone_bits: u8, label_bits: u8) -> impl Iterator<Item = u128> {
    let label_mask: u128 = (1 << label_bits) - 1;
    (0..zone_bits).step_by(label_bits.into()).map(move |shift| (zone >> shift) & label_mask)
}
