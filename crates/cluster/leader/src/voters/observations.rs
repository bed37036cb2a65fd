//! The leader's observations of other servers: how long each has been silent or caught up with the
//! Raft log, and which server responds at an endpoint. An endpoint is a server ID and an address,
//! from gossip or the Raft log. A probe asks the server at that address for its identity.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;

use herald_raft::{Contact, Identity, Raft, ServerId};
use herald_runtime::clock;
use herald_runtime::retry::Backoff;
use herald_types::Index;

use super::plan::{Endpoint, Observation, ProbeResult, ProbeResults};

/// Maximum number of log entries by which a learner may lag behind and still count as caught up.
const MAX_LAG: u64 = 1_000;
/// Timeout of a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum concurrent probes. Silent addresses must not delay the others for long.
const MAX_CONCURRENT_PROBES: usize = 16;
/// Maximum endpoints tracked. Evicted ones are probed again.
const MAX_ENDPOINTS: usize = 1_024;
/// How long a response stays valid.
const RESPONSE_TTL: Duration = Duration::from_secs(2);
/// Initial backoff before a silent endpoint is probed again.
const MIN_PROBE_BACKOFF: Duration = Duration::from_millis(500);
/// Maximum backoff before a silent endpoint is probed again.
const MAX_PROBE_BACKOFF: Duration = Duration::from_secs(30);

/// Tracks how long each server has been silent or caught up, as seen by this leader.
#[derive(Debug, Default)]
pub(super) struct ContactHistory {
    /// When this leader first saw each server in the cluster.
    first_seen: BTreeMap<ServerId, Instant>,
    /// Since when each server has been caught up without a break.
    caught_up_since: BTreeMap<ServerId, Instant>,
}

impl ContactHistory {
    /// Updates the history from the current Raft contacts, and returns an observation for each
    /// server. `last_log` is the index of the leader's last log entry.
    pub(super) fn update(
        &mut self,
        servers: impl Iterator<Item = ServerId>,
        contacts: &BTreeMap<ServerId, Contact>,
        last_log: Index,
        now: Instant,
    ) -> BTreeMap<ServerId, Observation> {
        let servers: BTreeSet<_> = servers.collect();
        self.first_seen.retain(|id, _| servers.contains(id));
        self.caught_up_since.retain(|id, _| servers.contains(id));

        let mut observations = BTreeMap::new();
        for id in servers {
            let contact = contacts.get(&id);
            let observation = Observation {
                silent_for: self.update_silence(id, contact, now),
                caught_up_for: self.update_caught_up(id, contact, last_log, now),
                // The caller sets this from gossip.
                is_forced_out: false,
            };
            observations.insert(id, observation);
        }
        observations
    }

    /// Returns how long this leader has had no response from a server.
    fn update_silence(
        &mut self,
        id: ServerId,
        contact: Option<&Contact>,
        now: Instant,
    ) -> Duration {
        let first_seen = *self.first_seen.entry(id).or_insert(now);
        if contact.is_some_and(|contact| contact.responsive) {
            return Duration::ZERO;
        }
        // Count the silence only from when this leader first saw the server, since it knows nothing
        // about the time before.
        let observed_for = now.saturating_duration_since(first_seen);
        match contact.and_then(|contact| contact.since_response) {
            Some(since_response) => since_response.min(observed_for),
            None => observed_for,
        }
    }

    /// Returns how long a server has been caught up with the leader's log.
    fn update_caught_up(
        &mut self,
        id: ServerId,
        contact: Option<&Contact>,
        last_log: Index,
        now: Instant,
    ) -> Duration {
        if let Some(contact) = contact
            && contact.responsive
            && let Some(matched) = contact.matched
            && last_log.0.saturating_sub(matched.0) <= MAX_LAG
        {
            let since = *self.caught_up_since.entry(id).or_insert(now);
            return now.saturating_duration_since(since);
        }
        // A server must be caught up without a break before it is promoted, so any lag or silence
        // restarts the time.
        self.caught_up_since.remove(&id);
        Duration::ZERO
    }
}

/// The cached result of a probe.
#[derive(Debug)]
struct CachedProbe {
    result: ProbeResult,
    /// When the result expires.
    expires_at: Instant,
}

impl CachedProbe {
    /// Returns the number of unanswered probes since the last response.
    fn failures(&self) -> u32 {
        match self.result {
            ProbeResult::Identity(_) => 0,
            ProbeResult::NoResponse(failures) => failures,
        }
    }
}

/// Probes endpoints for their identity, and caches the results.
#[derive(Debug, Default)]
pub(super) struct ProbeCache(BTreeMap<Endpoint, CachedProbe>);

impl ProbeCache {
    /// Returns the results that have not expired.
    pub(super) fn fresh_results(&self, now: Instant) -> ProbeResults {
        let fresh = self.0.iter().filter(|(_, probe)| now < probe.expires_at);
        fresh.map(|(endpoint, probe)| (*endpoint, probe.result.clone())).collect()
    }

    /// Probes a bounded number of these endpoints, those with the fewest failures first.
    pub(super) async fn probe(&mut self, raft: &Raft, endpoints: BTreeSet<Endpoint>) {
        let mut endpoints: Vec<_> = endpoints.into_iter().collect();
        // Break ties randomly, so that no endpoint is starved by the limit.
        endpoints.sort_by_cached_key(|endpoint| {
            let failures = self.0.get(endpoint).map_or(0, CachedProbe::failures);
            (failures, rand::random::<u32>())
        });
        endpoints.truncate(MAX_CONCURRENT_PROBES);

        let probe = |endpoint: Endpoint| async move {
            let (id, address) = endpoint;
            let response = tokio::time::timeout(PROBE_TIMEOUT, raft.identify(id, address)).await;
            (endpoint, response.ok().and_then(Result::ok))
        };
        let answers = join_all(endpoints.into_iter().map(probe)).await;

        let now = clock::now();
        // Retain expired entries for a while, since their failure count drives the backoff.
        self.0.retain(|_, probe| now < probe.expires_at + MAX_PROBE_BACKOFF);
        for (endpoint, answer) in answers {
            self.record(endpoint, answer, now);
        }
    }

    /// Caches the result of a probe. `identity` is `None` if the probe failed or timed out.
    fn record(&mut self, endpoint: Endpoint, identity: Option<Identity>, now: Instant) {
        let failures = self.0.remove(&endpoint).map_or(0, |probe| probe.failures());
        // Any member can advertise new endpoints, so the cache needs a bound.
        if self.0.len() >= MAX_ENDPOINTS {
            self.0.pop_first();
        }
        let (result, valid_for) = if let Some(identity) = identity {
            (ProbeResult::Identity(identity), RESPONSE_TTL)
        } else {
            let backoff = Backoff::new(MIN_PROBE_BACKOFF, MAX_PROBE_BACKOFF);
            (ProbeResult::NoResponse(failures + 1), backoff.delay_after(failures + 1))
        };
        let expires_at = now + valid_for;
        self.0.insert(endpoint, CachedProbe { result, expires_at });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: ServerId = ServerId(2);

    /// Returns the Raft contact with server `ID`. `matched` is the last log index that the server
    /// has, and `silent` the seconds since its last response; with 0, it is responsive.
    fn contact(matched: Option<u64>, silent: Option<u64>) -> BTreeMap<ServerId, Contact> {
        let contact = Contact {
            responsive: silent == Some(0),
            since_response: silent.map(Duration::from_secs),
            matched: matched.map(Index),
            cannot_call: false,
        };
        BTreeMap::from([(ID, contact)])
    }

    #[tokio::test(start_paused = true)]
    async fn learner_is_caught_up_while_responding_with_small_lag() {
        let mut history = ContactHistory::default();
        let start = clock::now();
        // Returns for how many seconds the server has been caught up. `last` is the leader's last
        // log index, and `second` the current time.
        let mut caught_up = |contact, last, second| {
            let now = start + Duration::from_secs(second);
            let observations = history.update([ID].into_iter(), &contact, Index(last), now);
            observations[&ID].caught_up_for.as_secs()
        };

        // A lag of 1,001 entries is too much, so the time counts only from second 2.
        assert_eq!(caught_up(contact(Some(4_000), Some(0)), 5_001, 1), 0);
        assert_eq!(caught_up(contact(Some(5_000), Some(0)), 5_001, 2), 0);
        assert_eq!(caught_up(contact(Some(5_000), Some(0)), 5_001, 9), 7);
        // Both silence and lag reset the time.
        assert_eq!(caught_up(contact(Some(5_000), Some(1)), 5_001, 10), 0);
        assert_eq!(caught_up(contact(Some(5_000), Some(0)), 5_001, 11), 0);
        assert_eq!(caught_up(contact(Some(5_000), Some(0)), 9_001, 12), 0);
        assert_eq!(caught_up(contact(None, Some(0)), 9_001, 13), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn silence_is_capped_at_leadership_duration() {
        let mut history = ContactHistory::default();
        let start = clock::now();
        // Returns for how many seconds the server counts as silent at the time `second`.
        let mut silent = |contacts, second| {
            let now = start + Duration::from_secs(second);
            let observations = history.update([ID].into_iter(), &contacts, Index(1), now);
            observations[&ID].silent_for.as_secs()
        };

        // The 90 s of silence before this leadership do not count.
        assert_eq!(silent(contact(None, Some(90)), 0), 0);
        assert_eq!(silent(BTreeMap::new(), 7), 7);
        assert_eq!(silent(contact(None, Some(3)), 8), 3);
        assert_eq!(silent(contact(None, Some(0)), 9), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn silent_endpoint_is_probed_with_growing_backoff() {
        let mut probes = ProbeCache::default();
        let endpoint: Endpoint = (ID, ([127, 0, 0, 1], 1).into());
        let mut backoffs = Vec::new();
        for failures in 1..=8 {
            let now = clock::now();
            probes.record(endpoint, None, now);
            let until = probes.0[&endpoint].expires_at;
            let silence = ProbeResult::NoResponse(failures);
            assert_eq!(probes.fresh_results(now), ProbeResults::from([(endpoint, silence)]));
            assert_eq!(probes.fresh_results(until), ProbeResults::new());
            backoffs.push((until - now).as_millis());
            tokio::time::advance(until - now).await;
        }
        assert_eq!(backoffs, [500, 1_000, 2_000, 4_000, 8_000, 16_000, 30_000, 30_000]);
    }
}
