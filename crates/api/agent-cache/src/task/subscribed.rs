//! Keeps the entries of names up to date through the agent's subscription.
//!
//! A read from the leader may put an entry ahead of the subscription. Older batches are then
//! ignored for it. That loses nothing: the first newer delta names all that has changed since the
//! batch before.

use std::sync::Arc;

use herald_store::catalog::fragment::Fragment;
use herald_subscription::protocol::{
    CloseReason, Contact, HEARTBEAT_INTERVAL, IDLE_HEARTBEAT_INTERVAL, Update,
};
use herald_subscription::{Batch, Event, Interruption};
use herald_types::Index;

use super::{CacheTask, Mode};
use crate::catalog::UpdateError;
use crate::key::CacheKey;
use crate::source::{EntryContent, EntryUpdate};

impl CacheTask {
    pub(super) fn subscribe(&mut self, cache_key: &CacheKey) {
        if let Some((channel, key)) = self.channel.as_mut().zip(cache_key.catalog_key()) {
            channel.watch(key);
        }
    }

    pub(super) fn unsubscribe(&mut self, cache_key: &CacheKey) {
        if let Some((channel, key)) = self.channel.as_mut().zip(cache_key.catalog_key()) {
            channel.unwatch(&key);
        }
    }

    /// Returns whether the subscription would report a change of this name at once.
    pub(super) fn is_current(&self, cache_key: &CacheKey) -> bool {
        let Some((channel, key)) = self.channel.as_ref().zip(cache_key.catalog_key()) else {
            return false;
        };
        self.mode == Mode::Current && channel.is_current(&key)
    }

    /// Asks for frequent heartbeats only while there are entries whose age matters. Returns whether
    /// the agent is idle instead. An idle agent learns of a silent server from gossip, or at the
    /// latest when a ping fails after 40 s.
    pub(super) fn choose_heartbeat_interval(&mut self) -> bool {
        let is_idle = self.entries.len() <= 1;
        if let Some(channel) = &mut self.channel {
            let interval = if is_idle { IDLE_HEARTBEAT_INTERVAL } else { HEARTBEAT_INTERVAL };
            channel.set_heartbeat_interval(interval);
        }
        is_idle
    }

    pub(super) fn handle_event(&mut self, event: Event) {
        // No invalidation reports a token that is replaced before it was first resolved.
        if self.shared.source.token() != self.token {
            return self.invalidate();
        }
        match event {
            Event::Batch(batch) => self.apply_batch(batch),
            Event::Opened { is_resumed, .. } => {
                self.mode = Mode::Interrupted;
                if !is_resumed {
                    self.start_over();
                }
                // Move the blocking queries of `?cached` reads to the same server, whose heartbeats
                // now vouch for them.
                self.shared.wakeup.send_replace(());
            }
            Event::Interrupted(_) if self.mode == Mode::BlockingQueries => {}
            Event::Interrupted(Interruption::Unsupported) => {
                self.mode = Mode::BlockingQueries;
                for cache_key in self.nonexistent.clone() {
                    self.evict(&cache_key);
                }
                self.start_over();
            }
            // Only restored names can have been read with a token that was never valid in this
            // process. A later deletion of the token arrives as an invalidation.
            Event::Interrupted(Interruption::Closed(CloseReason::Refused))
                if self.last_response_at.is_none() =>
            {
                self.mode = Mode::Interrupted;
                self.drop_names();
            }
            Event::Interrupted(_) => self.mode = Mode::Interrupted,
        }
    }

    /// Makes each name accept its next update, whatever its index, from the source that the mode
    /// calls for. Until then, it keeps its data.
    fn start_over(&mut self) {
        // A fetch in flight could bring back an index of the previous cluster, if there was one.
        if self.last_response_at.is_some() {
            self.invalidate_fetches();
        }
        self.catalog.reset_indexes();
        let names: Vec<_> = self.entries.keys().filter(|key| !key.is_read()).cloned().collect();
        for cache_key in names {
            if let Some(entry) = self.entries.get_mut(&cache_key) {
                entry.index = Index::ZERO;
                entry.regressions = 0;
            }
            self.restart_watcher(&cache_key);
        }
    }

    fn apply_batch(&mut self, batch: Batch) {
        let Batch { index, contact, updates, has_caught_up } = batch;
        self.mode =
            if contact.has_leader && has_caught_up { Mode::Current } else { Mode::Interrupted };

        let mut updated = Vec::new();
        for (key, update) in updates {
            // An earlier update of this batch may have evicted the entry that a delta builds on.
            if !self.channel.as_ref().is_some_and(|channel| channel.is_current(&key)) {
                continue;
            }
            let cache_key = CacheKey::from(key);
            match self.apply_subscribed(&cache_key, update, index, contact) {
                Ok(()) => updated.push(cache_key),
                Err(error) => self.update_failed(&cache_key, &error),
            }
        }

        self.renew_overtaken(index);

        // Record the contact only after applying, or old data would briefly count as current.
        if has_caught_up {
            self.record_contact(contact.last_contact);
        }
        for cache_key in updated {
            self.answer_from_entry(cache_key);
        }
    }

    /// Watches the nodes and addresses anew that were ahead of the subscription, once it has reached
    /// them. A server does not send the same version twice in a row, so it would not report that a
    /// fetched version has been changed back.
    fn renew_overtaken(&mut self, index: Index) {
        let is_overtaken =
            |key: &CacheKey| self.entries.get(key).is_some_and(|entry| entry.index <= index);
        let overtaken: Vec<_> = self.ahead.extract_if(is_overtaken).collect();
        for cache_key in overtaken {
            self.unsubscribe(&cache_key);
            self.subscribe(&cache_key);
        }
    }

    /// Applies an update in the subscription's format, which is current as of `index`.
    pub(super) fn apply_subscribed(
        &mut self,
        cache_key: &CacheKey,
        update: Update,
        index: Index,
        contact: Contact,
    ) -> Result<(), UpdateError> {
        let translates_to_wan = self.shared.source.translates_to_wan();
        let content = match update {
            Update::Unchanged => return Ok(()),
            Update::Owner(owner) => owner.map(EntryContent::Owner),
            Update::Node(mut node) => {
                if translates_to_wan && let Some(node) = &mut node {
                    Arc::make_mut(node).translate_to_wan();
                }
                node.map(EntryContent::Node)
            }
            Update::Service(update) => {
                let delta = update.delta;
                let mut fragment = Fragment::with_wan_translation(translates_to_wan);
                for row in &delta.rows {
                    row.add_to(&mut fragment)?;
                }
                let instances = Box::new(fragment.finish(index));
                if !delta.is_whole {
                    Some(EntryContent::Delta(instances, delta.removed))
                } else if delta.rows.is_empty() {
                    None
                } else {
                    Some(EntryContent::Service(instances))
                }
            }
        };
        let Contact { has_leader, last_contact } = contact;
        self.apply_update(cache_key, EntryUpdate { index, last_contact, has_leader, content })?;
        Ok(())
    }
}
