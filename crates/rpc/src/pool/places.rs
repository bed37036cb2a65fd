//! Limits the number of concurrent calls of one kind to each server.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::Semaphore;

/// One semaphore per server, each with the same number of permits.
#[derive(Debug)]
pub(super) struct Places {
    streams_max: usize,
    servers: Mutex<HashMap<SocketAddr, Arc<Semaphore>>>,
}

impl Places {
    /// Creates limits with the given number of permits per server.
    pub(super) fn new(streams_max: usize) -> Self {
        Self {
            streams_max,
            servers: Mutex::default(),
        }
    }

    /// Returns the semaphore for `server`.
    pub(super) fn at(&self, server: SocketAddr) -> Arc<Semaphore> {
        let servers = self.servers.lock();
        let mut servers = servers.unwrap_or_else(PoisonError::into_inner);
        if let Some(places) = servers.get(&server) {
            return Arc::clone(places);
        }
        // A semaphore that nobody holds or awaits can be recreated when needed.
        servers.retain(|_, places| Arc::strong_count(places) > 1);
        let places = Arc::new(Semaphore::new(self.streams_max));
        servers.insert(server, Arc::clone(&places));
        places
    }
}
