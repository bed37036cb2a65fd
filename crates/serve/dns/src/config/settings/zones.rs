//! The names of the zones that herald answers for, validated and in wire format.

use std::collections::HashSet;

use crate::config::options::{Options, SettingsError};
use crate::wire::name::{MAX_NAME_BYTES, Name, count_labels, labels, wire_from_text};

/// Length of the longest prefix that herald puts before `<datacenter>.<zone>` when it generates a
/// name, such as an SRV target. The prefix is an IPv6 address in hex and the label `addr`, each
/// with its length byte.
pub(super) const ADDRESS_LABELS_BYTES: usize = 33 + 5;

/// A zone answered from the catalog, or a reverse zone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Zone {
    /// Name in wire format and lower case, with the root.
    pub(crate) wire: Box<[u8]>,
    /// Number of labels.
    pub(crate) label_count: usize,
    /// `<datacenter>.<zone>`, the suffix of generated names. Empty for a reverse zone, below which
    /// no names are generated.
    pub(crate) name_suffix: Box<[u8]>,
}

impl Zone {
    pub(super) fn catalog(wire: Box<[u8]>, datacenter_label: &[u8]) -> Self {
        let name_suffix = [datacenter_label, &wire].concat().into();
        Self { label_count: count_labels(&wire), wire, name_suffix }
    }

    fn reverse(wire: Box<[u8]>) -> Self {
        Self { label_count: count_labels(&wire), wire, name_suffix: Box::default() }
    }

    /// Returns whether `name` is this zone's apex or below it.
    pub(super) fn covers(&self, name: &Name) -> bool {
        name.label_count()
            .checked_sub(self.label_count)
            .is_some_and(|labels_to_skip| name.suffix(labels_to_skip) == &*self.wire)
    }
}

/// The zone that a name belongs to, by longest matching suffix.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ZoneMatch<'a> {
    /// The zone of the setting `domain` or `alt_domain`, which is answered from the catalog.
    Catalog(&'a Zone),
    /// Below `arpa.`. The zone is the apex that owns the SOA.
    Reverse(&'a Zone),
    /// A static zone, which is loaded from a file.
    Static,
    /// None of herald's zones.
    External,
}

/// Lists the names above `wire`, up to the root.
pub(super) fn parents(wire: &[u8]) -> impl Iterator<Item = Box<[u8]>> {
    labels(wire).scan(wire, |rest, label| {
        *rest = rest.get(1 + label.len()..)?;
        Some(Box::from(*rest))
    })
}

/// Converts the zone name `text`, the value of the setting `key`, to wire format.
fn parse_zone(key: &'static str, text: &str, max_bytes: usize) -> Result<Box<[u8]>, SettingsError> {
    wire_from_text(text, max_bytes).map_err(|source| SettingsError::Domain { key, source })
}

/// Returns the zone of `domain`, followed by that of `alt_domain` if it is set and differs.
pub(super) fn catalog_zones(
    options: &Options,
    datacenter_label: &[u8],
) -> Result<Vec<Zone>, SettingsError> {
    // Leave space for the longest generated name, `<hex>.addr.<datacenter>.<zone>`.
    let max_bytes = MAX_NAME_BYTES - ADDRESS_LABELS_BYTES - datacenter_label.len();
    let parse = |key: &'static str, text: &str| {
        let wire = parse_zone(key, text, max_bytes)?;
        if count_labels(&wire) == 0 {
            return Err(SettingsError::Root { key });
        }
        Ok(Zone::catalog(wire, datacenter_label))
    };

    let mut zones = vec![parse("domain", &options.domain)?];
    if let Some(alt_domain) = &options.alt_domain
        && !alt_domain.is_empty()
    {
        let alternative = parse("alt_domain", alt_domain)?;
        if !zones.contains(&alternative) {
            zones.push(alternative);
        }
    }
    Ok(zones)
}

/// Returns the configured reverse zones `texts` and the standard ones.
pub(super) fn reverse_zones(texts: &[String]) -> Result<Vec<Zone>, SettingsError> {
    let standard = ["in-addr.arpa.", "ip6.arpa.", "arpa."];
    let mut zones = Vec::new();
    // The standard zones are always appended, so that every name below `arpa.` has an SOA owner.
    for text in texts.iter().map(String::as_str).chain(standard) {
        let wire = parse_zone("dns_config.reverse_zones", text, MAX_NAME_BYTES)?;
        let is_reverse_zone = text == "arpa."
            || wire.ends_with(b"\x07in-addr\x04arpa\0")
            || wire.ends_with(b"\x03ip6\x04arpa\0");
        if !is_reverse_zone {
            return Err(SettingsError::ReverseZone { zone: text.to_owned() });
        }
        zones.push(Zone::reverse(wire));
    }
    // Sort the longest zones first, because `Settings::match_zone` takes the first match.
    zones.sort_by_key(|zone| std::cmp::Reverse(zone.label_count));
    Ok(zones)
}

pub(super) fn parse_static_zones(texts: &[String]) -> Result<HashSet<Box<[u8]>>, SettingsError> {
    texts.iter().map(|text| parse_zone("zones", text, MAX_NAME_BYTES)).collect()
}
