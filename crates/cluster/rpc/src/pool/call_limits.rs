//! Limits the number of concurrent calls from one pool to each server.
//!
//! An agent calls servers for its own work, and on behalf of its callers: the clients of its API.
//!
//! **Invariant**: a call waits only for calls that end soon, never for a blocking query.
//! **Invariant**: an agent's own calls never wait for those of its callers.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{CallError, PoolConfig};

/// Maximum number of an agent's own blocking queries at one server. The queries that keep the
/// agent's cache and tokens up to date stay below this number, unless the agent watches thousands
/// of names in each of several datacenters.
const MAX_OWN_BLOCKING_QUERIES: usize = 40_000;

/// The kind of call that a pool makes, which determines its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallClass {
    /// A caller's call that ends soon. Beyond [`PoolConfig::max_calls`], it waits.
    Short,
    /// A caller's blocking query. Beyond [`PoolConfig::max_blocking_queries`], it fails.
    Blocking,
    /// Like `Short`, for the agent's own work.
    OwnShort,
    /// Like `Blocking`, for the agent's own work. Its limit is fixed.
    OwnBlocking,
}

impl CallClass {
    /// Returns whether the agent makes the call for its own work.
    pub(super) fn is_own(self) -> bool {
        matches!(self, Self::OwnShort | Self::OwnBlocking)
    }

    fn is_blocking(self) -> bool {
        matches!(self, Self::Blocking | Self::OwnBlocking)
    }
}

/// One semaphore per server, each with the same number of permits.
#[derive(Debug)]
pub(super) struct CallLimits {
    pub(super) class: CallClass,
    max_calls: usize,
    servers: Mutex<HashMap<SocketAddr, Arc<Semaphore>>>,
}

impl CallLimits {
    /// Creates the limits for calls of `class`.
    pub(super) fn new(class: CallClass, config: &PoolConfig) -> Self {
        let max_calls = match class {
            CallClass::Short | CallClass::OwnShort => config.max_calls,
            CallClass::Blocking => config.max_blocking_queries,
            CallClass::OwnBlocking => MAX_OWN_BLOCKING_QUERIES,
        };
        Self { class, max_calls, servers: Mutex::default() }
    }

    /// Returns a permit for a call to `server`. At the limit, a short call waits for a permit, and
    /// a blocking query fails.
    ///
    /// # Errors
    /// [`CallError::TooManyQueries`].
    pub(super) async fn acquire(
        &self,
        server: SocketAddr,
    ) -> Result<OwnedSemaphorePermit, CallError> {
        let permits = self.for_server(server);
        let permit = if self.class.is_blocking() {
            permits.try_acquire_owned().ok()
        } else {
            // This fails only if the semaphore is closed, which it never is.
            permits.acquire_owned().await.ok()
        };
        permit.ok_or(CallError::TooManyQueries { limit: self.max_calls })
    }

    fn for_server(&self, server: SocketAddr) -> Arc<Semaphore> {
        let mut servers = self.servers.lock();
        if let Some(permits) = servers.get(&server) {
            return Arc::clone(permits);
        }
        // A semaphore that nobody holds or awaits can be recreated when needed.
        servers.retain(|_, permits| Arc::strong_count(permits) > 1);
        let permits = Arc::new(Semaphore::new(self.max_calls));
        servers.insert(server, Arc::clone(&permits));
        permits
    }
}
