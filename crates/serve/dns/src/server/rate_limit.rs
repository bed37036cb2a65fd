//! Response rate limiting (`dns_config.rate_limit`), which makes an agent that the internet can
//! reach useless for amplifying attacks with a forged source address.
//!
//! Answers over UDP are counted per client network. Those above the limit are truncated to about
//! the size of their query, and a real client retries over TCP.
//!
//! **Invariant**: no answer is dropped. Resolvers merge identical queries, so one lost answer would
//! make all of a resolver's clients wait for a timeout.
//!
//! **Invariant**: apart from an occasional log line, nothing here locks or allocates.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;

use herald_runtime::rate_limit::{Rate, RateTable};
use herald_types::Network;

use crate::config::options::is_private;
use crate::config::settings::Settings;
use crate::wire::truncate;

/// Number of client networks that can be counted at the same time. They take 64 KiB.
const MAX_NETWORKS: usize = 8_192;
/// Number of networks that are remembered as logged.
const MAX_LOGGED_NETWORKS: usize = 256;
/// Prefix length of the IPv4 networks whose clients share a limit.
const IPV4_PREFIX_BITS: u8 = 24;
/// Prefix length of the IPv6 networks whose clients share a limit.
const IPV6_PREFIX_BITS: u8 = 56;
/// Each network is logged at most once an hour.
const LOG_RATE_PER_NETWORK: Rate = Rate::new(Duration::from_secs(3_600), 1);
/// The limit on log lines for all networks together, since an attacker can forge any number of
/// networks.
const LOG_RATE: Rate = Rate::new(Duration::from_secs(60), 10);

/// Counts the UDP answers of all workers and of the slow path.
#[derive(Debug)]
pub struct ResponseLimiter {
    settings: Arc<ArcSwap<Settings>>,
    /// Counts the answers to each network.
    answers: RateTable,
    /// Enforces [`LOG_RATE_PER_NETWORK`].
    logged_networks: RateTable,
    /// Enforces [`LOG_RATE`], with a single entry under the key `()`.
    log_lines: RateTable,
}

impl ResponseLimiter {
    /// Creates a limiter that follows the current `settings`.
    pub fn new(settings: Arc<ArcSwap<Settings>>) -> Self {
        Self {
            settings,
            answers: RateTable::new(MAX_NETWORKS),
            logged_networks: RateTable::new(MAX_LOGGED_NETWORKS),
            log_lines: RateTable::new(1),
        }
    }

    /// Counts an answer to `client`. If it is above the limit, truncates the answer in place and
    /// returns its new length. `None` means that the answer is to be sent unchanged.
    #[inline]
    pub fn limit(&self, client: IpAddr, answer: &mut [u8]) -> Option<usize> {
        // Private addresses are exempt. Nearly all clients have one, so check that before reading
        // the settings or the clock.
        if is_private(client) {
            return None;
        }
        self.limit_public(client, answer)
    }

    #[inline(never)]
    fn limit_public(&self, client: IpAddr, answer: &mut [u8]) -> Option<usize> {
        let rate = self.settings.load().response_rate(client)?;
        // A victim's whole network suffers from an attack, whichever of its addresses is forged.
        let address = client.to_canonical();
        let prefix = if address.is_ipv4() { IPV4_PREFIX_BITS } else { IPV6_PREFIX_BITS };
        let network = Network { address, prefix }.truncated();
        if self.answers.try_acquire(network.address, rate) {
            return None;
        }

        if self.logged_networks.try_acquire(network.address, LOG_RATE_PER_NETWORK)
            && self.log_lines.try_acquire((), LOG_RATE)
        {
            tracing::warn!(
                "truncating UDP answers to {network}, which exceeds \
                 dns_config.rate_limit.responses_per_second; if it is yours, add it to \
                 dns_config.rate_limit.exempt"
            );
        }
        truncate::to_first_address(answer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::options::Options;

    /// An answer without records: the ID 7, the QR flag, the counts with one question, and that
    /// question, for the root name, type A and class IN.
    const ANSWER: [u8; 17] = [0, 7, 0x80, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 1];

    fn limiter(responses_per_second: u32) -> ResponseLimiter {
        let mut options = Options::new("dc1".parse().unwrap(), "n1".parse().unwrap());
        options.responses_per_second = responses_per_second;
        options.rate_limit_exempt = vec!["203.0.113.0/25".parse().unwrap()];
        options.local_networks = vec!["192.0.2.0/28".parse().unwrap()];
        let settings = Settings::new(options).unwrap();
        ResponseLimiter::new(Arc::new(ArcSwap::from_pointee(settings)))
    }

    /// Returns whether any of `count` answers to `client` is truncated.
    fn is_limited(limiter: &ResponseLimiter, client: &str, count: usize) -> bool {
        let client = client.parse().unwrap();
        (0..count).any(|_| {
            let mut answer = ANSWER;
            limiter.limit(client, &mut answer).is_some()
        })
    }

    #[test]
    fn private_local_and_listed_networks_are_exempt() {
        let exempt = "127.0.0.1 ::1 10.1.2.3 172.16.0.1 192.168.0.1 100.64.0.1 169.254.0.1 \
                      fd00::1 fe80::1 ::ffff:10.0.0.1 192.0.2.15 203.0.113.127";
        for client in exempt.split(' ') {
            assert!(!is_limited(&limiter(1), client, 100), "{client}");
        }
        // The IPv4 addresses lie just past the local and the exempt network. A rate of 0 turns the
        // limit off.
        for client in ["192.0.2.16", "203.0.113.128", "2001:db8::1"] {
            assert!(is_limited(&limiter(1), client, 100), "{client}");
            assert!(!is_limited(&limiter(0), client, 100), "{client}");
        }
    }

    #[test]
    fn clients_are_counted_by_network() {
        for (client, same_network, other_network) in [
            // A network is a /24 in IPv4, and a /56 in IPv6.
            ("198.51.100.1", "::ffff:198.51.100.254", "198.51.101.1"),
            ("2001:db8::1", "2001:db8:0:ff::1", "2001:db8:0:100::1"),
        ] {
            let limiter = limiter(20);
            assert!(is_limited(&limiter, client, 1_000));
            assert!(is_limited(&limiter, same_network, 20), "{same_network}");
            // A network that has not been counted gets its whole burst.
            assert!(!is_limited(&limiter, other_network, 20), "{other_network}");
        }
    }
}
