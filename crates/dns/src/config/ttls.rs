//! Looks up the TTL of a service in `dns_config.service_ttl`.

use std::collections::BTreeMap;

use herald_base::sort::OrderSlice as _;

/// The TTLs of services, in seconds.
#[derive(Clone, Debug)]
pub(crate) struct ServiceTtls {
    exact: BTreeMap<Box<[u8]>, u32>,
    /// Longest prefix first.
    prefixes: Vec<(Box<[u8]>, u32)>,
}

/// An entry of `dns_config.service_ttl`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TtlEntry<'a> {
    /// The service name or prefix in lower case, without the trailing `*`.
    pub(crate) key: &'a [u8],
    /// Whether the configured key ends in `*`.
    pub(crate) is_prefix: bool,
    /// The TTL in seconds.
    pub(crate) ttl: u32,
}

impl ServiceTtls {
    /// Builds the table from TTLs keyed by name, or by a prefix that ends in `*`.
    pub(crate) fn new(configured: &BTreeMap<String, u32>) -> Self {
        let (mut exact, mut prefixes) = (BTreeMap::new(), Vec::<(Box<[u8]>, _)>::new());
        for (key, ttl) in configured {
            let folded = key.to_ascii_lowercase();
            match folded.strip_suffix('*') {
                Some(prefix) => prefixes.push((prefix.as_bytes().into(), *ttl)),
                None => drop(exact.insert(folded.as_bytes().into(), *ttl)),
            }
        }
        // With the longest prefix first, the first match in `entry` is the most specific.
        prefixes.order_by_key(|(prefix, _)| std::cmp::Reverse(prefix.len()));
        Self { exact, prefixes }
    }

    /// Returns the TTL of the service with this lowercased name.
    pub(crate) fn get(&self, folded: &[u8]) -> u32 {
        self.entry(folded).map_or(0, |entry| entry.ttl)
    }

    /// Returns the entry that determines the service's TTL.
    pub(crate) fn entry(&self, folded: &[u8]) -> Option<TtlEntry<'_>> {
        let entry = |key, is_prefix, ttl| TtlEntry {
            key,
            is_prefix,
            ttl,
        };
        if let Some((key, ttl)) = self.exact.get_key_value(folded) {
            return Some(entry(key, false, *ttl));
        }
        let mut prefixes = self.prefixes.iter();
        let (key, ttl) = prefixes.find(|(prefix, _)| folded.starts_with(prefix))?;
        Some(entry(key, true, *ttl))
    }
}
