//! The ACL tokens that the agent stores for services and checks.

use std::collections::BTreeMap;

use herald_api::TokenKind;
use herald_types::{CheckId, ServiceId, TokenSecret};

/// The token of a service or check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum EntryToken {
    /// The token that it was registered with.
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

/// The tokens of the callers whose changes have yet to be synced.
#[derive(Debug, Default)]
pub(crate) struct Authors {
    /// The token of the caller whose change is being applied.
    pub(super) current: Option<TokenSecret>,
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
