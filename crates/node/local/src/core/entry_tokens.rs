//! The ACL tokens that the agent stores for services and checks.

use std::collections::BTreeMap;

use herald_api::TokenKind;
use herald_types::{CheckId, ServiceId, TokenSecret};

/// The token of a service or check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum EntryToken {
    /// A specific token: the one that the entry was registered with, or that of a caller who
    /// changed the entry.
    Own(TokenSecret),
    /// One of the agent's tokens, which may change at any time.
    Agent(TokenKind),
}

/// The tokens of services and checks, by ID.
#[derive(Debug, Default)]
pub(crate) struct EntryTokens {
    pub(crate) services: BTreeMap<ServiceId, EntryToken>,
    pub(crate) checks: BTreeMap<CheckId, EntryToken>,
}

/// The tokens of the authors of unsynced changes. An author is the caller who made a change.
#[derive(Debug, Default)]
pub(crate) struct Authors {
    /// The token of the caller whose change is being applied.
    pub(super) current: Option<TokenSecret>,
    /// For each changed entry, the token of its latest author.
    pub(super) tokens: EntryTokens,
}

impl EntryToken {
    /// Returns the secret, or `None` for the anonymous token.
    pub(crate) fn secret(&self, api: &herald_api::Api) -> Option<TokenSecret> {
        match self {
            Self::Own(token) => Some(token.clone()),
            Self::Agent(kind) => api.access().tokens.get(*kind),
        }
    }
}
