//! Publishes the DNS zone for secondary name servers. Publishing means committing this leader's
//! zone settings to the Raft log, with a serial above the serials that the secondaries have.
//!
//! A secondary ignores a serial that is below its own, and a new cluster, or one restored from a
//! snapshot, may have such a serial. A server cannot detect that it was restored, so each new
//! leader queries the secondaries and republishes the zone.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::watch;

use herald_dns_client::send_query;
use herald_raft::Raft;
use herald_runtime::clock;
use herald_runtime::task::Tasks;
use herald_store::zone::{self, Serial, Version};
use herald_store::{Operation, Reader};
use herald_types::Transport;

use super::duty::{Duty, RETRY_DELAY, propose};
use super::members::changed;

/// Interval between polls of the secondaries.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout of the SOA query to a secondary.
const SOA_QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Failed polls tolerated before a warning. A new secondary has no serial until its first transfer.
const FAILED_POLLS_TOLERATED: u32 = 3;

/// The zone, according to this server's configuration.
#[derive(Clone, Debug)]
pub struct ZoneConfig {
    /// The name of the zone.
    pub domain: String,
    /// The settings that determine its records.
    pub settings: Arc<zone::Settings>,
    /// The secondaries that are notified.
    pub secondaries: Vec<SocketAddr>,
}

/// Makes this server publish the zone while it leads. `config` is `None` while zone transfer is
/// disabled.
pub fn start_zone(
    config: watch::Receiver<Option<ZoneConfig>>,
    reader: Reader,
    raft: &Raft,
    tasks: &Tasks,
) {
    let publisher = Publisher { config, reader, raft: raft.clone(), failed_polls: BTreeMap::new() };
    publisher.start(raft, tasks);
}

struct Publisher {
    config: watch::Receiver<Option<ZoneConfig>>,
    reader: Reader,
    raft: Raft,
    /// Consecutive polls in which each secondary returned no serial.
    failed_polls: BTreeMap<SocketAddr, u32>,
}

impl Duty for Publisher {
    const NAME: &'static str = "leader-zone";

    async fn lead(&mut self) {
        // The secondaries whose serials this leader has taken into account. `None` until it first
        // publishes.
        let mut known_secondaries = None;
        loop {
            let config = self.config.borrow_and_update().clone();
            let delay = match config {
                Some(config) => {
                    let is_up_to_date =
                        self.poll_and_publish(&config, &mut known_secondaries).await;
                    if is_up_to_date { POLL_INTERVAL } else { RETRY_DELAY }
                }
                // Zone transfer is disabled, so wait for a reload.
                None => Duration::MAX,
            };
            // A reload ends the wait early; the timeout is the normal case.
            drop(tokio::time::timeout(delay, changed(&mut self.config)).await);
        }
    }
}

impl Publisher {
    /// Polls the secondaries and republishes the zone if needed. `known_secondaries` holds those
    /// whose serials this leader has taken into account. Returns `false` if the call must be retried.
    async fn poll_and_publish(
        &mut self,
        config: &ZoneConfig,
        known_secondaries: &mut Option<BTreeSet<SocketAddr>>,
    ) -> bool {
        let serials = self.query_secondaries(config).await;
        let current_version = self.reader.peek(|state| state.zone.version().cloned());
        if let Some(current_version) = &current_version
            && let Some(known) = known_secondaries.as_ref()
        {
            // Republish if a secondary is ahead, or reports its first serial to this leader. In the
            // second case it may hold a zone from before a restore or from another cluster, even if
            // its serial is lower.
            let has_diverged = serials.iter().any(|(address, serial)| {
                serial.is_after(current_version.serial) || !known.contains(address)
            });
            if current_version.settings == config.settings && !has_diverged {
                return true;
            }
        }

        // Use the Unix time as the minimum serial. It usually exceeds earlier serials, even that of
        // a secondary that is down.
        let unix_seconds = u32::try_from(clock::since_epoch().as_secs()).unwrap_or(u32::MAX);
        let mut serial = Serial(unix_seconds);
        for (_, secondary_serial) in &serials {
            serial = serial.later(secondary_serial.next());
        }
        let version = Version { serial, settings: Arc::clone(&config.settings) };
        let is_committed = propose(&self.raft, Operation::Zone(version)).await;
        if !is_committed {
            return false;
        }

        // Read the serial back, since the store decides the final value.
        let Some(published) = self.reader.peek(|state| Some(state.zone.version()?.serial)) else {
            return false;
        };
        tracing::info!("republished zone {} with serial {published}", config.domain);
        let known = known_secondaries.get_or_insert_default();
        known.extend(serials.iter().map(|(address, _)| address));
        true
    }

    /// Returns the serials of the secondaries that report one.
    async fn query_secondaries(&mut self, config: &ZoneConfig) -> Vec<(SocketAddr, Serial)> {
        let queries =
            config.secondaries.iter().map(|address| query_serial(*address, &config.domain));
        let mut serials = Vec::new();
        for (address, serial) in config.secondaries.iter().zip(join_all(queries).await) {
            let failed_polls = self.failed_polls.entry(*address).or_default();
            if let Some(serial) = serial {
                *failed_polls = 0;
                serials.push((*address, serial));
                continue;
            }
            *failed_polls = failed_polls.saturating_add(1);
            // Warn once, when the threshold is crossed.
            if *failed_polls == FAILED_POLLS_TOLERATED + 1 {
                tracing::warn!(
                    "the secondary {address} reports no serial for {} over TCP: it may miss updates after a restore",
                    config.domain
                );
            }
        }
        serials
    }
}

/// Queries a secondary for its serial, over TCP to prevent spoofed answers.
async fn query_serial(secondary: SocketAddr, domain: &str) -> Option<Serial> {
    let question = format!("{domain} SOA").parse().ok()?;
    let response = send_query(secondary, Transport::Tcp, &question, SOA_QUERY_TIMEOUT).await;
    response.ok()?.serial().map(Serial)
}
