//! The DNS answer options as the operator configured them. The module `settings` validates them.

mod recursors;
mod routing;
mod transfer;

use std::collections::BTreeMap;
use std::time::Duration;

use herald_document::Field;
use herald_document::domain;
use herald_document::keys;
use herald_types::{Datacenter, Network, NodeName};

pub(crate) use self::recursors::is_private;
pub use self::recursors::{RecursorOptions, Strategy};
pub use self::routing::RoutingOptions;
pub use self::transfer::{Secret, TransferOptions};
use crate::wire::name::DomainError;

keys! {
    /// Timers of the SOA record, in whole seconds (`dns_config.soa`, RFC 1035 §3.3.13).
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Soa {
        /// Refresh interval of secondary name servers in seconds, as published in the SOA record.
        /// Default: 3600, or 10 if zone transfers are enabled.
        refresh: Option<Duration>
            => key_with("dns_config.soa.refresh", |field| Some(seconds(field))).reloads(),
        /// Seconds after which a secondary name server retries a failed refresh. Default: 600, or 5
        /// if zone transfers are enabled.
        retry: Option<Duration>
            => key_with("dns_config.soa.retry", |field| Some(seconds(field))).reloads(),
        /// Seconds after which a secondary name server that cannot refresh the zone stops answering
        /// for it. Default: 86400, or 2419200 (four weeks) if zone transfers are enabled.
        expire: Option<Duration>
            => key_with("dns_config.soa.expire", |field| Some(seconds(field))).reloads(),
        /// TTL in seconds of negative answers (RFC 2308 §4), and of the SOA record itself.
        min_ttl: Duration => key_with("dns_config.soa.min_ttl", seconds).reloads(),
    }
}

keys! {
    /// The options as configured, not yet validated. Durations are truncated to whole seconds.
    #[derive(Clone, Debug)]
    pub struct Options {
        /// Domain that DNS answers for.
        domain: String = "consul.".to_owned()
            => key_with("domain", |field| domain(field.non_empty()?)).shown("DNSDomain"),
        /// Second domain under which DNS serves the same records as under `domain`.
        alt_domain: Option<String>
            => key_with("alt_domain", |field| Some(domain(field.non_empty()?)))
                .shown("DNSAltDomain"),
        /// The local datacenter.
        datacenter: Datacenter = datacenter,
        /// This agent's node, which `ns.<zone>` falls back to.
        node_name: NodeName = node_name,
        /// TTL of node records.
        node_ttl: Duration
            => key_with("dns_config.node_ttl", ttl).reloads().shown_as("DNSNodeTTL", as_go_duration),
        /// TTL of service records, by service name. A name that ends in `*` is a prefix. An exact
        /// name takes precedence over a prefix, and a longer prefix over a shorter one.
        service_ttl: BTreeMap<String, Duration>
            => key_with("dns_config.service_ttl", |field| field.map(ttl).map(BTreeMap::from_iter))
                .reloads(),
        /// Maximum TTL that a service may [state for itself](routing.md#ttl) with `dns-ttl`.
        max_service_ttl: Duration = Duration::from_secs(3_600)
            => key_with("dns_config.service_ttl_max", ttl).reloads(),
        /// Zone-aware answers and the guard.
        routing: RoutingOptions => nested(),
        /// Excludes instances in warning state from answers, as well as critical ones.
        only_passing: bool => key("dns_config.only_passing").reloads().shown("DNSOnlyPassing"),
        /// Sets the TC flag on a UDP answer that omits records, so that the client retries over
        /// TCP.
        enable_truncate: bool
            => key("dns_config.enable_truncate").reloads().shown("DNSEnableTruncate"),
        /// Maximum number of records in a UDP answer to a client without EDNS. Values above 8 are
        /// treated as 8.
        udp_answer_limit: usize = 3
            => integer("dns_config.udp_answer_limit", 1..=65_535)
                .reloads().shown("DNSUDPAnswerLimit"),
        /// Maximum number of addresses in one answer, over any transport; 0 means no limit.
        a_record_limit: usize
            => integer("dns_config.a_record_limit", 0..=65_535).reloads().shown("DNSARecordLimit"),
        /// Disables name compression in answers.
        disable_compression: bool
            => key("dns_config.disable_compression").reloads().shown("DNSDisableCompression"),
        /// Adds node metadata to the additional section as TXT records.
        enable_additional_node_meta_txt: bool = true
            => key("dns_config.enable_additional_node_meta_txt").reloads().shown("DNSNodeMetaTXT"),
        /// Timers of the SOA record.
        soa: Soa => nested(),
        /// Lets DNS answer from the agent's memory without consulting the leader.
        allow_stale: bool = true => key("dns_config.allow_stale").reloads().shown("DNSAllowStale"),
        /// Limits `dns_config.allow_stale`: if the agent has not heard from the leader for longer
        /// than this, DNS consults the leader before answering.
        max_stale: Duration = Duration::from_secs(87_600 * 3_600)
            => key("dns_config.max_stale").reloads(),
        /// Maximum size of a UDP answer in bytes, even if the client accepts more. It limits
        /// amplification attacks, which use queries with a forged source address. Default: 65000
        /// for clients on this machine or on a directly connected network, 1232 for other clients.
        max_udp_size: Option<u16>
            => key_with("dns_config.max_udp_size", |field| Some(field.integer(512..=65_000)))
                .reloads(),
        /// Maximum number of full UDP answers per second to one public network (a /24 or a /56); 0
        /// means no limit. Further answers are truncated, so that clients retry over TCP.
        responses_per_second: u32 = 50
            => integer("dns_config.rate_limit.responses_per_second", 0..=1_000_000).reloads(),
        /// Networks to which `responses_per_second` does not apply, besides loopback, the directly
        /// connected networks and the private and link-local ranges. Default: none.
        rate_limit_exempt: Vec<Network> => key("dns_config.rate_limit.exempt").reloads(),
        /// The networks of this machine's interfaces.
        local_networks: Vec<Network> => derived().reloads(),
        /// What the DNS token may read. The running agent sets this.
        access: crate::Access,
        /// Reverse zones, such as `10.in-addr.arpa`, in which the agent answers for partial
        /// addresses itself instead of asking a recursor. SOA records in answers carry the name of
        /// the zone.
        reverse_zones: Vec<String>
            => key_with("dns_config.reverse_zones", |field| field.list(domain)).reloads(),
        /// The EDNS size that herald advertises, 512 to 65,535 bytes. It applies only to what
        /// herald receives.
        edns_size: u16 = 1232,
        /// The names of the zones that are loaded from files. The longest matching zone wins, even
        /// over `domain`.
        static_zones: Vec<String>,
        /// The name servers for all other names.
        recursors: RecursorOptions => nested(),
        /// The secondary name servers that receive a copy of the zone.
        transfer: TransferOptions => nested(),
    }
    pub fn new(datacenter: Datacenter, node_name: NodeName);
}

/// Maximum TTL, in seconds (RFC 2181 §8).
pub(crate) const MAX_TTL_SECONDS: u32 = 2_147_483_647;

/// Reads an integer number of seconds, up to the maximum TTL.
fn seconds(field: &mut Field<'_>) -> Option<Duration> {
    let seconds = field.integer(0..=MAX_TTL_SECONDS.into());
    seconds.map(Duration::from_secs)
}

/// Reads a duration, up to the maximum TTL.
fn ttl(field: &mut Field<'_>) -> Option<Duration> {
    let ttl: Duration = field.get()?;
    let seconds = ttl.as_secs();
    if seconds > u64::from(MAX_TTL_SECONDS) {
        return field
            .reject(format!("TTL of {seconds} s, at most {MAX_TTL_SECONDS} s are allowed"));
    }
    Some(ttl)
}

/// Why the options are invalid. Nothing was changed, and the previous settings remain in effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    /// A zone's name is not a valid domain name, or is too long for the names generated below it.
    #[error("{key}: {source}")]
    Domain {
        /// Configuration key.
        key: &'static str,
        /// What is wrong with the name.
        source: DomainError,
    },
    /// A zone that herald answers from its catalog cannot be the root.
    #[error("{key} is empty or \".\", at least one label is needed")]
    Root {
        /// Configuration key.
        key: &'static str,
    },
    /// A reverse zone outside the reverse tree.
    #[error(
        "dns_config.reverse_zones: {zone:?} is not in-addr.arpa, ip6.arpa or below one of them"
    )]
    ReverseZone {
        /// The rejected zone.
        zone: String,
    },
    /// A duration exceeds the maximum TTL.
    #[error("{key} is {seconds} s, at most 2147483647 s are allowed (RFC 2181 section 8)")]
    Seconds {
        /// Configuration key.
        key: String,
        /// The configured duration, in seconds.
        seconds: u64,
    },
    /// A TSIG key is missing its name or its secret.
    #[error("dns_config.transfer.key_name and dns_config.transfer.key_secret must be set together")]
    IncompleteKey,
    /// A number is out of range.
    #[error("{key} is {value}, {min} to {max} are allowed")]
    Range {
        /// Configuration key.
        key: &'static str,
        /// The configured value.
        value: usize,
        /// The minimum allowed.
        min: usize,
        /// The maximum allowed.
        max: usize,
    },
}
