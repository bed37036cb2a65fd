//! What DNS needs from the rest of the agent, which implements these traits.
//!
//! **Invariant**: a query that is answered from memory calls none of these methods, apart from a
//! worker's first query for a remote datacenter.

use std::any::Any;
use std::fmt::Debug;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;

use herald_runtime::task::Tasks;
use herald_store::partial::{AbsentNames, CatalogKey, Presence};
use herald_store::{QueryInstances, Reader, Writer};
use herald_types::Datacenter;

/// The servers of this and other datacenters. DNS limits each call with its own deadline, and drops
/// the future when that has passed.
pub trait Cluster: Debug + Send + Sync {
    /// Returns this agent's datacenter.
    fn datacenter(&self) -> &Datacenter;

    /// Waits until this server's state has caught up with the leader's. Fails on a client agent.
    fn catch_up(&self) -> UpstreamFuture<'_, ()>;

    /// Executes a prepared query with the DNS token. Returns `None` if there is no such query.
    fn execute_query<'a>(
        &'a self,
        call: &'a PreparedQueryCall,
    ) -> UpstreamFuture<'a, Option<QueryInstances>>;

    /// Lists the datacenters that the servers know, including this one.
    fn list_datacenters(&self) -> UpstreamFuture<'_, Vec<Datacenter>>;

    /// Waits until the failover lists have been fetched once. A service's failover list names the
    /// datacenters that DNS tries while the service has no usable local instance. On a server,
    /// which always has the lists, this returns immediately.
    fn load_failovers(&self) -> BoxFuture<'_, ()>;

    /// Starts a cache that fills `catalog` from a remote datacenter, until `tasks` are stopped.
    ///
    /// # Errors
    /// [`UpstreamError::NoPathToDatacenter`] if this server has no route to the datacenter.
    fn start_cache(
        &self,
        datacenter: &Datacenter,
        catalog: RemoteCatalog,
        tasks: &Tasks,
    ) -> Result<Arc<dyn NameCache>, UpstreamError>;
}

/// Fills a partial catalog with the names that are looked up, and keeps them up to date.
///
/// `Any` lets the agent recover its own type from [`crate::Datacenters::cache`].
pub trait NameCache: Any + Debug + Send + Sync {
    /// Finds out whether a name exists. If it does, it is in the catalog when this returns.
    fn fetch(&self, key: CatalogKey, mode: FetchMode) -> UpstreamFuture<'_, Presence>;

    /// Returns the number of cached entries, including the service `consul`, which is always
    /// cached.
    fn count(&self) -> usize;

    /// Returns the names that were fetched with [`FetchMode::Watched`] and do not exist.
    fn absent(&self) -> &AbsentNames;
}

/// A call to the upstream that is in flight.
pub type UpstreamFuture<'a, T> = BoxFuture<'a, Result<T, UpstreamError>>;

/// Why a call to the upstream failed. No state has changed, and a retry is safe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UpstreamError {
    /// Too many uncached names are being fetched.
    #[error("too many uncached names are being fetched")]
    Busy,
    /// The agent is stopping.
    #[error("agent is stopping")]
    Stopping,
    /// The datacenter is unknown, perhaps because it no longer exists.
    #[error("no path to the datacenter")]
    NoPathToDatacenter,
    /// No server responded, or a server refused the call.
    #[error("the call to the servers failed")]
    CallFailed,
    /// A server responded with data that the catalog rejects.
    #[error("invalid response from a server")]
    InvalidResponse,
}

/// How [`NameCache::fetch`] looks up a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FetchMode {
    /// A cached result is enough. If the name does not exist, the cache says so only while a server
    /// confirms it.
    Cached,
    /// The result must reflect the leader's state at the time of the call.
    Fresh,
    /// Like `Cached`, but a name that does not exist is cached like one that does.
    Watched,
}

/// The empty catalog of a remote datacenter, for [`Cluster::start_cache`] to fill.
#[derive(derive_more::Debug)]
pub struct RemoteCatalog {
    /// The catalog's only writer.
    pub writer: Writer,
    /// Reads what `writer` writes.
    pub reader: Reader,
    /// To be called for each response of a server, with the time since that server last heard from
    /// its leader.
    #[debug(skip)]
    pub on_contact: Box<dyn Fn(Duration) + Send + Sync>,
}

/// A request to execute a prepared query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreparedQueryCall {
    /// The name or ID of the query.
    pub name: String,
    /// The address of the DNS client, which replaces `_ip` in the query's `Near` field.
    pub client: IpAddr,
    /// The datacenter in which the prepared query is defined.
    pub datacenter: Datacenter,
    /// The name of this agent's node.
    pub agent: String,
    /// Whether the result of this call must reflect the leader's state.
    pub fresh: bool,
    /// Whether DNS may fall back to a second call without `fresh` if this call is `fresh` and
    /// fails.
    pub(super) allow_stale: bool,
}
