//! Translates the addresses of nodes and services for callers in other datacenters. A tagged
//! address is an additional address, stored under a label (also called its tag) such as `wan`.

use super::{Address, Node, Service};

/// The labels of the tagged addresses to use from other datacenters, in order of preference. Users
/// set `wan`; agents add `wan_ipv4` and `wan_ipv6`.
const WAN_LABELS: [&str; 3] = ["wan", "wan_ipv4", "wan_ipv6"];

/// Finds the tagged address to use from other datacenters, by calling `find` with each WAN label in
/// order of preference.
pub fn find_wan_address<T>(find: impl FnMut(&str) -> Option<T>) -> Option<T> {
    WAN_LABELS.into_iter().find_map(find)
}

/// Returns whether herald serves the tagged address with this label in place of the main address.
/// Any other tagged address is only stored and returned.
pub fn is_served_label(label: &str) -> bool {
    matches!(label, "lan_ipv4" | "lan_ipv6") || WAN_LABELS.contains(&label)
}

impl Node {
    /// Replaces the address with the WAN address, if there is one, so that DNS serves the WAN
    /// address.
    pub fn translate_to_wan(&mut self) {
        let tagged = &mut self.tagged_addresses;
        let find = |tag: &str| tagged.get(tag).filter(|entry| !entry.is_none()).cloned();
        let Some(wan) = find_wan_address(find) else {
            return;
        };

        let wan_v6 = tagged.remove("wan_ipv6");
        // Drop the remaining tagged addresses, or DNS would serve LAN addresses to a remote
        // datacenter.
        tagged.clear();
        if let Some(wan_v6) = wan_v6
            && is_second_address(&wan_v6, &wan, &self.address)
        {
            // DNS serves the address tagged `lan_ipv6` in addition to the main address, so store
            // the WAN IPv6 address under that tag.
            tagged.insert("lan_ipv6".into(), wan_v6);
        }
        self.address = wan;
    }
}

impl Service {
    /// Replaces the address and port with those of the WAN tag, if there is one, so that DNS serves
    /// them.
    pub fn translate_to_wan(&mut self) {
        let Some(tagged) = self.tagged_addresses.as_deref() else {
            return;
        };
        let Some(wan) = find_wan_address(|tag| tagged.get(tag).cloned()) else {
            return;
        };

        // A tag may override only the port or only the address.
        if wan.port != 0 {
            self.port = wan.port;
        }
        if wan.address.is_none() {
            return;
        }

        // The IPv6 address shares the SRV record of the main address, so their ports must match.
        let wan_v6 = tagged.get("wan_ipv6").cloned().filter(|entry| {
            entry.port == wan.port && is_second_address(&entry.address, &wan.address, &self.address)
        });
        self.tagged_addresses = wan_v6.map(|entry| Box::new([("lan_ipv6".into(), entry)].into()));
        self.address = wan.address;
    }
}

/// Whether the `wan_ipv6` address `v6` is served in addition to the address `wan`. That requires
/// `wan` to be an IPv4 address. `v6` must also differ from the LAN address `lan`, because agents
/// copy an IPv6 LAN address into `wan_ipv6` automatically.
fn is_second_address(v6: &Address, wan: &Address, lan: &Address) -> bool {
    v6 != lan && wan.ip().is_some_and(|ip| ip.is_ipv4())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::TaggedAddress;
    use crate::failover::Failover;

    #[test]
    fn failover_parses_a_bounded_datacenter_list() {
        let read = |text: &str| text.parse::<Failover>().map(|entry| entry.to_string());
        assert_eq!(read(" DC2, dc3 ").unwrap(), "dc2,dc3");
        assert_eq!(read("").unwrap(), "");
        for (text, reason) in [
            ("dc2 dc3", "may only have letters"),
            ("dc2,,dc3", "has 0 bytes"),
            ("a,b,c,d,e,f,g,h,i", "9 datacenters, at most 8"),
        ] {
            let error = read(text).unwrap_err().to_string();
            assert!(
                error.starts_with("Invalid meta dns-failover: ") && error.contains(reason),
                "{error}"
            );
        }
    }

    /// An instance after the translation.
    #[derive(Debug, PartialEq)]
    struct Translated {
        address: String,
        port: u16,
        /// The addresses of its remaining `lan` tags.
        lan_addresses: Vec<String>,
    }

    /// Translates an instance at 10.0.0.2:81 with these tagged addresses, each a tag, an address
    /// and a port.
    fn translate(tags: &[(&str, &str, u16)]) -> Translated {
        let mut service = Service::new("w".parse().unwrap(), "w".parse().unwrap());
        service.address = Address::from_text("10.0.0.2");
        service.port = 81;
        let tagged = tags.iter().map(|&(tag, address, port)| {
            let address = Address::from_text(address);
            (tag.into(), TaggedAddress { address, port })
        });
        service.tagged_addresses = Some(Box::new(tagged.collect()));

        service.translate_to_wan();

        let remaining = service.tagged_addresses.unwrap_or_default();
        let lan_addresses = remaining
            .iter()
            .filter(|(tag, _)| tag.starts_with("lan"))
            .map(|(_, entry)| entry.address.to_string())
            .collect();
        Translated { address: service.address.to_string(), port: service.port, lan_addresses }
    }

    #[test]
    fn translation_prefers_wan_tag_and_uses_its_port() {
        // The tags that an agent adds automatically.
        let agent_tags = [("lan_ipv4", "10.0.0.2", 81), ("wan_ipv4", "10.0.0.2", 81)];
        let translate_with = |more: &[_]| translate(&[&agent_tags, more].concat());
        let wan = ("wan", "198.51.100.2", 9081);

        assert_eq!(
            translate_with(&[]),
            Translated { address: "10.0.0.2".into(), port: 81, lan_addresses: vec![] }
        );
        assert_eq!(
            translate_with(&[wan]),
            Translated { address: "198.51.100.2".into(), port: 9081, lan_addresses: vec![] }
        );

        // Port 0 leaves the port unchanged.
        assert_eq!(translate_with(&[("wan", "198.51.100.2", 0)]).port, 81);

        // The IPv6 address is kept only if it has the same port.
        let same_port = translate_with(&[wan, ("wan_ipv6", "2001:db8::2", 9081)]);
        assert_eq!(same_port.lan_addresses, ["2001:db8::2"]);
        let other_port = translate_with(&[wan, ("wan_ipv6", "2001:db8::2", 7)]);
        assert!(other_port.lan_addresses.is_empty());
    }
}
