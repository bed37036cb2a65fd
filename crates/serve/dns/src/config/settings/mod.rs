//! The DNS answer settings, validated once and pre-encoded for copying into answers.
//!
//! A reload builds a new [`Settings`] and stores it in the `ArcSwap` that all DNS worker threads
//! share.

mod zones;

use std::collections::HashSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use herald_runtime::rate_limit::Rate;
use herald_store::catalog::index::RoutePolicy;
use herald_store::zone;
use herald_types::{Datacenter, Network, Visibility};

use self::zones::{
    ADDRESS_LABELS_BYTES, catalog_zones, parents, parse_static_zones, reverse_zones,
};
pub(crate) use self::zones::{Zone, ZoneMatch};
use super::options::{
    MAX_TTL_SECONDS, Options, RecursorOptions, RoutingOptions, SettingsError, TransferOptions,
};
use super::ttls::ServiceTtls;
use crate::Access;
use crate::wire::name::{MAX_NAME_BYTES, Name, count_labels};

/// The UDP payload size that every client must accept (RFC 1035 §4.2.1, RFC 6891 §6.2.3).
pub(crate) const MIN_UDP_BYTES: u16 = 512;
/// Maximum size of a UDP reply.
pub(crate) const MAX_UDP_BYTES: u16 = 65_000;
/// Default maximum size of a UDP reply to a client outside the local networks. It avoids
/// fragmentation on common paths.
const DEFAULT_EXTERNAL_UDP_BYTES: u16 = 1_232;
/// Maximum number of answer records for a UDP client without EDNS.
const MAX_UDP_ANSWERS: usize = 8;

/// The timers of the SOA record that apply unless they are configured, in seconds.
struct DefaultTimers {
    refresh: u32,
    retry: u32,
    expire: u32,
}

impl DefaultTimers {
    const WITHOUT_TRANSFER: Self = Self { refresh: 3_600, retry: 600, expire: 86_400 };
    /// Secondaries should catch up soon after a lost NOTIFY, and survive a long outage.
    const WITH_TRANSFER: Self = Self { refresh: 10, retry: 5, expire: 28 * 86_400 };
}

/// Validated settings, ready for use. See [`Options`] for their meaning.
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "each is an independent setting")]
#[expect(
    clippy::struct_field_names,
    reason = "`transfer_settings` is named after `zone::Settings`"
)]
pub struct Settings {
    /// `domain` first, then `alt_domain`.
    catalog_zones: Vec<Zone>,
    /// Longest first; the last one is `arpa.` itself.
    reverse_zones: Vec<Zone>,
    /// The names of the static zones, in wire format.
    static_zones: HashSet<Box<[u8]>>,
    /// Label count of the longest static zone, or `None` if there are no static zones.
    max_static_zone_labels: Option<usize>,
    /// All ancestors of the catalog zones and static zones, in wire format.
    zone_parents: HashSet<Box<[u8]>>,
    pub(crate) datacenter: Datacenter,
    /// Whether `datacenter` differs from this agent's own.
    pub(crate) is_remote: bool,
    /// The datacenter's label with its length byte.
    pub(crate) datacenter_label: Box<[u8]>,
    /// This agent's node name, lowercased for catalog lookups.
    pub(crate) node_folded: Box<[u8]>,
    pub(crate) node_ttl: u32,
    pub(crate) service_ttls: ServiceTtls,
    pub(crate) routing: RoutingOptions,
    pub(crate) route_policy: RoutePolicy,
    pub(crate) only_passing: bool,
    pub(crate) enable_truncate: bool,
    pub(crate) udp_answer_limit: usize,
    /// `usize::MAX` if there is no limit.
    pub(crate) a_record_limit: usize,
    pub(crate) compress: bool,
    pub(crate) additional_txt: bool,
    /// Refresh, retry, expire and minimum, encoded as the end of the SOA RDATA.
    pub(crate) soa_timers: [[u8; 4]; 4],
    pub(crate) soa_ttl: u32,
    pub(crate) allow_stale: bool,
    pub(crate) max_stale: Duration,
    /// Maximum size of a UDP reply to a client in the local networks.
    max_local_udp_bytes: u16,
    /// Maximum size of a UDP reply to any other client.
    max_external_udp_bytes: u16,
    local_networks: Vec<Network>,
    /// `None` if there is no limit.
    response_rate: Option<Rate>,
    rate_limit_exempt: Vec<Network>,
    pub(crate) edns_size: u16,
    pub(crate) access: Access,
    pub(crate) recursors: RecursorOptions,
    pub(crate) transfer: TransferOptions,
    /// `None` if zone transfer is disabled.
    transfer_settings: Option<Arc<zone::Settings>>,
}

impl Settings {
    /// Validates `options`.
    ///
    /// # Errors
    /// [`SettingsError`] for the first invalid option.
    pub fn new(options: Options) -> Result<Self, SettingsError> {
        let datacenter_label = encode_label(options.datacenter.as_str());
        let catalog_zones = catalog_zones(&options, &datacenter_label)?;
        let static_zones = parse_static_zones(&options.static_zones)?;
        let content = zone_settings(&options)?;
        if options.transfer.key_name.is_some() != options.transfer.key_secret.is_some() {
            return Err(SettingsError::IncompleteKey);
        }
        validate_limits(&options)?;

        // The names above a zone have no records, but must not get NXDOMAIN (RFC 8020). Collect
        // them for `is_above_zone`.
        let apexes = catalog_zones.iter().map(|zone| &zone.wire).chain(&static_zones);
        let zone_parents = apexes.flat_map(|apex| parents(apex)).collect();

        Ok(Self {
            zone_parents,
            catalog_zones,
            reverse_zones: reverse_zones(&options.reverse_zones)?,
            max_static_zone_labels: static_zones.iter().map(|wire| count_labels(wire)).max(),
            static_zones,
            datacenter: options.datacenter,
            access: options.access,
            is_remote: false,
            datacenter_label,
            node_folded: options.node_name.folded(),
            node_ttl: content.node_ttl,
            service_ttls: ServiceTtls::new(&content),
            route_policy: options.routing.policy(options.only_passing),
            routing: options.routing,
            only_passing: options.only_passing,
            enable_truncate: options.enable_truncate,
            udp_answer_limit: options.udp_answer_limit.min(MAX_UDP_ANSWERS),
            a_record_limit: match options.a_record_limit {
                0 => usize::MAX,
                limit => limit,
            },
            compress: !options.disable_compression,
            additional_txt: options.enable_additional_node_meta_txt,
            soa_timers: content.timers(),
            soa_ttl: content.negative_ttl,
            allow_stale: options.allow_stale,
            max_stale: options.max_stale,
            max_local_udp_bytes: options.max_udp_size.unwrap_or(MAX_UDP_BYTES),
            max_external_udp_bytes: options.max_udp_size.unwrap_or(DEFAULT_EXTERNAL_UDP_BYTES),
            local_networks: options.local_networks,
            // The answers of one second may be sent in one burst.
            response_rate: Rate::per_second(options.responses_per_second, 1),
            rate_limit_exempt: options.rate_limit_exempt,
            edns_size: options.edns_size,
            recursors: options.recursors,
            transfer_settings: options.transfer.is_enabled().then(|| Arc::new(content)),
            transfer: options.transfer,
        })
    }

    /// Returns these settings adapted to a remote datacenter, or `None` if its generated names
    /// would be too long.
    pub(crate) fn for_datacenter(&self, datacenter: &Datacenter) -> Option<Self> {
        let datacenter_label = encode_label(datacenter.as_str());
        let mut catalog_zones = Vec::with_capacity(self.catalog_zones.len());
        for local_zone in &self.catalog_zones {
            let zone = Zone::catalog(local_zone.wire.clone(), &datacenter_label);
            if ADDRESS_LABELS_BYTES + zone.name_suffix.len() > MAX_NAME_BYTES {
                return None;
            }
            catalog_zones.push(zone);
        }

        Some(Self {
            catalog_zones,
            datacenter: datacenter.clone(),
            is_remote: true,
            datacenter_label,
            ..self.clone()
        })
    }

    /// Returns the catalog zone of these settings that has the same name as `zone`, which comes
    /// from the settings of another datacenter.
    pub(crate) fn matching_zone(&self, zone: &Zone) -> &Zone {
        match &*self.catalog_zones {
            [_, alternative] if alternative.wire == zone.wire => alternative,
            _ => self.primary(),
        }
    }

    /// Returns whether recursors are configured for external names and unknown reverse names.
    pub(crate) fn has_recursors(&self) -> bool {
        !self.recursors.addresses.is_empty()
    }

    /// Returns whether there are recursors and `client` may use them.
    #[inline]
    pub(crate) fn recurses_for(&self, client: IpAddr) -> bool {
        self.has_recursors() && self.recursors.allows(client)
    }

    /// Returns the maximum UDP reply size for `client`, given the EDNS size that it advertised.
    /// Without EDNS it is 512.
    pub(crate) fn max_datagram_bytes(&self, client: IpAddr, edns_size: Option<u16>) -> u16 {
        // RFC 6891 §6.2.3: "Values lower than 512 MUST be treated as equal to 512."
        let edns_size = edns_size.map_or(MIN_UDP_BYTES, |size| size.max(MIN_UDP_BYTES));
        // Most clients advertise no more than the limit for external clients, so the lookup of
        // their network can be skipped.
        if edns_size > self.max_external_udp_bytes && self.is_local_client(client) {
            edns_size.min(self.max_local_udp_bytes)
        } else {
            edns_size.min(self.max_external_udp_bytes)
        }
    }

    /// Returns the rate limit on UDP answers to `client`, or `None` if it is exempt or there is no
    /// limit. The caller has already exempted private addresses.
    pub(crate) fn response_rate(&self, client: IpAddr) -> Option<Rate> {
        let rate = self.response_rate?;
        let mut exempt = self.local_networks.iter().chain(&self.rate_limit_exempt);
        if exempt.any(|network| network.contains(client)) {
            return None;
        }
        Some(rate)
    }

    fn is_local_client(&self, client: IpAddr) -> bool {
        client.to_canonical().is_loopback()
            || self.local_networks.iter().any(|network| network.contains(client))
    }

    /// Returns the zone that `name` belongs to. The longest suffix wins.
    pub(crate) fn match_zone(&self, name: &Name) -> ZoneMatch<'_> {
        // `alt_domain` may lie below `domain` or above it, so both can match.
        let catalog = self
            .catalog_zones
            .iter()
            .filter(|zone| zone.covers(name))
            .max_by_key(|zone| zone.label_count);
        let zone_match = match catalog {
            Some(zone) => ZoneMatch::Catalog(zone),
            // Reverse zones are sorted longest first, so the first match is the best.
            None => match self.reverse_zones.iter().find(|zone| zone.covers(name)) {
                Some(zone) => ZoneMatch::Reverse(zone),
                None => ZoneMatch::External,
            },
        };

        // Without static zones, the hash lookups are skipped.
        if let Some(max_labels) = self.max_static_zone_labels
            && self.in_longer_static_zone(name, zone_match, max_labels)
        {
            return ZoneMatch::Static;
        }
        zone_match
    }

    /// Returns whether `name` is in a static zone that has more labels than the zone of
    /// `zone_match`, and at most `max_labels`. For a name outside all other zones, a static root
    /// zone counts too.
    fn in_longer_static_zone(
        &self,
        name: &Name,
        zone_match: ZoneMatch<'_>,
        max_labels: usize,
    ) -> bool {
        let min_labels = match zone_match {
            ZoneMatch::Catalog(zone) | ZoneMatch::Reverse(zone) => zone.label_count + 1,
            ZoneMatch::Static | ZoneMatch::External => 0,
        };
        let name_labels = name.label_count();
        (min_labels..=max_labels.min(name_labels))
            .rev()
            .any(|zone_labels| self.static_zones.contains(name.suffix(name_labels - zone_labels)))
    }

    /// Returns `domain` and `alt_domain` in wire format.
    pub(crate) fn catalog_zones(&self) -> impl Iterator<Item = &[u8]> {
        self.catalog_zones.iter().map(|zone| &*zone.wire)
    }

    /// Returns the zone of `domain`.
    ///
    /// # Panics
    /// Never: [`Settings::new`] always creates this zone.
    pub fn primary(&self) -> &Zone {
        self.catalog_zones.first().expect("`catalog_zones` puts `domain` first")
    }

    /// Returns whether the labels before the zone of `name` repeat a catalog zone, as in
    /// `web.service.consul.consul`. The zone of `name` starts at the label `zone_start`. Resolvers
    /// with a search list send such names, and they never exist.
    pub(crate) fn repeats_zone(&self, name: &Name, zone_start: usize) -> bool {
        // If the repeated label is the name of the datacenter, it does not count as a repetition.
        self.catalog_zones.iter().any(|zone| {
            let Some(first) = zone_start.checked_sub(zone.label_count) else {
                return false;
            };
            let labels = name.wire(first, zone_start);
            let without_root = zone.wire.split_last().map(|(_, wire)| wire);
            without_root == Some(labels) && *self.datacenter_label != *labels
        })
    }

    /// Returns whether one of the agent's zones is below `name`, which therefore exists (RFC 8020).
    pub(crate) fn is_above_zone(&self, name: &Name) -> bool {
        self.zone_parents.contains(name.suffix(0))
    }

    /// Returns the settings that determine the transferred zone's content, or `None` if transfer is
    /// disabled.
    pub fn transfer_settings(&self) -> Option<&Arc<zone::Settings>> {
        self.transfer_settings.as_ref()
    }

    /// Returns the position of the label in `name` at which its longest matching static zone
    /// starts.
    pub(crate) fn static_zone_label(&self, name: &Name) -> Option<usize> {
        (0..=name.label_count()).find(|label| self.static_zones.contains(name.suffix(*label)))
    }
}

/// Encodes a datacenter name as a label with its length byte.
fn encode_label(text: &str) -> Box<[u8]> {
    let length = u8::try_from(text.len()).expect("a datacenter has at most 63 bytes");
    [&[length][..], text.as_bytes()].concat().into()
}

/// Validates and collects the settings that determine the content of records, such as TTLs. They
/// apply both to this agent's answers and to the transferred zone.
fn zone_settings(options: &Options) -> Result<zone::Settings, SettingsError> {
    let defaults = if options.transfer.is_enabled() {
        DefaultTimers::WITH_TRANSFER
    } else {
        DefaultTimers::WITHOUT_TRANSFER
    };
    let service_ttl = options.service_ttl.iter().map(|(key, ttl)| {
        let ttl = seconds(&format!("dns_config.service_ttl[{key:?}]"), *ttl)?;
        Ok((key.clone(), ttl))
    });

    let soa = &options.soa;
    Ok(zone::Settings {
        refresh: seconds_or("dns_config.soa.refresh", soa.refresh, defaults.refresh)?,
        retry: seconds_or("dns_config.soa.retry", soa.retry, defaults.retry)?,
        expire: seconds_or("dns_config.soa.expire", soa.expire, defaults.expire)?,
        negative_ttl: seconds("dns_config.soa.min_ttl", soa.min_ttl)?,
        node_ttl: seconds("dns_config.node_ttl", options.node_ttl)?,
        service_ttl: service_ttl.collect::<Result<_, _>>()?,
        only_passing: options.only_passing,
        max_service_ttl: Some(seconds("dns_config.service_ttl_max", options.max_service_ttl)?),
        max_records: options.transfer.max_records_per_type,
        visibility: match &options.access {
            Access::All => None,
            Access::Only(restriction) => Some(restriction.visibility.clone()),
            // The default visibility hides every name.
            Access::Unavailable => Some(Visibility::default()),
        },
    })
}

/// Converts the setting `key` to whole seconds, or returns `default` if it is not set.
fn seconds_or(key: &str, time: Option<Duration>, default: u32) -> Result<u32, SettingsError> {
    match time {
        Some(time) => seconds(key, time),
        None => Ok(default),
    }
}

/// Converts the setting `key` to whole seconds, which must not exceed the maximum TTL.
fn seconds(key: &str, time: Duration) -> Result<u32, SettingsError> {
    match u32::try_from(time.as_secs()) {
        Ok(seconds) if seconds <= MAX_TTL_SECONDS => Ok(seconds),
        _ => Err(SettingsError::Seconds { key: key.to_owned(), seconds: time.as_secs() }),
    }
}

/// Validates the limits on the size of UDP messages and on their number of records.
fn validate_limits(options: &Options) -> Result<(), SettingsError> {
    let min_bytes = usize::from(MIN_UDP_BYTES);
    validate_range("dns_config.udp_answer_limit", options.udp_answer_limit, 1, usize::MAX)?;
    if let Some(size) = options.max_udp_size {
        validate_range("dns_config.max_udp_size", size.into(), min_bytes, MAX_UDP_BYTES.into())?;
    }
    validate_range("the EDNS size", options.edns_size.into(), min_bytes, u16::MAX.into())
}

fn validate_range(
    key: &'static str,
    value: usize,
    min: usize,
    max: usize,
) -> Result<(), SettingsError> {
    if (min..=max).contains(&value) {
        return Ok(());
    }
    Err(SettingsError::Range { key, value, min, max })
}

#[cfg(test)]
mod tests;
