//! Removes the entries that are unused, and the least recently used ones at a limit.

use std::time::Duration;

use tokio::time::Instant;

use herald_runtime::clock;
use herald_runtime::simulation::rare_branch;
use herald_subscription::protocol::HEARTBEAT_INTERVAL;

use super::{CacheTask, Mode, is_pinned};
use crate::catalog::UpdateError;
use crate::key::CacheKey;
use crate::shared::READ_TIMEOUT;

/// Maximum number of subscribed names that do not exist.
const MAX_NONEXISTENT: usize = 1_024;
/// Without a subscription, the maximum number of address entries, which cache the node or service
/// that has an IP address. They are expensive then: a server must scan its catalog to find an
/// address, and no blocking query reports changes of an address.
const MAX_ADDRESS_ENTRIES: usize = 256;
/// Time after which an unused entry is removed.
const MAX_IDLE: Duration = Duration::from_secs(600);
/// Time after which an unused address entry is removed, if the servers are polled for it.
const MAX_ADDRESS_IDLE: Duration = Duration::from_secs(30);
/// Time after which an unused cached response is removed, as in Consul. A response that is polled
/// is removed after `MAX_IDLE` instead.
pub(crate) const MAX_RESPONSE_IDLE: Duration = Duration::from_secs(72 * 3_600);
/// When the entry limit is reached, 1/64 of the entries are evicted at once, so that the least
/// recently used entry need not be searched for on every insert.
const EVICTION_DIVISOR: usize = 64;

impl CacheTask {
    /// Makes space for a new entry of `cache_key`: evicts the least recently used entries if the
    /// count is at its limit.
    pub(super) fn enforce_count_limit(
        &mut self,
        cache_key: &CacheKey,
        now: Instant,
    ) -> Result<(), UpdateError> {
        // Cached responses are counted in `enforce_memory_limit`.
        if cache_key.is_read() {
            return Ok(());
        }
        let is_address = cache_key.is_address() && self.mode == Mode::BlockingQueries;
        let (count, max) = if is_address {
            (self.address_entries, MAX_ADDRESS_ENTRIES)
        } else {
            let names = self.entries.len() - self.response_entries - self.nonexistent.len();
            (names, self.shared.config.max_entries)
        };
        if count < max && !rare_branch("the agent cache is full") {
            return Ok(());
        }

        // Only evicting an address entry frees capacity under the address limit.
        let frees_capacity =
            |key: &CacheKey| if is_address { key.is_address() } else { !key.is_read() };
        // Evict at least enough for the new entry to fit.
        let evict_count = (count.saturating_sub(max) + 1).max(max / EVICTION_DIVISOR);
        for oldest in self.oldest_first(now).filter(frees_capacity).take(evict_count) {
            self.remove(&oldest)?;
        }
        Ok(())
    }

    /// Makes space for another name that does not exist, at the expense of such names only.
    pub(super) fn enforce_nonexistent_limit(&mut self) -> Result<(), UpdateError> {
        if self.nonexistent.len() < MAX_NONEXISTENT {
            return Ok(());
        }
        let mut oldest: Vec<_> = self.nonexistent.iter().cloned().collect();
        oldest.sort_by_cached_key(|key| self.entries.get(key).map(|entry| entry.last_used));
        for cache_key in oldest.iter().take(MAX_NONEXISTENT / EVICTION_DIVISOR) {
            self.remove(cache_key)?;
        }
        Ok(())
    }

    /// Evicts the least recently used entries, except `newest`, until the entries fit within their
    /// memory limit.
    pub(super) fn enforce_memory_limit(
        &mut self,
        newest: &CacheKey,
        now: Instant,
    ) -> Result<(), UpdateError> {
        if !self.is_memory_full(newest) {
            return Ok(());
        }
        for cache_key in self.oldest_first(now) {
            let shares_limit = cache_key.is_read() == newest.is_read();
            if !shares_limit || cache_key == *newest {
                continue;
            }
            self.remove(&cache_key)?;
            if !self.is_memory_full(newest) {
                break;
            }
        }
        Ok(())
    }

    /// Returns whether the memory limit that applies to the entry of `cache_key` is exceeded. For
    /// cached responses, this includes the limit on their number.
    fn is_memory_full(&self, cache_key: &CacheKey) -> bool {
        // Cached responses have their own limits, so that they never evict a DNS name.
        if cache_key.is_read() {
            self.responses.is_full()
        } else {
            self.reader.catalog().bytes() > self.shared.config.max_bytes
        }
    }

    /// Returns the evictable entries other than the `nonexistent` ones, least recently used first.
    fn oldest_first(&mut self, now: Instant) -> impl Iterator<Item = CacheKey> + use<> {
        self.refresh_last_used(now);
        let mut oldest: Vec<_> = self
            .entries
            .iter()
            .filter(|(cache_key, _)| !is_pinned(cache_key) && !self.nonexistent.contains(cache_key))
            .map(|(cache_key, entry)| (entry.last_used, cache_key.clone()))
            .collect();
        oldest.sort_by_key(|(last_used, _)| *last_used);
        oldest.into_iter().map(|(_, cache_key)| cache_key)
    }

    /// Removes unused entries, but only while servers are reachable to fetch them again.
    pub(super) fn sweep(&mut self) {
        let now = clock::now();
        self.missing.sweep(now);
        self.refresh_last_used(now);

        // A reachable server would have answered a heartbeat within this time.
        let max_silence = HEARTBEAT_INTERVAL + READ_TIMEOUT;
        if self.last_response_at.is_none_or(|time| now - time > max_silence) {
            return;
        }

        let mut unused = Vec::new();
        for (cache_key, entry) in &self.entries {
            let is_idle = now - entry.last_used > max_idle(cache_key, self.mode);
            if !is_pinned(cache_key) && (is_idle || rare_branch("a cached name is idle")) {
                unused.push(cache_key.clone());
            }
        }
        for cache_key in unused {
            self.evict(&cache_key);
        }
    }

    /// Updates `last_used` of the entries that DNS has read since the last call.
    fn refresh_last_used(&mut self, now: Instant) {
        let dns = self.reader.dns();
        for (cache_key, entry) in &mut self.entries {
            let was_used = match cache_key {
                CacheKey::Service(name) => {
                    // On each use, DNS sets a flag in the slot that holds the name's data;
                    // `take_used` reads and clears the flag.
                    let slot = dns.service(&name.folded());
                    slot.is_some_and(|slot| slot.take_used())
                }
                CacheKey::Node(name) => {
                    let slot = dns.node(&name.folded());
                    slot.is_some_and(|slot| slot.take_used())
                }
                CacheKey::Address(ip) => dns.take_owner_used(*ip),
                // Every use of a cached response arrives as a request, which updates `last_used`.
                CacheKey::Read(_) => false,
            };
            if was_used {
                entry.last_used = now;
            }
        }
    }
}

/// Returns the time after which an unused entry of this key is removed.
fn max_idle(cache_key: &CacheKey, mode: Mode) -> Duration {
    match cache_key {
        CacheKey::Address(_) if mode == Mode::BlockingQueries => MAX_ADDRESS_IDLE,
        CacheKey::Read(read) if !read.is_polled => MAX_RESPONSE_IDLE,
        _ => MAX_IDLE,
    }
}
