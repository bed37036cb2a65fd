//! Applies what a server has said about a name to its entry.

use herald_api::encoding::CachedResponse;
use herald_runtime::clock;
use herald_store::partial::Presence;
use herald_types::Index;

use super::{CacheTask, Mode, is_pinned};
use crate::catalog::UpdateError;
use crate::key::CacheKey;
use crate::shared::MAX_REGRESSIONS;
use crate::source::{EntryContent, EntryUpdate};

impl CacheTask {
    /// Applies a server's update, which is visible to DNS when this returns. Returns whether the
    /// name exists. If the update is discarded as too old, the result is that of the cached entry.
    pub(super) fn apply_update(
        &mut self,
        cache_key: &CacheKey,
        update: EntryUpdate,
    ) -> Result<Presence, UpdateError> {
        if let Some(presence) = self.discard_if_older(cache_key, &update) {
            return Ok(presence);
        }
        let now = clock::now();
        let index = update.index;
        let Some(content) = update.content else {
            return self.mark_missing(cache_key, index);
        };

        self.missing.remove(cache_key);
        if !self.entries.contains_key(cache_key) || self.nonexistent.contains(cache_key) {
            self.enforce_count_limit(cache_key, now)?;
        }
        match (cache_key, content) {
            (CacheKey::Service(name), EntryContent::Service(fetched)) => {
                self.catalog.put_service(name, &fetched, index)?;
            }
            (CacheKey::Service(name), EntryContent::Delta(changed, removed)) => {
                self.catalog.change_service(name, &changed, &removed, index)?;
                if self.reader.catalog().service(name).is_none() {
                    return self.mark_missing(cache_key, index);
                }
            }
            (CacheKey::Node(_), EntryContent::Node(node)) => self.catalog.put_node(&node, index)?,
            (CacheKey::Address(ip), EntryContent::Owner(owner)) => {
                self.catalog.writer.set_owner(*ip, Some(owner));
            }
            (CacheKey::Read(read), EntryContent::Response(body)) => {
                // The data is as old as the server's last contact with the leader.
                let current_at = now.checked_sub(update.last_contact).unwrap_or(now);
                let response = CachedResponse { body, index, current_at };
                self.responses.put(read, response);
            }
            _ => return Err(UpdateError::WrongKind),
        }

        self.accept(cache_key, index, Presence::Present);
        self.nonexistent.remove(cache_key);
        self.set_absent(cache_key, false);
        // The size is known only once the data is stored.
        self.enforce_memory_limit(cache_key, now)?;
        Ok(Presence::Present)
    }

    /// Returns whether the name exists according to its entry, if that is newer than `update`.
    fn discard_if_older(&mut self, cache_key: &CacheKey, update: &EntryUpdate) -> Option<Presence> {
        let entry = self.entries.get_mut(cache_key).filter(|entry| update.index < entry.index)?;
        let presence = entry.presence?;
        // The subscription reports by itself when the indexes start over.
        if entry.watcher.is_none() {
            return Some(presence);
        }
        // An older Raft index usually comes from a lagging server. Accept it only if servers that
        // have a leader report an older index several times in a row. A server without a leader may
        // repeat old data forever, so its responses do not count.
        if !update.has_leader {
            return Some(presence);
        }
        if entry.regressions < MAX_REGRESSIONS {
            entry.regressions += 1;
            return Some(presence);
        }
        // The servers' state was reset, so the recorded indexes are no longer comparable.
        self.catalog.reset_indexes();
        None
    }

    /// Records that a name does not exist, and removes its cached data.
    fn mark_missing(
        &mut self,
        cache_key: &CacheKey,
        index: Index,
    ) -> Result<Presence, UpdateError> {
        let now = clock::now();
        let is_watched = self.watched.contains(cache_key);
        if is_watched || is_pinned(cache_key) {
            if !self.entries.contains_key(cache_key) {
                self.enforce_count_limit(cache_key, now)?;
            }
        } else if self.mode == Mode::BlockingQueries || cache_key.is_read() {
            // A blocking query for each missing name would cost too much.
            self.missing.put(cache_key.clone(), now);
            self.remove(cache_key)?;
            return Ok(Presence::Missing);
        } else if !self.nonexistent.contains(cache_key) {
            self.enforce_nonexistent_limit()?;
            self.nonexistent.insert(cache_key.clone());
        }

        self.accept(cache_key, index, Presence::Missing);
        // Only watched names are published as absent. `consul` need not be among them.
        self.set_absent(cache_key, is_watched);
        self.release_data(cache_key)?;
        Ok(Presence::Missing)
    }

    /// Records an update that has been applied, in a new entry if there is none.
    fn accept(&mut self, cache_key: &CacheKey, index: Index, presence: Presence) {
        let Some(entry) = self.entries.get_mut(cache_key) else {
            return self.start_entry(cache_key, index, Some(presence));
        };
        entry.index = index;
        entry.presence = Some(presence);
        entry.regressions = 0;
    }

    /// Publishes to DNS whether a watched name is missing.
    pub(super) fn set_absent(&self, cache_key: &CacheKey, is_absent: bool) {
        if let Some(name) = cache_key.catalog_key() {
            self.absent.set(&name, is_absent);
        }
    }
}
