//! Limits the number of concurrent calls from one pool to each server.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Semaphore;

/// One semaphore per server, each with the same number of permits.
#[derive(Debug)]
pub(super) struct CallLimits {
    max_streams: usize,
    servers: Mutex<HashMap<SocketAddr, Arc<Semaphore>>>,
}

impl CallLimits {
    /// Creates limits with the given number of permits per server.
    pub(super) fn new(max_streams: usize) -> Self {
        Self {
            max_streams,
            servers: Mutex::default(),
        }
    }

    /// Returns the semaphore for `server`.
    pub(super) fn for_server(&self, server: SocketAddr) -> Arc<Semaphore> {
        let mut servers = self.servers.lock();
        if let Some(permits) = servers.get(&server) {
            return Arc::clone(permits);
        }
        // A semaphore that nobody holds or awaits can be recreated when needed.
        servers.retain(|_, permits| Arc::strong_count(permits) > 1);
        let permits = Arc::new(Semaphore::new(self.max_streams));
        servers.insert(server, Arc::clone(&permits));
        permits
    }
}
