//! The values that a template derives from one address: the attributes of `attr` and `join`, and
//! the results of `math`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::interfaces::Interface;

/// The offset -1 in two's complement, for [`add`].
const MINUS_ONE: u128 = u128::MAX;

/// Returns the attribute `name`, or `None` if the address has no such attribute.
pub(super) fn get(iface: &Interface, name: &str) -> Option<String> {
    let network = iface.network();
    let mut first_usable = network.network();
    let mut last_usable = network.broadcast();
    // Only an IPv4 network with more than two addresses reserves its first and its last one.
    if iface.address.is_ipv4() && iface.prefix < 31 {
        first_usable = add(first_usable, 1);
        last_usable = add(last_usable, MINUS_ONE);
    }

    Some(match name.to_ascii_lowercase().as_str() {
        "address" | "host" => iface.address.to_string(),
        "name" => iface.name.clone(),
        "string" => with_prefix(iface),
        "network" => network.network().to_string(),
        "netmask" => network.netmask().to_string(),
        "mask_bits" => iface.prefix.to_string(),
        "broadcast" if iface.address.is_ipv4() => network.broadcast().to_string(),
        "first_usable" => first_usable.to_string(),
        "last_usable" => last_usable.to_string(),
        "type" if iface.address.is_ipv4() => "IPv4".to_owned(),
        "type" => "IPv6".to_owned(),
        _ => return None,
    })
}

/// Formats the address with its prefix length, unless its network has no other address.
pub(super) fn with_prefix(iface: &Interface) -> String {
    if iface.prefix == iface.network().max_prefix_len() {
        return iface.address.to_string();
    }
    format!("{}/{}", iface.address, iface.prefix)
}

/// Applies `math`, or returns `None` if the operation or its operand is invalid.
///
/// - `address` adds a signed number to the address.
/// - `network` counts from the start of the network, or from its end if the number is negative.
/// - `mask` keeps that many bits of the address.
pub(super) fn calculate(iface: &Interface, operation: &str, operand: &str) -> Option<Interface> {
    let mut result = iface.clone();
    let network = iface.network();
    match operation.to_ascii_lowercase().as_str() {
        "address" => result.address = add(iface.address, signed(operand)?),
        "network" => {
            // In two's complement, the host bits of a negative number count from the end.
            let host = signed(operand)? & bits(network.hostmask());
            result.address = add(network.network(), host);
        }
        "mask" => {
            let prefix: u8 = operand.parse().ok()?;
            result.address = ipnet::IpNet::new(iface.address, prefix).ok()?.network();
            result.prefix = prefix.min(iface.prefix);
        }
        _ => return None,
    }
    Some(result)
}

/// Parses a number that begins with `+` or `-`, into its two's complement.
fn signed(text: &str) -> Option<u128> {
    if !text.starts_with(['+', '-']) {
        return None;
    }
    text.parse().ok().map(i128::cast_unsigned)
}

fn bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

/// Adds `offset`, and wraps around at the end of the family's addresses.
fn add(address: IpAddr, offset: u128) -> IpAddr {
    let sum = bits(address).wrapping_add(offset);
    if address.is_ipv6() {
        return Ipv6Addr::from_bits(sum).into();
    }
    let [.., first, second, third, fourth] = sum.to_be_bytes();
    Ipv4Addr::new(first, second, third, fourth).into()
}
