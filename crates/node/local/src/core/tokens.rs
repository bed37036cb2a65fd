//! The ACL tokens with which services and checks are synced to the catalog.
//!
//! An entry (a service or a check) is synced with the token that it was registered with. A check
//! without a token uses its service's token. If that leaves the entry without a token, it uses the
//! agent's token for configuration files if it comes from a file, and the default token otherwise.
//!
//! The caller who changes an existing entry is the author of that change. The change is sent with
//! the author's token first: the entry's own token may have expired, and the history should name
//! who made the change.

use std::sync::Arc;

use herald_api::TokenKind;
use herald_types::{CheckId, Service, ServiceId, TokenSecret};

use super::Core;
use super::entry_tokens::{Authors, EntryToken, EntryTokens};
use crate::pending::DirtyEntries;
use crate::state::catalog_id;

/// The tokens for one round of syncing.
#[derive(Debug)]
pub(crate) struct SyncTokens {
    /// The tokens that the entries were registered with.
    pub(crate) registered: EntryTokens,
    /// The tokens of the callers who have changed the entries.
    pub(crate) authors: EntryTokens,
}

impl Core {
    /// Runs `change`, and attributes it to the caller with the token `author`.
    pub(crate) fn with_author<T>(
        &mut self,
        author: Option<TokenSecret>,
        change: impl FnOnce(&mut Self) -> T,
    ) -> T {
        let previous_author = std::mem::replace(&mut self.authors.current, author);
        let result = change(self);
        self.authors.current = previous_author;
        result
    }

    /// Records the current caller's token, if any, as the author of a service's change.
    pub(super) fn note_service_author(&mut self, id: &ServiceId) {
        let Authors { current, tokens } = &mut self.authors;
        if let Some(author) = current
            && tokens.services.len() < self.limits.max_services
        {
            tokens.services.insert(id.clone(), EntryToken::Own(author.clone()));
        }
    }

    /// Records the current caller's token, if any, as the author of a check's change.
    pub(super) fn note_check_author(&mut self, id: &CheckId) {
        let Authors { current, tokens } = &mut self.authors;
        if let Some(author) = current
            && tokens.checks.len() < self.limits.max_checks
        {
            tokens.checks.insert(id.clone(), EntryToken::Own(author.clone()));
        }
    }

    /// Returns the tokens for syncing `work`. This takes the tokens of all authors, so `work` must
    /// hold all entries that were pending.
    pub(crate) fn take_sync_tokens(&mut self, work: &DirtyEntries) -> SyncTokens {
        SyncTokens {
            registered: self.tokens_of(work),
            authors: std::mem::take(&mut self.authors.tokens),
        }
    }

    /// Puts back the authors' tokens after a failed sync. If an entry has changed again in the
    /// meantime, its newer author takes precedence.
    pub(crate) fn restore_authors(&mut self, mut authors: EntryTokens) {
        authors.services.append(&mut self.authors.tokens.services);
        authors.checks.append(&mut self.authors.tokens.checks);
        self.authors.tokens = authors;
    }

    /// Returns the tokens that the entries in `work` were registered with. No token is known for an
    /// entry that was removed before the agent started.
    fn tokens_of(&self, work: &DirtyEntries) -> EntryTokens {
        let mut tokens = EntryTokens::default();
        for id in &work.services {
            if let Some(token) = self.service_token(id) {
                tokens.services.insert(id.clone(), token);
            }
        }
        for id in &work.checks {
            if let Some(token) = self.check_token(id) {
                tokens.checks.insert(id.clone(), token);
            }
        }
        tokens
    }

    /// Forgets the tokens of the removed entries in `work`, which has been synced.
    pub(crate) fn forget_removed_tokens(&mut self, work: &DirtyEntries) {
        let removed = &mut self.removed_tokens;
        let pending = &self.pending;
        // Retain the token of an entry that is pending again: it may have been removed once more
        // during the sync.
        removed
            .services
            .retain(|id, _| !work.services.contains(id) || pending.services.contains(id));
        removed.checks.retain(|id, _| !work.checks.contains(id) || pending.checks.contains(id));
    }

    /// Sets the token of a service. Returns whether it has changed.
    pub(super) fn set_service_token(&mut self, id: &ServiceId, token: Option<TokenSecret>) -> bool {
        let has_changed = self.service_tokens.get(id) != token.as_ref();
        match token {
            Some(token) => self.service_tokens.insert(id.clone(), token),
            None => self.service_tokens.remove(id),
        };
        has_changed
    }

    /// Retains the token of a service that is about to be removed, until the removal
    /// is synced.
    pub(super) fn retire_service_token(&mut self, id: &ServiceId) {
        let has_capacity = self.removed_tokens.services.len() < self.limits.max_services;
        if has_capacity && let Some(token) = self.service_token(id) {
            self.removed_tokens.services.insert(id.clone(), token);
        }
        self.service_tokens.remove(id);
    }

    /// Retains the token of a check that is about to be removed, until the removal is synced.
    pub(super) fn retire_check_token(&mut self, id: &CheckId) {
        let has_capacity = self.removed_tokens.checks.len() < self.limits.max_checks;
        let id = catalog_id(id);
        if has_capacity && let Some(token) = self.check_token(&id) {
            self.removed_tokens.checks.insert(id, token);
        }
    }

    /// Returns all services, each with its token.
    pub(crate) fn services_with_tokens(&self) -> Vec<(Arc<Service>, EntryToken)> {
        let with_token =
            |service: &Arc<Service>| Some((Arc::clone(service), self.service_token(&service.id)?));
        self.state.services().filter_map(with_token).collect()
    }

    /// Returns the token of the check that has this ID in the catalog. Returns `None` if the check
    /// does not exist and no token was retained from its removal.
    pub(crate) fn check_token(&self, id: &CheckId) -> Option<EntryToken> {
        let Some(local) = self.state.check_for_catalog(id) else {
            return self.removed_tokens.checks.get(id).cloned();
        };
        match (&local.definition.token, &local.check.service_id) {
            (Some(token), _) => Some(EntryToken::Own(token.clone())),
            (None, Some(service)) => self.service_token(service),
            (None, None) => Some(agent_token(self.files.defines_check(id))),
        }
    }

    /// Like [`Core::check_token`], for a service.
    fn service_token(&self, id: &ServiceId) -> Option<EntryToken> {
        if self.state.service(id).is_none() {
            return self.removed_tokens.services.get(id).cloned();
        }
        match self.service_tokens.get(id) {
            Some(token) => Some(EntryToken::Own(token.clone())),
            None => Some(agent_token(self.files.defines_service(id))),
        }
    }
}

fn agent_token(is_from_file: bool) -> EntryToken {
    EntryToken::Agent(if is_from_file { TokenKind::Registration } else { TokenKind::Default })
}
