//! The settings and the rate limit of a server that signs certificates for client agents.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use herald_runtime::clock;
use herald_runtime::log::OncePerAddress;
use herald_tls::Tls;

/// A server signs 50 certificates a second at most, which is Consul's default.
const SIGNING_INTERVAL: Duration = Duration::from_millis(20);
/// The longest wait for a turn to sign.
const MAX_SIGNING_WAIT: Duration = Duration::from_millis(500);

/// What a server needs to sign for client agents.
#[derive(Debug)]
pub struct AutoEncrypt {
    pub(super) tls: Tls,
    pub(super) dns_domain: String,
    pub(super) verify_server_hostname: bool,
    /// Limits the warnings about names that a certificate lacks.
    pub(super) omission_log: OncePerAddress,
    /// The earliest time of the next signature.
    next_turn: Mutex<Instant>,
}

impl AutoEncrypt {
    /// Creates the signer of a server whose server port has `tls`. The server sends the CAs of
    /// `tls` and the setting `verify_server_hostname` to new agents. `dns_domain` is the domain in
    /// the names of servers.
    pub fn new(tls: Tls, dns_domain: String, verify_server_hostname: bool) -> Self {
        Self {
            tls,
            dns_domain,
            verify_server_hostname,
            omission_log: OncePerAddress::default(),
            next_turn: Mutex::new(clock::now()),
        }
    }

    /// Reserves and returns the time at which the caller may sign, or `None` if too many others are
    /// waiting.
    pub(super) fn reserve_turn(&self, now: Instant) -> Option<Instant> {
        let mut next_turn = self.next_turn.lock();
        let turn = now.max(*next_turn);
        if turn > now + MAX_SIGNING_WAIT {
            return None;
        }
        *next_turn = turn + SIGNING_INTERVAL;
        Some(turn)
    }
}

#[cfg(test)]
mod tests {
    use herald_tls::TlsConfig;

    use super::*;

    #[tokio::test]
    async fn burst_of_requests_is_paced_and_then_rejected() {
        let tls = Tls::load(&TlsConfig::default(), "server.dc1.consul").unwrap();
        let verify_server_hostname = true;
        let settings = AutoEncrypt::new(tls, "consul.".to_owned(), verify_server_hostname);
        let now = clock::now();
        // `MAX_SIGNING_WAIT` is 25 intervals.
        for position in 0..=25_u32 {
            let expected = now + SIGNING_INTERVAL * position;
            assert_eq!(settings.reserve_turn(now), Some(expected));
        }
        assert!(settings.reserve_turn(now).is_none());
        assert!(settings.reserve_turn(now + SIGNING_INTERVAL).is_some());
    }
}
