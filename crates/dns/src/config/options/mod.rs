//! What an operator may choose about answers, as configured. `settings` checks it.

mod recursors;
mod transfer;

use std::collections::BTreeMap;
use std::time::Duration;

use herald_base::document::Field;
use herald_base::document::domain;
use herald_base::document::keys;
use herald_types::{Datacenter, Network, NodeName};

pub use self::recursors::{RecursorOptions, Strategy};
pub use self::transfer::{Secret, TransferOptions};
use crate::wire::name::DomainError;

keys! {
    /// Timers of the SOA record, in whole seconds (`dns_config.soa`, RFC 1035 §3.3.13).
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Soa {
        /// Seconds between two refreshes of a secondary name server, as the SOA record tells them.
        /// Default: 3600, or 10 with zone transfer.
        refresh: Option<Duration> => key_with("dns_config.soa.refresh", |it| Some(seconds(it))).reloads(),
        /// Seconds after which a secondary name server retries a failed refresh. Default: 600, or 5
        /// with zone transfer.
        retry: Option<Duration> => key_with("dns_config.soa.retry", |it| Some(seconds(it))).reloads(),
        /// Seconds after which a secondary name server stops answering. Default: 86400, or 2419200
        /// (four weeks) with zone transfer.
        expire: Option<Duration> => key_with("dns_config.soa.expire", |it| Some(seconds(it))).reloads(),
        /// TTL in seconds of negative answers (RFC 2308 §4), and of the SOA record itself.
        min_ttl: Duration => key_with("dns_config.soa.min_ttl", seconds).reloads(),
    }
}

keys! {
    /// The choices as configured, unchecked. Times count in whole seconds; fractions are cut off.
    #[derive(Clone, Debug)]
    pub struct Options {
        /// Domain that DNS answers for.
        domain: String = "consul.".to_owned()
            => key_with("domain", |it| domain(it.filled()?)).shown("DNSDomain"),
        /// Second domain with the same content.
        alt_domain: Option<String>
            => key_with("alt_domain", |it| Some(domain(it.filled()?))).shown("DNSAltDomain"),
        /// The local datacenter.
        datacenter: Datacenter = datacenter,
        /// This agent's node, which `ns.<zone>` falls back to.
        node_name: NodeName = node_name,
        /// TTL of the records of nodes.
        node_ttl: Duration
            => key_with("dns_config.node_ttl", ttl).reloads().shown_as("DNSNodeTTL", time),
        /// TTL of the records of services, by service name. A name that ends in `*` is a prefix. A
        /// whole name wins over a prefix, and a longer prefix over a shorter one.
        service_ttl: BTreeMap<String, Duration>
            => key_with("dns_config.service_ttl", |it| it.map(ttl).map(BTreeMap::from_iter))
                .reloads(),
        /// Leaves instances with a warning out of the answers, as well as critical ones.
        only_passing: bool => key("dns_config.only_passing").reloads().shown("DNSOnlyPassing"),
        /// Sets the TC flag on a UDP answer that lacks records, so that the client asks again over
        /// TCP.
        enable_truncate: bool
            => key("dns_config.enable_truncate").reloads().shown("DNSEnableTruncate"),
        /// Most records in a UDP answer to a client without EDNS; more than 8 count as 8.
        udp_answer_limit: usize = 3
            => integer("dns_config.udp_answer_limit", 1..=65_535)
                .reloads().shown("DNSUDPAnswerLimit"),
        /// Most addresses in one answer over any transport; 0 is no limit.
        a_record_limit: usize
            => integer("dns_config.a_record_limit", 0..=65_535).reloads().shown("DNSARecordLimit"),
        /// Spells out each name in an answer instead of compressing it.
        disable_compression: bool
            => key("dns_config.disable_compression").reloads().shown("DNSDisableCompression"),
        /// Adds the metadata of nodes to the additional section, as TXT records.
        enable_additional_node_meta_txt: bool = true
            => key("dns_config.enable_additional_node_meta_txt").reloads().shown("DNSNodeMetaTXT"),
        /// Timers of the SOA record.
        soa: Soa => part(),
        /// Lets DNS answer from the agent's memory without asking the leader.
        allow_stale: bool = true => key("dns_config.allow_stale").reloads().shown("DNSAllowStale"),
        /// Age of the agent's memory above which DNS asks the leader first.
        max_stale: Duration = Duration::from_secs(87_600 * 3_600)
            => key("dns_config.max_stale").reloads(),
        /// Largest UDP answer in octets, whatever the client accepts. It keeps a query with a
        /// forged source from causing a flood. Default: 65000 for this machine and its networks,
        /// 1232 for others.
        udp_response_max: Option<u16>
            => key_with("dns_config.udp_response_max", |it| Some(it.integer(512..=65_000)))
                .reloads(),
        /// The networks of this machine's interfaces.
        own_networks: Vec<Network> => derived().reloads(),
        /// Zones below `in-addr.arpa.` or `ip6.arpa.` that own the SOA record of the reverse names
        /// in them.
        reverse_zones: Vec<String>
            => key_with("dns_config.reverse_zones", |all| all.list(domain)).reloads(),
        /// EDNS size that herald advertises, 512 to 65,535 octets: only what it receives.
        edns_size: u16 = 1232,
        /// The static zones, which the slow path serves. A longer zone wins over a shorter one, also
        /// over `domain`.
        slow_zones: Vec<String>,
        /// The name servers for all other names.
        recursors: RecursorOptions => part(),
        /// The name servers that get a copy of the zone.
        transfer: TransferOptions => part(),
    }
    pub fn new(datacenter: Datacenter, node_name: NodeName);
}

/// Longest time to live, in seconds (RFC 2181 §8).
const TTL_SECONDS_MAX: u32 = 2_147_483_647;

fn seconds(field: &mut Field<'_>) -> Option<Duration> {
    let seconds = field.integer(0..=TTL_SECONDS_MAX.into());
    seconds.map(Duration::from_secs)
}

fn ttl(field: &mut Field<'_>) -> Option<Duration> {
    let ttl: Duration = field.get()?;
    match ttl.as_secs() {
        seconds if seconds <= TTL_SECONDS_MAX.into() => Some(ttl),
        seconds => field.refuse(format!(
            "time to live of {seconds} s, at most {TTL_SECONDS_MAX} s are allowed"
        )),
    }
}

/// Why options are not acceptable. Nothing was changed: the settings before stay in force.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    /// A zone's name is no domain name, or too long for the names that are made below it.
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
        /// The zone that was refused.
        zone: String,
    },
    /// A time is longer than a TTL can be.
    #[error("{key} is {seconds} s, at most 2147483647 s are allowed (RFC 2181 section 8)")]
    Seconds {
        /// Configuration key.
        key: String,
        /// Time found, in seconds.
        seconds: u64,
    },
    /// A TSIG key lacks its name or its secret.
    #[error("dns_config.transfer.key_name and dns_config.transfer.key_secret need each other")]
    HalfKey,
    /// A number outside its range.
    #[error("{key} is {value}, {min} to {max} are allowed")]
    Range {
        /// Configuration key.
        key: &'static str,
        /// Number found.
        value: usize,
        /// Least allowed.
        min: usize,
        /// Most allowed.
        max: usize,
    },
}
