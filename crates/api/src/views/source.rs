//! The source of views: reads of one name at a time, and their results.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use herald_rpc::BoxFuture;
use herald_store::catalog::Catalog;
use herald_store::catalog::state::AddressOwner;
use herald_types::{Consistency, Index, Node};

use super::ViewKey;
use crate::MethodError;

/// Longest time without a word from a leader after which a server still counts as following one.
pub(crate) const CONTACT_MAX: Duration = Duration::from_secs(5);

/// How a read is made.
#[derive(Clone, Debug)]
pub(crate) struct ReadOptions {
    /// How fresh it must be.
    pub(crate) consistency: Consistency,
    /// It waits for an index above this one, unless that is zero.
    pub(crate) index: Index,
    /// Longest such wait.
    pub(crate) wait: Duration,
    /// Longest time for an answer besides the wait.
    pub(crate) limit: Duration,
    /// Whether it keeps a view current.
    pub(crate) follows: bool,
}

/// A server's answer about one name.
#[derive(Clone, Debug)]
pub(crate) struct Picture {
    /// Last index that changed what the read can see. What it tells is as new as this or newer.
    pub(crate) index: Index,
    /// How long ago the server had last heard from the leader.
    pub(crate) last_contact: Duration,
    /// Whether the server knew a leader, and had heard from it lately: else what it says may be old
    /// however often it says so.
    pub(crate) follows: bool,
    /// What there is; `None` if it does not exist.
    pub(crate) content: Option<Content>,
}

/// The content of a name that exists.
#[derive(Clone, Debug)]
pub(crate) enum Content {
    /// A service: all of its instances, with their nodes and all checks that decide about them.
    Service(Box<Catalog>),
    /// A node.
    Node(Arc<Node>),
    /// The owner of an address.
    Owner(AddressOwner),
    /// The response to a cached read, in msgpack.
    Response(Bytes),
}

impl Picture {
    /// Replaces the content.
    pub(crate) fn of(self, content: Option<Content>) -> Self {
        Self { content, ..self }
    }
}

/// A read under way.
pub(crate) type PictureFuture<'a> = BoxFuture<'a, Result<Picture, MethodError>>;

/// The servers that views read from, or their stand-in in tests.
pub(crate) trait Source: Debug + Send + Sync + 'static {
    /// Reads one thing.
    fn read<'a>(&'a self, wanted: &'a ViewKey, how: &'a ReadOptions) -> PictureFuture<'a>;

    /// Whether calls go to another server than when this was last asked.
    fn take_moved(&self) -> bool;

    /// Waits up to `wait` until `consul` has an index above `index`, or the server knows no leader.
    /// Gives a picture without content; `None` if no answer comes within `limit` more, or the servers
    /// take no heartbeats.
    fn heartbeat(
        &self,
        index: Index,
        wait: Duration,
        limit: Duration,
    ) -> BoxFuture<'_, Option<Picture>>;
}
