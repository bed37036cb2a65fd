//! Resolves names outside herald's zones by forwarding them to the configured name servers, the
//! recursors. All of it runs on the slow path, that is, in tokio tasks and not on the UDP worker
//! threads.
//!
//! The submodule `resolver` picks the recursor, `cache` stores the answers, `server` tracks whether
//! a recursor is responsive, and `exchange` does the socket I/O.

mod cache;
mod exchange;
mod resolver;
mod server;

use std::sync::Arc;

use hickory_proto::op::Message;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use herald_base::metrics::Metrics;
use herald_base::task::Tasks;

use self::exchange::Request;
use self::resolver::{RecursorMetrics, Resolver};
use super::handler::Transport;
use crate::config::options::RecursorOptions;
use crate::wire::edns::EdeCode;
use crate::wire::response;

/// A handle to the recursors. Clones share the cache and the concurrency limit.
#[derive(Clone, Debug)]
pub struct Recursors {
    /// Created by the first query, and again after a reload changes the options.
    resolver: Arc<Mutex<Option<Arc<Resolver>>>>,
    in_flight: Arc<Semaphore>,
    metrics: RecursorMetrics,
    tasks: Tasks,
}

impl Recursors {
    /// Creates a handle that lets `max_in_flight` queries wait for recursors at once. Lookups, and
    /// the probes of unresponsive recursors, run in `tasks`.
    pub fn new(max_in_flight: usize, metrics: &Metrics, tasks: &Tasks) -> Self {
        Self {
            resolver: Arc::default(),
            in_flight: Arc::new(Semaphore::new(max_in_flight)),
            metrics: RecursorMetrics::new(metrics),
            tasks: tasks.clone(),
        }
    }

    /// Clears the cache.
    pub fn flush(&self) {
        if let Some(resolver) = &*self.resolver.lock() {
            resolver.cache.clear();
        }
    }

    /// Answers `query` from the cache or a recursor. The response is NOERROR or NXDOMAIN if a
    /// recursor returned one of those, and SERVFAIL otherwise.
    pub(super) async fn resolve(
        &self,
        query: &Message,
        transport: Transport,
        options: &RecursorOptions,
    ) -> Message {
        let Some(request) = Request::new(query) else {
            return response::servfail(EdeCode::Other);
        };
        let resolver = self.resolver(options);
        resolver.resolve(request, transport, &self.in_flight).await
    }

    /// Returns the resolver for `options`, and creates it if necessary.
    fn resolver(&self, options: &RecursorOptions) -> Arc<Resolver> {
        let mut current = self.resolver.lock();
        // The cached answers and the health state belong to the old recursors, so a change of the
        // options replaces the whole resolver.
        current.take_if(|resolver| resolver.options != *options);
        let create = || Arc::new(Resolver::new(options, self.metrics.clone(), &self.tasks));
        Arc::clone(current.get_or_insert_with(create))
    }
}
