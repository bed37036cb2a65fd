//! Answers requests for names: from an entry, or else with a fetch that all callers share.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use herald_api::MethodError;
use herald_runtime::clock;
use herald_store::partial::Presence;
use herald_types::{Consistency, Index};

use super::request::{EntryRequest, Reply, RequestKind};
use super::{CacheTask, Mode};
use crate::error::CacheError;
use crate::fetch_limiter::FetchLimiter;
use crate::key::CacheKey;
use crate::shared::{FetchKey, ReadReport};
use crate::source::{EntryUpdate, ReadOptions};

/// Maximum number of address fetches in flight. Each makes a server scan its catalog.
const MAX_ADDRESS_FETCHES: usize = 8;
/// Timeout of an initial fetch.
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the subscription has to deliver a new name, before the name is also read with a call.
/// A call tries other servers, and reports why it fails.
const SUBSCRIPTION_HEAD_START: Duration = Duration::from_millis(300);

impl CacheTask {
    pub(super) fn handle_request(&mut self, request: EntryRequest) {
        let now = clock::now();
        let needs_fresh = request.kind == RequestKind::Fresh;
        if request.kind == RequestKind::Watched {
            // The negative cache would answer the request below without ever starting an entry.
            self.missing.remove(&request.key);
            // The name changes to another limit, so let it start again as a new entry.
            if self.nonexistent.contains(&request.key) {
                self.evict(&request.key);
            }
            self.watched.insert(request.key.clone());
        }

        if !needs_fresh && let Some(presence) = self.use_cached(&request.key, now) {
            send_reply(request.reply, Ok(presence));
            return;
        }

        let fetch_key = FetchKey { cache_key: request.key, needs_fresh };
        if let Some(waiters) = self.fetches.get_mut(&fetch_key) {
            if needs_fresh {
                // The fetch in flight started before this request, so it is not fresh enough.
                waiters.next.push(request.reply);
            } else {
                // Share the fetch in flight, so that a burst of queries causes one read.
                waiters.current.push(request.reply);
            }
            return;
        }

        if self.admit_fetch(&fetch_key.cache_key, now) {
            self.start_fetch(fetch_key, vec![request.reply]);
        } else {
            self.metrics.rejected.inc();
            // Without an entry or a fetch, nothing would ever remove the name from `watched`.
            self.unwatch_without_entry(&fetch_key.cache_key);
            send_reply(request.reply, Err(CacheError::Busy));
        }
    }

    /// Returns whether a name exists, according to its entry or the negative cache. Returns `None`
    /// if neither knows, so that the name must be fetched. Marks the entry as used.
    fn use_cached(&mut self, cache_key: &CacheKey, now: Instant) -> Option<Presence> {
        if let Some(entry) = self.entries.get_mut(cache_key)
            && let Some(presence) = entry.presence
        {
            entry.last_used = now;
            // An outdated "no such name" is worse than a failure, because resolvers cache it.
            if !self.nonexistent.contains(cache_key) || self.is_current(cache_key) {
                return Some(presence);
            }
        }
        self.missing.contains(cache_key, now).then_some(Presence::Missing)
    }

    /// Counts a new fetch against the limits if they allow it, and returns whether they did.
    fn admit_fetch(&mut self, cache_key: &CacheKey, now: Instant) -> bool {
        if cache_key.is_address() && self.address_fetches() >= MAX_ADDRESS_FETCHES {
            return false;
        }
        // A name that is already cached does not count against the fetch rate. Only a request for a
        // fresh result fetches such a name again.
        let is_cached = self.entries.get(cache_key).is_some_and(|entry| entry.presence.is_some())
            && !self.nonexistent.contains(cache_key);
        let limiter = self.limiter(cache_key);
        if is_cached { limiter.try_acquire_ignoring_rate() } else { limiter.try_acquire(now) }
    }

    /// Returns the limiter that admits fetches of this key.
    fn limiter(&mut self, cache_key: &CacheKey) -> &mut FetchLimiter {
        if cache_key.is_read() { &mut self.response_limiter } else { &mut self.name_limiter }
    }

    /// Removes the name from `watched` and the subscription, unless it has an entry.
    fn unwatch_without_entry(&mut self, cache_key: &CacheKey) {
        if !self.entries.contains_key(cache_key) {
            self.watched.remove(cache_key);
            self.unsubscribe(cache_key);
        }
    }

    /// Returns the number of address fetches in flight.
    fn address_fetches(&self) -> usize {
        self.fetches.keys().filter(|fetch| fetch.cache_key.is_address()).count()
    }

    /// Starts a fetch that the limiter has admitted.
    fn start_fetch(&mut self, key: FetchKey, waiters: Vec<Reply>) {
        self.metrics.fetches.inc();
        let cancelled = CancellationToken::new();
        let in_flight = self.fetches.entry(key.clone()).or_default();
        in_flight.current = waiters;
        in_flight.fetch = Some(cancelled.clone().drop_guard());

        let uses_subscription =
            self.mode == Mode::Current && !key.needs_fresh && !key.cache_key.is_read();
        if uses_subscription {
            self.subscribe(&key.cache_key);
        }

        let options = ReadOptions {
            consistency: if key.needs_fresh { Consistency::Default } else { Consistency::Stale },
            index: Index::ZERO,
            wait: Duration::ZERO,
            timeout: FETCH_TIMEOUT,
            is_watch: false,
        };
        let source = Arc::clone(&self.shared.source);
        let reports = self.shared.reports.clone();
        let fetch = async move {
            if uses_subscription {
                tokio::time::sleep(SUBSCRIPTION_HEAD_START).await;
            }
            let outcome = source.read(&key.cache_key, &options).await;
            // The send fails only when the agent is stopping.
            drop(reports.send(ReadReport::Fetched(key, outcome)).await);
        };
        // Read in a separate task, so that a slow server does not stall the other entries.
        self.tasks.spawn_named("cache-fetch", async move {
            cancelled.run_until_cancelled(fetch).await;
        });
    }

    /// Marks the fetches of names as unusable. Each is repeated when it has finished.
    pub(super) fn invalidate_fetches(&mut self) {
        for (fetch_key, waiters) in &mut self.fetches {
            if !fetch_key.cache_key.is_read() {
                waiters.is_invalidated = true;
            }
        }
    }

    /// Ends the fetch of a name that the subscription has delivered, if there is one.
    pub(super) fn answer_from_entry(&mut self, cache_key: CacheKey) {
        let key = FetchKey { cache_key, needs_fresh: false };
        if self.fetches.contains_key(&key)
            && let Some(presence) = self.use_cached(&key.cache_key, clock::now())
            && let Some(waiters) = self.fetches.remove(&key)
        {
            self.name_limiter.release();
            for reply in waiters.current {
                send_reply(reply, Ok(presence));
            }
        }
    }

    /// Applies the result of a finished fetch and replies to its callers.
    pub(super) fn finish_fetch(
        &mut self,
        key: FetchKey,
        response: Result<EntryUpdate, MethodError>,
    ) {
        let cache_key = &key.cache_key;
        // The subscription may have been faster.
        let Some(mut waiters) = self.fetches.remove(&key) else {
            return;
        };
        self.limiter(cache_key).release();

        if waiters.is_invalidated {
            // The response may be filtered for the old permissions. A watcher would not correct
            // that until the name's Raft index changes, so all callers wait for another fetch.
            waiters.next.append(&mut waiters.current);
        } else {
            let outcome = match response {
                Ok(update) => self.apply_fetched(cache_key, update),
                Err(error) => Err(CacheError::Read(error)),
            };
            if let Err(error) = &outcome {
                self.metrics.failed.inc();
                self.unwatch_without_entry(cache_key);
                tracing::debug!("failed to fetch {cache_key}: {error}");
            }
            for reply in waiters.current {
                send_reply(reply, outcome.clone());
            }
        }

        if !waiters.next.is_empty() {
            // Count the next fetch as in flight. The finished fetch was released above, so this
            // cannot fail.
            self.limiter(cache_key).try_acquire_ignoring_rate();
            self.start_fetch(key, waiters.next);
        }
    }

    /// Applies the update that a fetch has returned, and records the contact with its server.
    fn apply_fetched(
        &mut self,
        cache_key: &CacheKey,
        update: EntryUpdate,
    ) -> Result<Presence, CacheError> {
        let last_contact = update.last_contact;
        let is_newer = self.entries.get(cache_key).is_none_or(|entry| entry.index < update.index);
        let presence = self
            .apply_update(cache_key, update)
            .map_err(|error| CacheError::InvalidResponse(error.to_string()))?;
        let is_node_or_address = matches!(cache_key, CacheKey::Node(_) | CacheKey::Address(_));
        if is_newer && is_node_or_address && self.mode != Mode::BlockingQueries {
            self.ahead.insert(cache_key.clone());
        }
        if self.nonexistent.contains(cache_key) {
            // Until the subscription confirms the entry, this spares the servers the next lookups.
            self.missing.put(cache_key.clone(), clock::now());
        }
        // Record the contact only after applying, or old data would briefly count as current.
        self.record_response(last_contact);
        Ok(presence)
    }
}

fn send_reply(reply: Reply, outcome: Result<Presence, CacheError>) {
    // The caller may have given up.
    drop(reply.send(outcome));
}
