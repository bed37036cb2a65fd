//! Turns networks into reverse zones (RFC 1035 §3.5, RFC 3596 §2.5).

use std::net::IpAddr;

use anyhow::{Result, ensure};
use itertools::Itertools;

use herald_types::Network;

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
    let (first_address, address_bits, label_bits) = match network.address {
        IpAddr::V4(ip) => (ip.to_bits().into(), 32, 8),
        IpAddr::V6(ip) => (ip.to_bits(), 128, 4),
    };
    // Round up to a label boundary: 8 bits for IPv4, 4 for IPv6.
    let zone_bits = network.prefix.next_multiple_of(label_bits);
    let zone_name = |zone: u128| {
        // Reverse names list the least significant label first.
        let shifts = (0..zone_bits).step_by(label_bits.into());
        let labels = shifts.map(|shift| (zone >> shift) % (1 << label_bits));
        if network.address.is_ipv4() {
            format!("{}.in-addr.arpa", labels.format("."))
        } else {
            format!("{:x}.ip6.arpa", labels.format("."))
        }
    };
    // Drop the host bits, which leaves the number of the first zone.
    let first_zone = first_address >> (address_bits - zone_bits);
    // Each bit added by the rounding doubles the number of zones.
    let offsets = 0..1 << (zone_bits - network.prefix);
    offsets.map(|offset| zone_name(first_zone + offset)).collect()
}
