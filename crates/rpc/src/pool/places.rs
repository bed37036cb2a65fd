//! Bounds how many calls of one kind are under way to each server.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::Semaphore;

/// Places for calls, as many at each server.
#[derive(Debug)]
pub(super) struct Places {
    streams_max: usize,
    servers: Mutex<HashMap<SocketAddr, Arc<Semaphore>>>,
}

impl Places {
    /// `streams_max` places at each server.
    pub(super) fn new(streams_max: usize) -> Self {
        Self {
            streams_max,
            servers: Mutex::default(),
        }
    }

    /// Those at one server.
    pub(super) fn at(&self, server: SocketAddr) -> Arc<Semaphore> {
        let servers = self.servers.lock();
        let mut servers = servers.unwrap_or_else(PoisonError::into_inner);
        if let Some(places) = servers.get(&server) {
            return Arc::clone(places);
        }
        // Places that no task has or waits for are as good as new ones.
        servers.retain(|_, places| Arc::strong_count(places) > 1);
        let places = Arc::new(Semaphore::new(self.streams_max));
        servers.insert(server, Arc::clone(&places));
        places
    }
}
