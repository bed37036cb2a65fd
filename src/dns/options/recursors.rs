//! The configuration keys of the recursors.

use std::net::SocketAddr;
use std::time::Duration;

use crate::document::{keys, name_servers};

keys! {
    /// The name servers that answer for names outside herald's zones.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct RecursorOptions {
        /// Name servers that are asked for names outside herald's zones and for unknown reverse
        /// names: IP addresses, each with an optional port (53). Everybody who can reach the DNS
        /// port can use them. Default: none, and such names are refused.
        addresses: Vec<SocketAddr> => key_with("recursors", name_servers).reloads().shown("DNSRecursors"),
        /// Order in which the recursors are asked: `sequential` or `random`. One that has just
        /// failed to answer is asked last.
        strategy: Strategy => key_with("dns_config.recursor_strategy", |it| {
            it.parse("a strategy as a string", |text| {
                text.parse().map_err(|_| format!("{text:?} is neither sequential nor random"))
            })
        })
        .reloads().shown_as("DNSRecursorStrategy", text),
        /// Longest wait for one recursor, before the next is asked.
        timeout: Duration = Duration::from_secs(2)
            => span("dns_config.recursor_timeout", Duration::from_millis(1)..=Duration::from_secs(60))
                .reloads().shown_as("DNSRecursorTimeout", time),
    }
}

/// The order in which the recursors are asked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::Display, strum::EnumString)]
#[strum(serialize_all = "lowercase")]
pub enum Strategy {
    /// As they are configured.
    #[default]
    Sequential,
    /// Shuffled for each query.
    Random,
}
