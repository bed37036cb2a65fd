//! Saves the names of the cache now and then, and restores them at the next start.

use std::sync::Arc;

use herald_api::MAX_LAST_CONTACT;
use herald_store::partial::{CatalogKey, Presence};
use herald_subscription::Channel;
use herald_subscription::protocol::{Contact, Update};
use herald_types::{Index, Timestamp};

use super::saver::{SERVER_GRACE, Saver};
use super::{CacheTask, is_pinned};
use crate::key::CacheKey;
use crate::view_file::{SavedName, SavedViews, ViewFile};

impl CacheTask {
    /// Restores the names in `file`, and saves to it from now on.
    pub(super) fn use_file(&mut self, mut file: ViewFile) {
        let mut current_at = Timestamp::default();
        if let Some(saved) = file.loaded.take() {
            current_at = saved.current_at;
            self.restore(saved);
        }
        self.saver = Some(Saver::new(file, current_at));
    }

    fn restore(&mut self, saved: SavedViews) {
        // However quick the restart was, the answers must be marked as stale.
        let age = saved.age().max(MAX_LAST_CONTACT + SERVER_GRACE);
        self.restored_age = Some(age);

        let contact = Contact { has_leader: false, last_contact: age };
        let mut indexes = Vec::new();
        for SavedName { key, index, content } in saved.names {
            let cache_key = CacheKey::from(key.clone());
            match self.apply_subscribed(&cache_key, content, index, contact) {
                Ok(()) => indexes.push((key, index)),
                Err(error) => self.update_failed(&cache_key, &error),
            }
        }
        if let Some((channel, position)) = self.channel.as_mut().zip(saved.position) {
            channel.resume(position, indexes);
        }
    }

    /// Lets DNS answer from the restored names, as no server has responded.
    pub(super) fn serve_restored(&mut self) {
        if let Some(age) = self.restored_age.take() {
            tracing::info!("no server has responded yet, so DNS answers from the saved names");
            (self.on_contact)(age);
        }
    }

    /// Starts to write the file, unless the disk is still busy with the previous version.
    pub(super) async fn save(&mut self) {
        if !self.saver.as_ref().is_some_and(Saver::is_due) {
            return;
        }
        let position = self.channel.as_ref().and_then(Channel::position);
        let names = self.names_to_save();
        if let Some(saver) = &mut self.saver {
            saver.start_write(position, names, &self.reader).await;
        }
    }

    /// Writes the file, and waits until that is done.
    pub(super) async fn save_before_stopping(&mut self) {
        if let Some(saver) = &mut self.saver {
            saver.finish_write().await;
        }
        self.save().await;
        if let Some(saver) = &mut self.saver {
            saver.finish_write().await;
        }
    }

    /// Lists the names that exist. The content of services is left to the caller.
    fn names_to_save(&self) -> Vec<SavedName> {
        let present =
            self.entries.iter().filter(|(_, entry)| entry.presence == Some(Presence::Present));
        // An agent that nobody queries needs no file.
        if present.clone().all(|(cache_key, _)| is_pinned(cache_key) || cache_key.is_read()) {
            return Vec::new();
        }

        let catalog = self.reader.catalog();
        let mut names = Vec::new();
        for key in present.filter_map(|(cache_key, _)| cache_key.catalog_key()) {
            let content = match &key {
                CatalogKey::Service(_) => Update::Unchanged,
                CatalogKey::Node(name) => {
                    Update::Node(catalog.node(name).map(|entry| Arc::clone(&entry.node)))
                }
                CatalogKey::Address(ip) => Update::Owner(self.reader.dns().cached_owner_of(*ip)),
            };
            let index = self.channel.as_ref().map_or(Index::ZERO, |channel| channel.index_of(&key));
            names.push(SavedName { key, index, content });
        }
        names
    }
}
