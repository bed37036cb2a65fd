//! Determines the TTL of a service from `dns_config.service_ttl` and from its own `dns-ttl`.

use std::collections::BTreeMap;

use herald_store::zone;

/// The TTLs of services, in seconds.
#[derive(Clone, Debug)]
pub(crate) struct ServiceTtls {
    exact: BTreeMap<Box<[u8]>, u32>,
    /// Longest prefix first.
    prefixes: Vec<(Box<[u8]>, u32)>,
    max_stated: u32,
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
    pub(crate) fn new(settings: &zone::Settings) -> Self {
        let (mut exact, mut prefixes) = (BTreeMap::new(), Vec::<(Box<[u8]>, _)>::new());
        for (key, ttl) in &settings.service_ttl {
            let folded = key.to_ascii_lowercase();
            match folded.strip_suffix('*') {
                Some(prefix) => prefixes.push((prefix.as_bytes().into(), *ttl)),
                None => drop(exact.insert(folded.as_bytes().into(), *ttl)),
            }
        }
        // With the longest prefix first, the first match in `entry` is the most specific.
        prefixes.sort_by_key(|(prefix, _)| std::cmp::Reverse(prefix.len()));
        Self { exact, prefixes, max_stated: settings.max_service_ttl.unwrap_or(0) }
    }

    /// Returns the TTL of the service with this lowercased name.
    pub(crate) fn get(&self, folded: &[u8]) -> u32 {
        self.entry(folded).map_or(0, |entry| entry.ttl)
    }

    /// Returns the TTL of a service that may have `stated` one. That yields to an entry with the
    /// service's whole name, but not to a prefix.
    pub(crate) fn resolve(&self, folded: &[u8], stated: Option<u32>) -> u32 {
        match stated {
            Some(stated) => self.exact.get(folded).map_or(stated.min(self.max_stated), |it| *it),
            None => self.get(folded),
        }
    }

    /// Returns the entry that determines the service's TTL.
    pub(crate) fn entry(&self, folded: &[u8]) -> Option<TtlEntry<'_>> {
        let entry = |key, is_prefix, ttl| TtlEntry { key, is_prefix, ttl };
        if let Some((key, ttl)) = self.exact.get_key_value(folded) {
            return Some(entry(key, false, *ttl));
        }
        let mut prefixes = self.prefixes.iter();
        let (key, ttl) = prefixes.find(|(prefix, _)| folded.starts_with(prefix))?;
        Some(entry(key, true, *ttl))
    }
}
