//! This machine's interface addresses, and the filters and sort orders that address templates (such
//! as `{{ GetPrivateIP }}`) apply to them. Consul evaluates such templates with the library
//! go-sockaddr. Each table of networks has the entries that go-sockaddr has for that RFC, even
//! where the RFC differs.

use std::cmp::Ordering;
use std::net::IpAddr;

use ipnet::IpNet;
use itertools::Itertools as _;
use nix::net::if_::{InterfaceFlags, if_nametoindex};
use nix::sys::socket::SockaddrStorage;
use procfs_core::FromRead as _;
use procfs_core::net::{RouteEntries, RouteEntry};

use herald_types as types;

/// One address of one interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Interface {
    /// The interface name, such as `eth0`.
    pub(super) name: String,
    /// The IP address.
    pub(super) address: IpAddr,
    /// The network prefix length, in bits.
    pub(super) prefix: u8,
    /// The interface flags reported by the kernel.
    pub(super) flags: InterfaceFlags,
    /// Whether the default route uses this interface.
    pub(super) has_default_route: bool,
}

/// Returns all addresses of this machine, or none if they cannot be listed. As in Go, they are
/// ordered by the index of their interface.
pub(super) fn all() -> Vec<Interface> {
    let Ok(entries) = nix::ifaddrs::getifaddrs() else {
        return Vec::new();
    };
    let default_route_name = default_interface();
    entries
        .filter_map(|entry| {
            // An address with a label, such as `eth0:1`, belongs to the interface `eth0`.
            let name = entry.interface_name.split(':').next()?;
            Some(Interface {
                // Skip link-layer entries, which have no IP address.
                address: ip_of(&entry.address?)?,
                prefix: entry.netmask.as_ref().and_then(ip_of).map_or(0, prefix_length),
                flags: entry.flags,
                has_default_route: default_route_name.as_deref() == Some(name),
                name: name.to_owned(),
            })
        })
        .sorted_by_cached_key(|interface| if_nametoindex(interface.name.as_str()).ok())
        .collect()
}

/// Returns the IP address in `storage`, or `None` if it holds another kind of address.
fn ip_of(storage: &SockaddrStorage) -> Option<IpAddr> {
    if let Some(address) = storage.as_sockaddr_in() {
        return Some(address.ip().into());
    }
    storage.as_sockaddr_in6().map(|address| address.ip().into())
}

/// Returns the networks of this machine's interfaces, sorted and deduplicated.
pub(super) fn networks() -> Vec<types::Network> {
    // A prefix of 0 means that there is no netmask, so only the address itself is known.
    let network = |interface: Interface| match interface.prefix {
        0 => IpNet::from(interface.address),
        _ => interface.network(),
    };
    let networks = all().into_iter().map(network).sorted().dedup();
    networks.map(types::Network::from).collect()
}

/// Counts the bits set in a netmask.
fn prefix_length(mask: IpAddr) -> u8 {
    let ones = match mask {
        IpAddr::V4(mask) => mask.to_bits().count_ones(),
        IpAddr::V6(mask) => mask.to_bits().count_ones(),
    };
    u8::try_from(ones).expect("an address has at most 128 bits")
}

/// Returns the interface of the first IPv4 default route that has a gateway, from the Linux routing
/// table.
fn default_interface() -> Option<String> {
    let routes = RouteEntries::from_file("/proc/net/route").ok()?.0;
    // The mask matters, because VPNs add a route to 0.0.0.0/1.
    let is_default =
        |route: &RouteEntry| route.mask.is_unspecified() && !route.gateway.is_unspecified();
    Some(routes.into_iter().find(is_default)?.iface)
}

impl Interface {
    /// Returns whether `flag` is set.
    pub(super) fn has_flag(&self, flag: InterfaceFlags) -> bool {
        self.flags.contains(flag)
    }

    /// Returns whether the address is special-purpose (RFC 6890), which mostly means private.
    pub(super) fn is_private(&self) -> bool {
        self.is_in(&SPECIAL_PURPOSE)
    }

    /// Returns whether routers forward traffic from this address (RFC 6890 §2.2).
    pub(super) fn is_forwardable(&self) -> bool {
        !self.is_in(&NOT_FORWARDABLE)
    }

    /// Returns whether the address's whole network is in one of `networks`, which must be one of
    /// this module's tables.
    pub(super) fn is_in(&self, networks: &[&str]) -> bool {
        networks.iter().any(|text| {
            let network: IpNet = text.parse().expect("the tables contain valid networks");
            network.contains(&self.network())
        })
    }

    /// Orders IPv4 before IPv6.
    pub(super) fn compare_type(&self, other: &Self) -> Ordering {
        self.address.is_ipv6().cmp(&other.address.is_ipv6())
    }

    /// Orders larger networks (shorter prefixes) first, within a family.
    pub(super) fn compare_size(&self, other: &Self) -> Ordering {
        if self.compare_type(other).is_ne() {
            return Ordering::Equal;
        }
        self.prefix.cmp(&other.prefix)
    }

    /// Orders lower addresses first, within a family.
    pub(super) fn compare_address(&self, other: &Self) -> Ordering {
        if self.compare_type(other).is_ne() {
            return Ordering::Equal;
        }
        self.address.cmp(&other.address)
    }

    /// Orders private addresses first. As in go-sockaddr, `other` counts as public if it is of
    /// another family than `self`.
    pub(super) fn compare_private(&self, other: &Self) -> Ordering {
        let other_is_private = self.compare_type(other).is_eq() && other.is_private();
        other_is_private.cmp(&self.is_private())
    }

    /// Orders the interface of the default route first.
    pub(super) fn compare_default(&self, other: &Self) -> Ordering {
        other.has_default_route.cmp(&self.has_default_route)
    }

    /// Returns the network that contains the address.
    pub(super) fn network(&self) -> IpNet {
        match IpNet::new(self.address, self.prefix) {
            Ok(network) => network.trunc(),
            Err(_) => self.address.into(),
        }
    }
}

/// The string is neither a network nor an address.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not a network such as \"10.0.0.0/8\"")]
pub(super) struct NetworkError {
    text: String,
}

/// Parses a network. A bare address is a single-host network.
pub(super) fn parse_network(text: &str) -> Result<IpNet, NetworkError> {
    if let Ok(address) = text.parse::<IpAddr>() {
        return Ok(IpNet::from(address));
    }
    text.parse::<IpNet>().map_err(|_| NetworkError { text: text.to_owned() })
}

/// Returns the networks that an RFC reserves, or `None` for an unknown RFC.
pub(super) fn rfc_networks(number: u32) -> Option<&'static [&'static str]> {
    Some(match number {
        919 => &["255.255.255.255/32"],
        1112 | 3171 => &["224.0.0.0/4"],
        1122 => &["0.0.0.0/8", "127.0.0.0/8"],
        1918 => &["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"],
        2544 => &["198.18.0.0/15"],
        2765 | 4038 => &["::ffff:0:0/96"],
        2928 => &["2001::/16"],
        3056 => &["2002::/16"],
        3068 => &["192.88.99.0/24", "2002:c058:6301::/120"],
        3330 => &[
            "0.0.0.0/8",
            "10.0.0.0/8",
            "127.0.0.0/8",
            "169.254.0.0/16",
            "172.16.0.0/12",
            "192.0.2.0/24",
            "192.88.99.0/24",
            "192.168.0.0/16",
            "198.18.0.0/15",
            "224.0.0.0/4",
            "240.0.0.0/4",
        ],
        3849 => &["2001:db8::/32"],
        3927 => &["169.254.0.0/16"],
        4193 => &["fc00::/7"],
        4291 => &["::/96", "::ffff:0:0/96", "fe80::/10", "fec0::/10", "ff00::/8"],
        4380 => &["2001::/32"],
        4773 => &["2001::/23"],
        4843 => &["2001:10::/28"],
        5180 => &["2001:200::/48"],
        5735 => &["192.0.2.0/24", "198.51.100.0/24", "203.0.113.0/24", "198.18.0.0/15"],
        5737 => &["192.0.2.0/24", "198.51.100.0/24", "203.0.113.0/24"],
        6052 => &["64:ff9b::/96"],
        6333 | 7335 => &["192.0.0.0/29"],
        6598 => &["100.64.0.0/10"],
        6666 => &["100::/64"],
        6890 => &SPECIAL_PURPOSE,
        _ => return None,
    })
}

/// Special-purpose networks (RFC 6890 §2.2.2 and §2.2.3).
const SPECIAL_PURPOSE: [&str; 24] = [
    "0.0.0.0/8",
    "10.0.0.0/8",
    "100.64.0.0/10",
    "127.0.0.0/8",
    "169.254.0.0/16",
    "172.16.0.0/12",
    "192.0.0.0/24",
    "192.0.2.0/24",
    "192.88.99.0/24",
    "192.168.0.0/16",
    "198.18.0.0/15",
    "198.51.100.0/24",
    "203.0.113.0/24",
    "240.0.0.0/4",
    "255.255.255.255/32",
    "::1/128",
    "::/128",
    "64:ff9b::/96",
    "::ffff:0:0/96",
    "100::/64",
    // The RFC has only 2001::/23. With this wider network, go-sockaddr takes many public addresses
    // for private ones.
    "2001::/16",
    "2002::/16",
    "fc00::/7",
    "fe80::/10",
];

/// The special-purpose networks that are not marked "Forwardable".
const NOT_FORWARDABLE: [&str; 15] = [
    "0.0.0.0/8",
    "127.0.0.0/8",
    "169.254.0.0/16",
    "192.0.0.0/24",
    "192.0.2.0/24",
    "198.51.100.0/24",
    "203.0.113.0/24",
    "240.0.0.0/4",
    "255.255.255.255/32",
    "::1/128",
    "::/128",
    "::ffff:0:0/96",
    "2001:db8::/32",
    "2001:10::/28",
    "fe80::/10",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_contains_addresses_with_its_prefix() {
        let contains = |network: &str, address: &str| {
            parse_network(network).unwrap().contains(&address.parse::<IpAddr>().unwrap())
        };
        assert!(contains("10.0.0.0/8", "10.255.0.1"));
        assert!(!contains("10.0.0.0/8", "11.0.0.0"));
        assert!(contains("10.1.2.3", "10.1.2.3") && !contains("10.1.2.3", "10.1.2.4"));
        assert!(contains("0.0.0.0/0", "203.0.113.9") && !contains("0.0.0.0/0", "::1"));
        assert!(contains("fd00::/64", "fd00::1") && !contains("fd00::/64", "fd00:0:0:1::1"));
        for text in ["10.0.0.0/33", "x/8", "10.0.0.0/x", "::/129", ""] {
            assert!(parse_network(text).is_err(), "{text}");
        }
    }

    #[test]
    fn tables_contain_valid_networks() {
        // Try every RFC number of up to four digits.
        let tables = (0..10_000).filter_map(rfc_networks);
        for text in tables.flatten().chain(&NOT_FORWARDABLE) {
            assert!(parse_network(text).is_ok(), "{text}");
        }
        assert_eq!(rfc_networks(1), None);
    }

    #[test]
    fn this_machine_has_a_loopback_address() {
        let loopback = IpAddr::from([127, 0, 0, 1]);
        let found = all();
        let interface = found.iter().find(|found| found.address == loopback).unwrap();
        assert!(interface.has_flag(InterfaceFlags::IFF_UP | InterfaceFlags::IFF_LOOPBACK));
        assert!(!interface.is_forwardable());
        assert_eq!(interface.prefix, 8);
        assert_eq!(interface.network().to_string(), "127.0.0.0/8");
    }
}
