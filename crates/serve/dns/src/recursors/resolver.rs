//! Tries the recursors in order, sharing one lookup among concurrent clients with the same
//! question.
//!
//! Recursors are not interchangeable: the first may know internal names for which a later, public
//! one answers NXDOMAIN. So a recursor is moved to the end of the order only while it is
//! unresponsive, and answers from any recursor but the first get short TTLs.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{FutureExt as _, Shared};
use hickory_proto::op::Message;
use hickory_proto::rr::RData;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use rand::seq::SliceRandom as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use herald_runtime::metrics::metrics;
use herald_runtime::task::Tasks;
use herald_types::Transport;

use super::cache::{self, Cache};
use super::exchange::Request;
use super::server::Server;
use crate::config::options::{RecursorOptions, Strategy};
use crate::wire::edns::EdeCode;
use crate::wire::response;

/// Maximum TTL of a negative answer from a fallback, which is any recursor but the first.
const FALLBACK_MAX_NEGATIVE_TTL: Duration = Duration::from_secs(5);
/// Maximum TTL of a fallback's records. A fallback may return public addresses for a name that the
/// first recursor resolves to internal ones.
const FALLBACK_MAX_TTL: Duration = Duration::from_secs(30);

metrics! {
    /// The metrics of the recursors.
    pub(super) struct RecursorMetrics {
        lookups: Counter[outcome] = "dns_recursor_lookups",
            "Lookups of names that are resolved through the recursors, by outcome";
        timeouts: Counter = "dns_recursor_timeouts", "Queries to a recursor that timed out";
    }
}

/// The result of a lookup in flight.
type Lookup = Shared<oneshot::Receiver<Message>>;

/// A recursor in the order of one lookup.
struct Candidate {
    server: Arc<Server>,
    /// Whether it is not the first in the strategy's order. It remains a fallback even while it is
    /// tried first because the others are unresponsive.
    is_fallback: bool,
}

/// The recursors of one configuration, and their cached answers.
#[derive(derive_more::Debug)]
pub(super) struct Resolver {
    pub(super) options: RecursorOptions,
    #[debug(skip)]
    pub(super) cache: Cache,
    /// The counter of the lookups that the cache has answered.
    pub(super) hits: Counter,
    servers: Vec<Arc<Server>>,
    /// The lookups in flight. Their number is bounded, because each holds a permit of the semaphore
    /// `in_flight`, a parameter of `resolve`.
    #[debug(skip)]
    lookups: Mutex<HashMap<Request, Lookup>>,
    metrics: RecursorMetrics,
    tasks: Tasks,
}

impl Resolver {
    pub(super) fn new(options: &RecursorOptions, metrics: RecursorMetrics, tasks: &Tasks) -> Self {
        let server = |address: &SocketAddr| Arc::new(Server::new(*address, options.timeout, tasks));
        let hits = metrics.lookups.with(["cached"]).clone();
        Self {
            options: options.clone(),
            cache: Cache::new(options.cache_entries),
            hits,
            servers: options.addresses.iter().map(server).collect(),
            lookups: Mutex::default(),
            metrics,
            tasks: tasks.clone(),
        }
    }

    /// Answers `request` from the cache or a recursor. The response is SERVFAIL if no recursor
    /// returns NOERROR or NXDOMAIN, or if `in_flight` has no permit left.
    pub(super) async fn resolve(
        self: &Arc<Self>,
        request: Request,
        transport: Transport,
        in_flight: &Arc<Semaphore>,
    ) -> Message {
        let count = |outcome| self.metrics.lookups.with([outcome]).inc();
        let failure = || response::servfail(EdeCode::NoReachableAuthority);

        // Check the cache before taking a permit, so that cached names are answered during an
        // outage.
        if let Some(cached) = self.cache.get(&request) {
            self.hits.inc();
            return cached;
        }
        // Fail fast instead of queueing behind a dead recursor.
        let Ok(permit) = Arc::clone(in_flight).try_acquire_owned() else {
            count("busy");
            return failure();
        };

        // The limit counts waiting queries, so a query that joins a lookup in flight holds its own
        // permit until the answer arrives.
        let (lookup, _permit) = self.join(request, transport, permit);
        let message = lookup.await.unwrap_or_else(|_| failure());
        let is_answered = response::is_conclusive(&message);
        count(if is_answered { "answered" } else { "failed" });
        message
    }

    /// If a lookup of `request` is in flight, returns that lookup and hands `permit` back.
    /// Otherwise starts a new lookup, which keeps the permit. The lookup runs to completion even if
    /// the client gives up, so that a retry finds the answer in the cache.
    fn join(
        self: &Arc<Self>,
        request: Request,
        transport: Transport,
        permit: OwnedSemaphorePermit,
    ) -> (Lookup, Option<OwnedSemaphorePermit>) {
        let mut lookups = self.lookups.lock();
        // Join a lookup instead of repeating it: many identical queries in flight would make it
        // easier to forge a response (RFC 5452 §5).
        if let Some(lookup) = lookups.get(&request) {
            return (lookup.clone(), Some(permit));
        }

        let (sender, receiver) = oneshot::channel();
        let lookup = receiver.shared();
        lookups.insert(request.clone(), lookup.clone());
        let resolver = Arc::clone(self);
        self.tasks.spawn(async move {
            let message = resolver.query_in_order(&request, transport).await;
            // A cacheable result is already in the cache, so a client that arrives too late to join
            // this lookup finds it there.
            resolver.lookups.lock().remove(&request);
            // All clients may have given up, so a failed send is not an error.
            let _ = sender.send(message);
            drop(permit);
        });
        (lookup, None)
    }

    /// Queries the recursors one by one until one returns NOERROR or NXDOMAIN, and caches that
    /// answer. Returns SERVFAIL if none does.
    async fn query_in_order(&self, request: &Request, transport: Transport) -> Message {
        let mut failure = response::servfail(EdeCode::NoReachableAuthority);
        for Candidate { server, is_fallback } in self.order() {
            match server.query(request, transport).await {
                Ok(mut message) if response::is_conclusive(&message) => {
                    // herald only relays this answer, so neither the recursor's AA bit nor its
                    // transaction signature applies.
                    message.metadata.authoritative = false;
                    message.signature = None;
                    self.limit_ttls(request, &mut message, is_fallback);
                    self.cache.insert(request, &message);
                    return message;
                }
                // Pass on the recursor's extended error, such as a bad signature, which is more
                // informative than herald's own.
                Ok(message) if !response::extended_errors(&message).is_empty() => {
                    failure.edns = message.edns;
                }
                Err(error) if error.kind() == ErrorKind::TimedOut => {
                    self.metrics.timeouts.inc();
                }
                Ok(_) | Err(_) => {}
            }
        }
        failure
    }

    /// Lists the recursors with the unresponsive ones last.
    fn order(&self) -> Vec<Candidate> {
        let mut servers = self.servers.clone();
        if self.options.strategy == Strategy::Random {
            servers.shuffle(&mut rand::rng());
        }

        // The strategy's order holds within each group.
        let (unresponsive, responsive): (Vec<_>, Vec<_>) = servers
            .into_iter()
            .enumerate()
            .map(|(position, server)| Candidate { server, is_fallback: position > 0 })
            .partition(|candidate| candidate.server.is_unresponsive());
        responsive.into_iter().chain(unresponsive).collect()
    }

    /// Caps the TTLs in the message itself, so that the limits also apply to clients' caches.
    fn limit_ttls(&self, request: &Request, message: &mut Message, is_fallback: bool) {
        let mut max_ttl = self.options.max_ttl;
        let mut max_negative_ttl = self.options.max_negative_ttl;
        if is_fallback {
            max_ttl = max_ttl.min(FALLBACK_MAX_TTL);
            max_negative_ttl = max_negative_ttl.min(FALLBACK_MAX_NEGATIVE_TTL);
        }

        let is_negative = cache::is_negative(request, message);
        // The SOA in the authority section decides how long a negative answer is cached.
        let max_authority_ttl = if is_negative { max_negative_ttl } else { max_ttl };
        let sections = [
            (&mut message.answers, max_ttl),
            (&mut message.authorities, max_authority_ttl),
            (&mut message.additionals, max_ttl),
        ];
        for (records, limit) in sections {
            let limit_seconds = u32::try_from(limit.as_secs()).unwrap_or(u32::MAX);
            for record in records {
                record.ttl = record.ttl.min(limit_seconds);
                if is_negative && let RData::SOA(soa) = &record.data {
                    // The TTL of a negative answer is also limited by the SOA's minimum field
                    // (RFC 2308 §5).
                    record.ttl = record.ttl.min(soa.minimum);
                }
            }
        }
    }
}
