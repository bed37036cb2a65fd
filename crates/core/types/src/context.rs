//! The context that accompanies every read and write of shared state.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use super::{Datacenter, Index};

/// The consistency mode of a read: the default, `?consistent` or `?stale`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Consistency {
    /// Served by the leader, which relies on its lease to know that it still leads.
    #[default]
    Default,
    /// Served by the leader, after a quorum has confirmed that it still leads.
    Consistent,
    /// Served by any server from memory.
    Stale,
}

/// A caller's constraints on cached responses (`?cached` with `Cache-Control`, RFC 9111 §5.2.1). As
/// in Consul, these limits do not apply to cached responses that a background blocking query keeps
/// up to date.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CachePolicy {
    /// Age at which a cached response is refreshed from the servers first. `None` accepts any age.
    pub max_age: Option<Duration>,
    /// Maximum age of a cached response that is served if the servers fail (RFC 5861 §4).
    pub stale_if_error: Duration,
}

/// The secret of an ACL token. `Debug` does not show it, and there is no `Display`.
#[derive(Clone, PartialEq, Eq, Hash, derive_more::Debug, derive_more::Deref, derive_more::From)]
#[debug("TokenSecret(..)")]
#[deref(forward)]
#[from(forward)]
pub struct TokenSecret(Arc<str>);

/// Per-request options for access control, routing and consistency. They are passed to every call
/// into the crate `herald_api`. Except for `cache`, servers forward them unchanged to each other.
#[derive(Clone, Debug, Default)]
pub struct RequestContext {
    /// The caller's token; `None` is anonymous.
    pub token: Option<TokenSecret>,
    /// The accessor ID of that token, once a server has authorized a write. Never forwarded.
    pub author: Option<Arc<str>>,
    /// Whether the call came from a server of another datacenter.
    pub crossed_wan: bool,
    /// The target datacenter; `None` is the local one.
    pub datacenter: Option<Datacenter>,
    /// The peered cluster to read from; `None` means the local cluster. herald has no peers, so a
    /// read that names one returns nothing.
    pub peer: Option<Arc<str>>,
    /// How fresh the response must be.
    pub consistency: Consistency,
    /// Lets the agent answer a read from its cache. Never forwarded.
    pub cache: Option<CachePolicy>,
    /// For a blocking query, the Raft index to wait on: the read blocks until the index of its
    /// result is greater. With `None`, the read does not block.
    pub index: Option<Index>,
    /// Maximum wait of a blocking query.
    pub wait: Option<Duration>,
    /// Timeout of the whole call; `None` uses the API's default.
    pub deadline: Option<Duration>,
    /// Whether a write on a follower fails instead of being forwarded to the leader.
    pub leader_only: bool,
    /// The caller's address; `None` is the agent itself.
    pub source: Option<IpAddr>,
    /// Whether the call is part of the agent's own work, as opposed to a client's request. Such
    /// calls have reserved capacity, so that clients cannot crowd them out. Never forwarded.
    pub is_own: bool,
}

impl RequestContext {
    /// Creates a context with defaults for everything but the token.
    pub fn with_token(token: Option<TokenSecret>) -> Self {
        Self { token, ..Self::default() }
    }

    /// Like [`RequestContext::with_token`], for the agent's own work.
    pub fn own(token: Option<TokenSecret>) -> Self {
        Self { is_own: true, ..Self::with_token(token) }
    }
}
