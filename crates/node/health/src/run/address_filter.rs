//! Decides which addresses checks may reach.
//!
//! Cloud metadata services give credentials to any request from the host, and a check would expose
//! that response in its output. The addresses of those services are therefore blocked, and so are
//! link-local addresses that do not belong to this host. The configuration can allow individual
//! networks.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use arc_swap::ArcSwap;
use nix::sys::socket::SockaddrStorage;

use herald_types::Network;

/// The configuration key that lists networks which checks may reach although they are blocked by
/// default.
pub(super) const ALLOW_KEY: &str = "check_allowed_networks";

/// Link-local networks. They are blocked except for the host's own addresses, where a DNS cache may
/// listen.
const LINK_LOCAL: [Network; 2] =
    [v4(Ipv4Addr::new(169, 254, 0, 0), 16), v6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0), 10)];

/// Networks of cloud metadata services. They are blocked even on the host's own interfaces, where
/// some of these services listen.
const METADATA: [Network; 9] = [
    // The metadata service of most clouds, and the container and pod credential endpoints.
    v4(Ipv4Addr::new(169, 254, 169, 0), 24),
    v4(Ipv4Addr::new(169, 254, 170, 0), 24),
    // Amazon: metadata, and credentials of pods.
    v6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0), 32),
    // Google.
    v6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254), 128),
    // Azure.
    v4(Ipv4Addr::new(168, 63, 129, 16), 32),
    // Alibaba.
    v4(Ipv4Addr::new(100, 100, 100, 200), 32),
    // Oracle: the legacy and the current service.
    v4(Ipv4Addr::new(192, 0, 0, 192), 32),
    v6(Ipv6Addr::new(0xfd00, 0xc1, 0, 0, 0, 0, 0xa9fe, 0xa9fe), 128),
    // Scaleway.
    v6(Ipv6Addr::new(0xfd00, 0x42, 0, 0, 0, 0, 0, 0x42), 128),
];

const fn v4(address: Ipv4Addr, prefix: u8) -> Network {
    let address = IpAddr::V4(address);
    Network { address, prefix }
}

const fn v6(address: Ipv6Addr, prefix: u8) -> Network {
    let address = IpAddr::V6(address);
    Network { address, prefix }
}

/// All addresses of a check's target are blocked. This is the first of them.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0}: checks may not connect to link-local addresses or cloud metadata services unless \
     {ALLOW_KEY} includes their network"
)]
pub(super) struct BlockedAddress(SocketAddr);

/// Blocks link-local and metadata addresses, except in explicitly allowed networks.
#[derive(Debug, Default)]
pub(super) struct AddressFilter {
    allowed: ArcSwap<Vec<Network>>,
}

impl AddressFilter {
    /// Replaces the list of allowed networks.
    pub(super) fn set_allowed(&self, networks: Vec<Network>) {
        self.allowed.store(networks.into());
    }

    /// Removes the addresses that checks may not reach.
    ///
    /// # Errors
    /// All addresses are blocked. The message names the first address, and the setting that can
    /// allow it.
    pub(super) fn retain_allowed(
        &self,
        mut addresses: Vec<SocketAddr>,
    ) -> Result<Vec<SocketAddr>, BlockedAddress> {
        let first = addresses.first().copied();
        addresses.retain(|address| self.is_allowed(address.ip()));
        match first {
            Some(address) if addresses.is_empty() => Err(BlockedAddress(address)),
            _ => Ok(addresses),
        }
    }

    /// Returns whether `ip` belongs to this host or to an explicitly allowed network. Any check may
    /// quote the responses of such a peer.
    pub(super) fn is_trusted(&self, ip: IpAddr) -> bool {
        ip.is_loopback() || self.is_in_allowed_network(ip) || is_local_address(ip)
    }

    fn is_allowed(&self, ip: IpAddr) -> bool {
        !is_blocked(ip, is_local_address) || self.is_in_allowed_network(ip)
    }

    fn is_in_allowed_network(&self, ip: IpAddr) -> bool {
        self.allowed.load().iter().any(|network| network.contains(ip))
    }
}

/// Returns whether `ip` is blocked by default. `is_local` says whether an address belongs to this
/// host.
fn is_blocked(ip: IpAddr, is_local: impl Fn(IpAddr) -> bool) -> bool {
    let contains_ip = |network: &Network| network.contains(ip);
    METADATA.iter().any(contains_ip) || (LINK_LOCAL.iter().any(contains_ip) && !is_local(ip))
}

/// Returns whether a local interface currently has the address, or `false` if the lookup fails.
fn is_local_address(ip: IpAddr) -> bool {
    // An IPv4-mapped address is listed on its interface as plain IPv4.
    let ip = ip.to_canonical();
    let Ok(interfaces) = nix::ifaddrs::getifaddrs() else {
        return false;
    };
    interfaces.filter_map(|interface| interface.address).any(|address| ip_of(&address) == Some(ip))
}

/// Returns the IP address in `storage`, or `None` for another address family.
fn ip_of(storage: &SockaddrStorage) -> Option<IpAddr> {
    let ipv4 = storage.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
    let ipv6 = storage.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip()));
    ipv4.or(ipv6)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_reachable(filter: &AddressFilter, ip: &str) -> bool {
        let address = SocketAddr::new(ip.parse().unwrap(), 80);
        filter.retain_allowed(vec![address]).is_ok()
    }

    #[test]
    fn link_local_and_metadata_addresses_are_blocked() {
        let filter = AddressFilter::default();
        for ip in [
            "169.254.169.254",
            "169.254.0.1",
            "::ffff:169.254.169.254",
            "fe80::dead:1",
            "febf::1",
            "fd00:ec2::254",
            "fd00:ec2::23",
            "fd20:ce::254",
            "168.63.129.16",
            "100.100.100.200",
            "::ffff:100.100.100.200",
            "192.0.0.192",
            "fd00:c1::a9fe:a9fe",
            "fd00:42::42",
        ] {
            assert!(!is_reachable(&filter, ip), "{ip}");
        }
        for ip in
            ["127.0.0.1", "10.0.0.1", "169.253.0.1", "100.100.100.201", "::1", "fec0::1", "fd00::1"]
        {
            assert!(is_reachable(&filter, ip), "{ip}");
        }
    }

    #[test]
    fn own_link_local_addresses_are_allowed_except_metadata() {
        let is_allowed = |ip: &str, is_own| !is_blocked(ip.parse().unwrap(), |_| is_own);
        for ip in ["169.254.20.10", "::ffff:169.254.20.10", "fe80::1"] {
            assert!(is_allowed(ip, true) && !is_allowed(ip, false), "{ip}");
        }
        for ip in ["169.254.169.254", "169.254.170.23", "fd00:ec2::23"] {
            assert!(!is_allowed(ip, true), "{ip}");
        }
        for (ip, local) in [("127.0.0.1", true), ("::ffff:127.0.0.1", true), ("192.0.2.1", false)] {
            assert_eq!(is_local_address(ip.parse().unwrap()), local, "{ip}");
        }
    }

    #[test]
    fn allowed_network_unblocks_only_its_addresses() {
        let filter = AddressFilter::default();
        filter.set_allowed(vec!["169.254.7.0/24".parse().unwrap()]);
        assert!(is_reachable(&filter, "169.254.7.9"));
        assert!(is_reachable(&filter, "::ffff:169.254.7.9"));
        assert!(!is_reachable(&filter, "169.254.169.254"));

        filter.set_allowed(Vec::new());
        assert!(!is_reachable(&filter, "169.254.7.9"));
    }

    #[test]
    fn only_blocked_addresses_are_removed() {
        let blocked = "169.254.169.254:80".parse().unwrap();
        let allowed = "127.0.0.1:80".parse().unwrap();
        let admitted = AddressFilter::default().retain_allowed(vec![blocked, allowed]);
        assert_eq!(admitted, Ok(vec![allowed]));
    }
}
