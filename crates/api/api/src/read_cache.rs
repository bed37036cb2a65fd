//! The cache from which the API serves `?cached` reads, on client agents and for remote datacenters.
//! A client agent also serves blocking queries for health from it. The agent provides it.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use herald_rpc::BoxFuture;
use herald_store::State;
use herald_types::{Datacenter, Index, ServiceName, TokenSecret};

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

    /// Returns the instances of a service of the local datacenter from the agent's subscription,
    /// once their index differs from that of the request or the wait times out.
    fn read_health(&self, request: HealthRequest) -> BoxFuture<'_, HealthRead>;
}

/// A read of a service's health that need not be consistent.
#[derive(Debug)]
pub struct HealthRequest {
    /// The service.
    pub service: ServiceName,
    /// The caller's token.
    pub token: Option<TokenSecret>,
    /// The Raft index of a blocking query, which is not zero.
    pub index: Option<Index>,
    /// Maximum time to block.
    pub wait: Duration,
    /// Whether the read is `?cached`, and so is answered even while no server has a leader.
    pub is_cached: bool,
}

/// The result of [`ReadCache::read_health`].
#[derive(Debug)]
pub enum HealthRead {
    /// A state with just the instances that the token may read.
    Served(Arc<State>, ReadMeta),
    /// The read must go to the servers, for the rest of its wait.
    Declined,
    /// The token has changed or is invalid, so the read must go to the servers without blocking.
    TokenChanged,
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
