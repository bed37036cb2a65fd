//! Resolves names outside herald's zones by forwarding them to the configured name servers, the
//! recursors. The UDP worker threads answer most cached names themselves (`cached_answer`). The rest
//! runs on the slow path, that is, in tokio tasks.
//!
//! The submodule `resolver` picks the recursor, `cache` stores the answers, `server` tracks whether
//! a recursor is responsive, and `exchange` does the socket I/O.

mod cache;
mod cached_answer;
mod exchange;
mod resolver;
mod server;

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use hickory_proto::op::Message;
use tokio::sync::Semaphore;

use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;

use self::cache::Key;
use self::exchange::{DnssecFlags, Request};
use self::resolver::{RecursorMetrics, Resolver};
use super::handler::{ReceivedQuery, Transport};
use crate::config::options::RecursorOptions;
use crate::config::settings::Settings;
use crate::wire::edns::{EdeCode, Edns};
use crate::wire::question::{Packet, QuestionBuffers, decode};
use crate::wire::{flags, response};

/// A handle to the recursors. Clones share the cache and the concurrency limit.
#[derive(Clone, Debug)]
pub struct Recursors {
    /// Created by the first query, and again after a reload changes the options.
    resolver: Arc<ArcSwapOption<Resolver>>,
    /// Limits the number of queries that wait for a recursor.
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
        if let Some(resolver) = &*self.resolver.load() {
            resolver.cache.clear();
        }
    }

    /// Overwrites the query in `buffer` with its cached answer, and returns the answer's length.
    /// Never waits or allocates. Returns `None` if the query needs [`Recursors::resolve`].
    #[inline(never)]
    pub(super) fn answer_in_place(
        &self,
        received: &ReceivedQuery,
        buffer: &mut [u8],
        settings: &Settings,
    ) -> Option<usize> {
        let current = self.resolver.load();
        let resolver = current.as_ref()?;
        // After a reload, the cache still holds the answers of the old recursors until the slow
        // path replaces the resolver.
        if resolver.options != settings.recursors {
            return None;
        }

        let mut question = QuestionBuffers::default();
        let Packet::Query(query) = decode(buffer, received.length, &mut question) else {
            return None;
        };
        let edns = question.edns.as_ref();
        let dnssec_flags = DnssecFlags {
            dnssec_ok: edns.is_some_and(|edns| edns.dnssec_ok),
            authentic_data: buffer[flags::LOW_BYTE] & flags::AUTHENTIC_DATA != 0,
            checking_disabled: buffer[flags::LOW_BYTE] & flags::CHECKING_DISABLED != 0,
        };
        let key = Key::new(question.name.suffix(0), query.qtype, dnssec_flags)?;

        let max_bytes = received.max_answer_bytes(edns.map(|edns| edns.size), settings);
        let length = resolver.cache.try_inspect(&key, |answer, age| {
            let answer_bytes = answer.message.len() + edns.map_or(0, Edns::encoded_len);
            let has_subnet = edns.is_some_and(|edns| edns.subnet.is_some());
            // Leave these cases to the slow path, which can truncate an answer and echo a client
            // subnet.
            if answer_bytes > usize::from(max_bytes) || has_subnet {
                return None;
            }
            answer.write(buffer, query.end, edns, age, settings)
        })?;
        resolver.hits.inc();
        Some(length)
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
        // The cached answers and the health state belong to the old recursors, so a change of the
        // options replaces the whole resolver.
        loop {
            let current = self.resolver.load();
            if let Some(resolver) = current.as_ref()
                && resolver.options == *options
            {
                return Arc::clone(resolver);
            }
            let created = Resolver::new(options, self.metrics.clone(), &self.tasks);
            // Another task may have stored a resolver first. The next iteration checks whichever
            // one is stored.
            self.resolver.compare_and_swap(&current, Some(Arc::new(created)));
        }
    }
}
