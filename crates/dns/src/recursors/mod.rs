//! Resolves names outside herald's zones through the recursors. All of it runs on the slow path.
//!
//! `resolver` decides whom to ask, `cache` keeps the answers, `server` knows whether a recursor is
//! silent, and `exchange` has the sockets.

mod cache;
mod exchange;
mod resolver;
mod server;

use std::sync::{Arc, Mutex, MutexGuard};

use hickory_proto::op::Message;
use tokio::sync::Semaphore;

use herald_base::metrics::Metrics;
use herald_base::task::Tasks;

use self::exchange::Request;
use self::resolver::{Figures, Resolver};
use super::handler::Transport;
use crate::config::options::RecursorOptions;
use crate::wire::edns::Code;
use crate::wire::response;

/// The way to the recursors. Clones share the cache and the bound.
#[derive(Clone, Debug)]
pub struct Recursors {
    /// Made by the first query, and again after a reload has changed the options.
    resolver: Arc<Mutex<Option<Arc<Resolver>>>>,
    in_flight: Arc<Semaphore>,
    figures: Figures,
    tasks: Tasks,
}

impl Recursors {
    /// Allows `in_flight_max` queries to wait for recursors at a time. Lookups and probes run in `tasks`.
    pub fn new(in_flight_max: usize, metrics: &Metrics, tasks: &Tasks) -> Self {
        Self {
            resolver: Arc::default(),
            in_flight: Arc::new(Semaphore::new(in_flight_max)),
            figures: Figures::new(metrics),
            tasks: tasks.clone(),
        }
    }

    /// Forgets all cached answers.
    pub fn flush(&self) {
        if let Some(resolver) = &*self.current() {
            resolver.cache.clear();
        }
    }

    /// Answers `query` from the cache or a recursor: NOERROR, NXDOMAIN, or SERVFAIL if none has either.
    pub(super) async fn resolve(
        &self,
        query: &Message,
        transport: Transport,
        options: &RecursorOptions,
    ) -> Message {
        let Some(request) = Request::new(query) else {
            return response::failure(Code::Other);
        };
        let resolver = self.resolver(options);
        resolver.resolve(request, transport, &self.in_flight).await
    }

    fn resolver(&self, options: &RecursorOptions) -> Arc<Resolver> {
        let mut current = self.current();
        current.take_if(|resolver| resolver.options != *options);
        let new = || Arc::new(Resolver::new(options, self.figures.clone(), &self.tasks));
        Arc::clone(current.get_or_insert_with(new))
    }

    fn current(&self) -> MutexGuard<'_, Option<Arc<Resolver>>> {
        self.resolver.lock().expect("no holder of this lock panics")
    }
}
