//! The settings that the zone's content depends on.

use std::collections::BTreeMap;

use herald_types::{NodeName, Visibility};

use crate::stored::{Decoder, Encoder, Stored, StoredError, record};

/// The settings from the leader's `dns_config` that affect the zone. Times are in seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// The interval at which a secondary refreshes the zone.
    pub refresh: u32,
    /// Time after which a secondary retries a failed refresh.
    pub retry: u32,
    /// Time after which a secondary that cannot reach a primary stops answering.
    pub expire: u32,
    /// TTL of negative answers, and of the SOA record.
    pub negative_ttl: u32,
    /// TTL of the records of nodes.
    pub node_ttl: u32,
    /// TTLs by service name, or by a prefix that ends in `*`.
    pub service_ttl: BTreeMap<String, u32>,
    /// Whether instances with a warning are left out.
    pub only_passing: bool,
    /// Maximum number of records per name and type.
    pub max_records: u16,
    /// What the leader's DNS token may read, or `None` for everything.
    pub visibility: Option<Visibility>,
    /// The limit on `dns-ttl`. With `None`, that hint is ignored.
    pub max_service_ttl: Option<u32>,
}

impl Settings {
    /// Returns whether the zone contains the node with this name, if it exists.
    pub fn shows_node(&self, name: &NodeName) -> bool {
        let visibility = self.visibility.as_ref();
        visibility.is_none_or(|visible| visible.nodes.allows(name.as_str()))
    }

    /// Encodes the four timers at the end of the SOA RDATA (RFC 1035 §3.3.13).
    pub fn timers(&self) -> [[u8; 4]; 4] {
        [self.refresh, self.retry, self.expire, self.negative_ttl].map(u32::to_be_bytes)
    }
}

// `record!` defines the stored encoding: the fields in order, of which a `required` one is always
// written. The string is the error text for unknown bytes after the last field.
record!(Settings, "bytes after the last setting of a zone" {
    refresh: required,
    retry: required,
    expire: required,
    negative_ttl: required,
    node_ttl: required,
    service_ttl: required,
    only_passing: required,
    max_records: required,
    visibility: field,
    max_service_ttl: field,
});
