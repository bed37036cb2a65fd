//! The cache from which the API serves `?cached` reads, on client agents and for remote datacenters.
//! The agent provides it.

use std::fmt::Debug;
use std::time::Duration;

use bytes::Bytes;

use herald_rpc::BoxFuture;
use herald_types::{Datacenter, Index};

use super::error::MethodError;
use crate::encoding::{CachedRead, ReadMeta};

/// Minimum interval between two reads of one cache entry, which throttles names that change
/// constantly.
pub const MIN_READ_INTERVAL: Duration = Duration::from_millis(50);

/// Holds the servers' responses to reads, and keeps them up to date.
pub trait ReadCache: Debug + Send + Sync {
    /// Returns the cached response to a read whose token has been authorized, once its Raft index
    /// exceeds that of the request or the wait times out.
    fn read(&self, request: CacheRequest) -> BoxFuture<'_, CacheResult>;
}

/// A read that the caller allows to be served from a [`ReadCache`].
#[derive(Debug)]
pub struct CacheRequest {
    /// The read as it is sent to the servers.
    pub read: CachedRead,
    /// The datacenter, if it is a remote one.
    pub remote: Option<Datacenter>,
    /// The Raft index of a blocking query. With none or zero, the read does not block.
    pub index: Option<Index>,
    /// Maximum time to block.
    pub wait: Duration,
}

/// A response in MessagePack, or `None` if it cannot be cached and the read must be forwarded as
/// usual. An error means that the cache had no response and failed to fetch one from the servers.
pub type CacheResult = Result<Option<(Bytes, ReadMeta)>, MethodError>;
