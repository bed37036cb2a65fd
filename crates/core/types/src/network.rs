//! IP address ranges in CIDR notation.

use std::net::IpAddr;
use std::str::FromStr;

/// A range of addresses, as in `10.0.0.0/8`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{address}/{prefix}")]
pub struct Network {
    /// The address as written. It may have host bits set; see [`Self::truncated`].
    pub address: IpAddr,
    /// Prefix length in bits.
    pub prefix: u8,
}

/// The string is not valid CIDR notation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid CIDR address: {0}")]
pub struct NetworkError(pub String);

impl Network {
    /// Returns the network with the host bits of its address cleared.
    #[must_use]
    pub fn truncated(self) -> Self {
        // The conversion from `IpNet` clears the host bits.
        ipnet::IpNet::new(self.address, self.prefix).map_or(self, Self::from)
    }

    /// Whether the network contains `ip`. IPv4-mapped IPv6 addresses count as IPv4.
    pub fn contains(&self, ip: IpAddr) -> bool {
        let network = ipnet::IpNet::new(self.address, self.prefix);
        network.is_ok_and(|network| network.contains(&ip.to_canonical()))
    }
}

impl FromStr for Network {
    type Err = NetworkError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let invalid = || NetworkError(text.to_owned());
        let (address, prefix) = text.split_once('/').ok_or_else(invalid)?;
        let address: IpAddr = address.parse().map_err(|_| invalid())?;
        let prefix: u8 = prefix.parse().map_err(|_| invalid())?;
        // This rejects a prefix that is longer than the address.
        ipnet::IpNet::new(address, prefix).map_err(|_| invalid())?;
        Ok(Self { address, prefix })
    }
}

impl From<ipnet::IpNet> for Network {
    fn from(network: ipnet::IpNet) -> Self {
        Self { address: network.network(), prefix: network.prefix_len() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_contain_their_addresses() {
        for (network, ip, contains) in [
            ("10.0.0.0/8", "10.255.1.2", true),
            ("10.0.0.0/8", "11.0.0.0", false),
            ("10.0.0.0/8", "::ffff:10.0.0.1", true),
            ("10.0.0.7/32", "10.0.0.7", true),
            ("10.0.0.7/32", "10.0.0.6", false),
            ("0.0.0.0/0", "192.0.2.1", true),
            ("0.0.0.0/0", "2001:db8::1", false),
            ("2001:db8::/32", "2001:db8:1::1", true),
            ("2001:db8::/32", "2001:db9::1", false),
            ("::/0", "::1", true),
        ] {
            let network: Network = network.parse().unwrap();
            assert_eq!(network.contains(ip.parse().unwrap()), contains, "{network} {ip}");
        }
    }

    #[test]
    fn invalid_cidr_is_rejected() {
        for text in ["10.0.0.0", "10.0.0.0/33", "::/129", "x/8", "10.0.0.0/", "/8", ""] {
            assert!(text.parse::<Network>().is_err(), "{text}");
        }
    }
}
