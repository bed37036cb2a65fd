//! This node's own entry in the catalog.

use std::collections::BTreeMap;
use std::net::IpAddr;

use herald_types::{Address, Meta, Node, NodeId, NodeName, SEGMENT_KEY};

/// Builds this node's entry. Its address is `lan`. Both `lan` and `wan` are also added as tagged
/// addresses, under labels with and without the address family, as in `wan` and `wan_ipv4`. The
/// metadata gets an empty `consul-network-segment`, as in Consul.
pub fn node_entry(id: NodeId, name: NodeName, lan: IpAddr, wan: IpAddr, meta: &Meta) -> Node {
    let mut tagged_addresses = BTreeMap::new();
    for (pool, ip) in [("lan", lan), ("wan", wan)] {
        let family = if ip.is_ipv4() { "ipv4" } else { "ipv6" };
        tagged_addresses.insert(pool.into(), Address::from(ip));
        tagged_addresses.insert(format!("{pool}_{family}").into(), Address::from(ip));
    }

    let pairs = meta.iter().map(|(key, value)| (key.to_owned(), value.to_owned()));
    let segment = (SEGMENT_KEY.to_owned(), String::new());
    Node {
        id: Some(id),
        name,
        address: lan.into(),
        tagged_addresses,
        meta: Meta::from_pairs(pairs.chain([segment])),
        locality: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_tagged_by_pool_and_family() {
        let lan = "10.0.0.1".parse().unwrap();
        let wan = "2001:db8::1".parse().unwrap();
        let meta = Meta::from_pairs([("rack".into(), "7".into())]);

        let node = node_entry(NodeId::random(), "n1".parse().unwrap(), lan, wan, &meta);

        let tagged: Vec<_> = node
            .tagged_addresses
            .iter()
            .map(|(label, address)| format!("{label}={address}"))
            .collect();
        assert_eq!(
            tagged,
            ["lan=10.0.0.1", "lan_ipv4=10.0.0.1", "wan=2001:db8::1", "wan_ipv6=2001:db8::1"]
        );
        assert_eq!(node.meta.get("consul-network-segment"), Some(""));
        assert_eq!(node.meta.get("rack"), Some("7"));
    }
}
