//! Determines the TTL of a service from `dns_config.service_ttl` and from its own `dns-ttl`.

use std::collections::BTreeMap;

use herald_store::zone;

/// The TTLs of services, in seconds.
#[derive(Clone, Debug)]
pub(crate) struct ServiceTtls {
    exact: BTreeMap<Box<[u8]>, u32>,
    /// Longest prefix first.
    prefixes: Vec<(Box<[u8]>, u32)>,
    /// The limit on a TTL that a service sets with `dns-ttl`.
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
        let mut exact = BTreeMap::new();
        let mut prefixes: Vec<(Box<[u8]>, u32)> = Vec::new();
        for (key, ttl) in &settings.service_ttl {
            let folded = key.to_ascii_lowercase();
            if let Some(prefix) = folded.strip_suffix('*') {
                prefixes.push((prefix.as_bytes().into(), *ttl));
            } else {
                exact.insert(folded.as_bytes().into(), *ttl);
            }
        }

        // With the longest prefix first, the first match in `entry` is the most specific.
        prefixes.sort_by_key(|(prefix, _)| std::cmp::Reverse(prefix.len()));
        Self { exact, prefixes, max_stated: settings.max_service_ttl.unwrap_or(0) }
    }

    /// Returns the configured TTL of the service with the lowercased name `folded`, or 0 if no
    /// entry matches.
    pub(crate) fn get(&self, folded: &[u8]) -> u32 {
        self.entry(folded).map_or(0, |entry| entry.ttl)
    }

    /// Returns the TTL of a service, given the TTL that it has `stated` with `dns-ttl`, if any. An
    /// entry for the exact name overrides the stated TTL, but an entry for a prefix does not.
    pub(crate) fn resolve(&self, folded: &[u8], stated: Option<u32>) -> u32 {
        let Some(stated) = stated else {
            return self.get(folded);
        };
        match self.exact.get(folded) {
            Some(configured) => *configured,
            None => stated.min(self.max_stated),
        }
    }

    /// Returns the entry that determines the service's TTL.
    pub(crate) fn entry(&self, folded: &[u8]) -> Option<TtlEntry<'_>> {
        if let Some((key, ttl)) = self.exact.get_key_value(folded) {
            return Some(TtlEntry { key, is_prefix: false, ttl: *ttl });
        }
        let (key, ttl) = self.prefixes.iter().find(|(prefix, _)| folded.starts_with(prefix))?;
        Some(TtlEntry { key, is_prefix: true, ttl: *ttl })
    }
}
