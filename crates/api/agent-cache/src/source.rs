//! The source of the cache's entries: reads from the servers, each about one name, and the updates
//! that these reads return.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;

use herald_api::MethodError;
use herald_rpc::BoxFuture;
use herald_store::catalog::Catalog;
use herald_store::catalog::state::AddressOwner;
use herald_store::delta::InstanceName;
use herald_subscription::Channel;
use herald_types::{Consistency, Index, Node, TokenSecret};

use super::key::CacheKey;

/// The options of a read.
#[derive(Clone, Debug)]
pub(crate) struct ReadOptions {
    /// The required consistency.
    pub(crate) consistency: Consistency,
    /// The read blocks until the result's Raft index exceeds this index. With zero, the read does
    /// not block.
    pub(crate) index: Index,
    /// Maximum time to block.
    pub(crate) wait: Duration,
    /// Timeout of the read, on top of the wait.
    pub(crate) timeout: Duration,
    /// Whether a watcher makes the read, to keep its entry up to date. Otherwise the read is a
    /// fetch, for which a caller is waiting.
    pub(crate) is_watch: bool,
}

/// A server's response about one name.
#[derive(Clone, Debug)]
pub(crate) struct EntryUpdate {
    /// The Raft index at which the result last changed. The content is at least this new.
    pub(crate) index: Index,
    /// How long ago the server had last heard from the leader.
    pub(crate) last_contact: Duration,
    /// Whether the server knew a leader and had heard from it recently. If not, the data may be
    /// outdated, even if the server returns it repeatedly.
    pub(crate) has_leader: bool,
    /// The data, or `None` if the name does not exist.
    pub(crate) content: Option<EntryContent>,
}

/// The data of a name that exists.
#[derive(Clone, Debug)]
pub(crate) enum EntryContent {
    /// All instances of a service, with their nodes and the checks that determine their health.
    Service(Box<Catalog>),
    /// The instances of a service that have changed, and those that are gone.
    Delta(Box<Catalog>, Vec<InstanceName>),
    /// A node.
    Node(Arc<Node>),
    /// The owner of an address.
    Owner(AddressOwner),
    /// The response to a cached read, in msgpack.
    Response(Bytes),
}

impl EntryUpdate {
    /// Replaces the content.
    pub(crate) fn with_content(self, content: Option<EntryContent>) -> Self {
        Self { content, ..self }
    }
}

/// A read in flight.
pub(crate) type UpdateFuture<'a> = BoxFuture<'a, Result<EntryUpdate, MethodError>>;

/// The servers that the cache reads from, or a fake in tests.
pub(crate) trait CacheSource: Send + Sync + 'static {
    /// Reads one name.
    fn read<'a>(&'a self, key: &'a CacheKey, options: &'a ReadOptions) -> UpdateFuture<'a>;

    /// Subscribes to changes of the permissions with which the source reads. Each change
    /// invalidates the entries of DNS names. Returns `None` if the source never reports such
    /// changes.
    fn invalidations(&self) -> Option<watch::Receiver<()>> {
        None
    }

    /// Returns whether calls have moved to another server since this was last called.
    fn take_server_changed(&self) -> bool;

    /// Returns the current DNS token.
    fn token(&self) -> Option<TokenSecret> {
        None
    }

    /// Adds a channel with the DNS token to the agent's subscription, if it can have one.
    fn channel(&self) -> Option<Channel>;

    /// Returns whether nodes and instances are to be stored with their WAN addresses.
    fn translates_to_wan(&self) -> bool {
        false
    }
}
