//! The settings of the recursors: the name servers to which queries for other domains are
//! forwarded.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use herald_document::keys;
use herald_types::Network;

/// The string is not a [`Strategy`].
#[derive(Debug, thiserror::Error)]
#[error("{text:?} is neither sequential nor random")]
struct UnknownStrategy {
    text: String,
}

keys! {
    /// The name servers that answer for names outside herald's zones.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct RecursorOptions {
        /// Upstream name servers. They receive the queries for names outside the agent's zones, and
        /// reverse lookups of unknown addresses. Each server is an IP address, a host name or an
        /// address template, with an optional port (53 if omitted). Host names are resolved at
        /// startup and on reload. Default: none, and queries for names outside the agent's zones
        /// are refused.
        entries: Vec<String> => key("recursors").reloads(),
        /// The addresses that `entries` resolve to.
        addresses: Vec<SocketAddr> => derived().reloads().shown("DNSRecursors"),
        /// Networks whose clients may use the recursors, besides loopback and the private and
        /// link-local ranges. Default: none.
        allowed: Vec<Network> => key("dns_config.recursion_allowed").reloads(),
        /// Order in which the recursors are tried: `sequential` or `random`. An unresponsive one is
        /// tried last until it responds again.
        strategy: Strategy => key_with("dns_config.recursor_strategy", |field| {
            field.parse("a strategy as a string", |text| {
                text.parse().map_err(|_| UnknownStrategy { text: text.to_owned() })
            })
        })
        .reloads().shown_as("DNSRecursorStrategy", as_string),
        /// Maximum time to wait for one recursor before trying the next.
        timeout: Duration = Duration::from_secs(2)
            => duration_clamped("dns_config.recursor_timeout", Duration::from_millis(1)..=Duration::from_secs(60))
                .reloads().shown_as("DNSRecursorTimeout", as_go_duration),
        /// Maximum number of recursor answers in the cache; 0 disables the cache.
        cache_entries: usize = 8_192
            => integer("dns_config.recursor_cache_entries", 0..=1_000_000).reloads(),
        /// Maximum TTL of a recursor's records, in the cache and in answers.
        max_ttl: Duration = Duration::from_secs(3_600)
            => key("dns_config.recursor_max_ttl").reloads(),
        /// Maximum TTL of a recursor's negative answers, in the cache and in answers.
        max_negative_ttl: Duration = Duration::from_secs(30)
            => key("dns_config.recursor_max_negative_ttl").reloads(),
    }
}

impl RecursorOptions {
    /// Returns whether `client` may use the recursors. Access is restricted because an open
    /// resolver can be abused for amplification attacks (RFC 5358).
    #[inline]
    pub(crate) fn allows(&self, client: IpAddr) -> bool {
        is_private(client) || self.allowed.iter().any(|network| network.contains(client))
    }
}

/// Returns whether `client` has a loopback, private or link-local address, which the internet does
/// not route.
#[inline]
pub(crate) fn is_private(client: IpAddr) -> bool {
    // A dual-stack socket reports IPv4 clients as IPv4-mapped IPv6 addresses.
    match client.to_canonical() {
        IpAddr::V4(ip) => {
            // 100.64.0.0/10 (RFC 6598) is common for pods and overlay networks.
            let is_shared = || matches!(ip.octets(), [100, 64..=127, ..]);
            ip.is_loopback() || ip.is_private() || ip.is_link_local() || is_shared()
        }
        IpAddr::V6(ip) => ip.is_loopback() || ip.is_unique_local() || ip.is_unicast_link_local(),
    }
}

/// The order in which the recursors are tried.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::Display, strum::EnumString)]
#[strum(serialize_all = "lowercase")]
pub enum Strategy {
    /// In the configured order.
    #[default]
    Sequential,
    /// Shuffled for each query.
    Random,
}
