//! Answers queries in place from the catalog's views, which are immutable snapshots of one service
//! or node each. This module routes each query, and sets the RCODE and flags. It usually runs on a
//! worker: a thread that must never wait. A query that needs waiting or a long scan is handed to
//! the slow path, which runs on tokio.
//!
//! `wire::question` decodes the query, and the submodule `query_name` parses its name. The
//! submodule `instances` finds a service's instances, and `records` writes the answer over the
//! query. Nothing here locks or waits, and nothing allocates once the queried names are cached. The
//! submodule `remote` answers from another datacenter's views, and `dispatch` picks out the queries
//! that go to the recursors, to the CNAME resolver or to the code that serves zone transfers.
//!
//! **Invariant**: an accepted query always gets a reply.

mod buffers;
pub(crate) mod cache;
mod completeness;
mod dispatch;
mod errors;
mod exchange;
pub(crate) mod instances;
mod lookups;
pub(crate) mod partial;
pub(crate) mod partial_answer_log;
pub mod precompute;
pub(crate) mod prepared;
pub(crate) mod query_name;
pub(crate) mod records;
mod remote;
pub(crate) mod restriction;
mod sources;
mod staleness;
pub(crate) mod state;

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;

use herald_dns_tap::Tap;
use herald_types::Datacenter;

use self::errors::error_header;
use self::exchange::Exchange;
use self::prepared::PreparedQuestion;
use self::query_name::{DatacenterMatch, QueryName};
use self::records::{node, reverse, service, zone};
use self::restriction::Access;
pub use self::sources::Sources;
use self::staleness::Staleness;
use self::state::{Outcome, QueryState, WhenEmpty, WorkerState};
use super::handler::{Action, Handler, QuerySummary, ReceivedQuery};
use crate::config::settings::{Settings, Zone, ZoneMatch};
use crate::upstream::freshness::Freshness;
use crate::upstream::remote_dc::RemoteStates;
use crate::upstream::{LookupMiss, UpstreamResults};
use crate::wire::compress::NameParts;
use crate::wire::edns::EdeCode;
use crate::wire::encode::{Rcode, rtype};
use crate::wire::message::Message;
use crate::wire::question::{CLASS_ANY, CLASS_IN, HEADER_BYTES, Packet, QuestionBuffers, decode};

/// Answers the queries of one worker or connection. It is cheap to create, and owns what it needs
/// to answer without locking or allocating: caches of catalog lookups, a random generator and
/// scratch space.
#[derive(Debug)]
pub struct Responder {
    /// Yields the agent's current settings. A reload shows as a difference from `settings`.
    latest_settings: arc_swap::Cache<Arc<ArcSwap<Settings>>, Arc<Settings>>,
    /// The settings that the caches in `state` and `remotes` were built with.
    settings: Arc<Settings>,
    freshness: Arc<Freshness>,
    tap: Tap,
    question: QuestionBuffers,
    summary: QuerySummary,
    state: WorkerState,
    remotes: RemoteStates,
}

impl Responder {
    /// Creates a responder with empty caches.
    pub fn new(sources: Sources) -> Self {
        let settings = sources.settings.load_full();
        let remotes = RemoteStates::new(sources.datacenters.clone(), sources.unencodable.clone());
        let mut state =
            WorkerState::new(sources.catalog, sources.unencodable, sources.partial_answer_log);
        state.datacenters = sources.datacenters;
        state.reset(&settings);
        Self {
            latest_settings: arc_swap::Cache::new(sources.settings),
            settings,
            freshness: sources.freshness,
            tap: sources.tap,
            question: QuestionBuffers::default(),
            summary: QuerySummary::default(),
            state,
            remotes,
        }
    }

    /// Returns the datacenter that the last query failed over to, if any.
    pub(super) fn failed_over(&self) -> Option<&Datacenter> {
        self.state.query.failed_over.as_ref()
    }

    /// Answers one query. `results` is what the slow path has fetched. It is `None` on a worker,
    /// which defers cache misses and expensive lookups to the slow path.
    fn respond(
        &mut self,
        received: &ReceivedQuery,
        buffer: &mut [u8],
        results: Option<&UpstreamResults>,
    ) -> Action {
        if !Arc::ptr_eq(self.latest_settings.load(), &self.settings) {
            self.settings = Arc::clone(self.latest_settings.load());
            self.state.reset(&self.settings);
            self.remotes.clear();
        }
        self.remotes.refresh();
        let settings = &*self.settings;
        let zone = settings.primary();

        self.summary = QuerySummary::default();
        let query_bytes = buffer.get(..received.length).unwrap_or_default();
        self.state.start_query(query_bytes, results);

        let packet = decode(buffer, received.length, &mut self.question);
        let edns = self.question.edns.as_ref();
        let edns_size = edns.map(|edns| edns.size);
        let max_bytes = received.max_answer_bytes(edns_size, settings).into();
        // A rejected packet has no usable question to echo, so its reply ends after the header.
        let header_only = |buffer: &mut [u8], rcode| {
            let mut message = Message::new(buffer, settings, zone, HEADER_BYTES, max_bytes, edns);
            Action::Send(message.finish(error_header(rcode), edns, &[]))
        };
        let query = match packet {
            Packet::Query(query) => query,
            Packet::Ignored => return Action::Drop,
            Packet::Malformed => return header_only(buffer, Rcode::FormErr),
            Packet::OtherOpcode => return header_only(buffer, Rcode::NotImp),
            Packet::Empty => return header_only(buffer, Rcode::Refused),
        };

        let exchange = Exchange {
            settings,
            freshness: &self.freshness,
            name: &self.question.name,
            edns,
            query,
            received,
            max_bytes,
            results,
        };
        let tentative = exchange.reply(&mut self.state, &mut self.remotes, buffer);
        let action = exchange.check_misses(&mut self.state, buffer, tentative);
        self.summary = summarize(query.qtype, &self.state.query, action);

        // Answers have RA (recursion available) set whenever recursors are configured. Clear it for
        // a client that may not use them.
        if settings.has_recursors() && !exchange.may_recurse() {
            dispatch::deny_recursion(buffer, action);
        }
        match self.state.query.pending_alias {
            None => action,
            Some(target) => exchange.dispatch_alias(buffer, action, target),
        }
    }
}

/// Collects what the metrics record about a query that has resulted in `action`.
#[inline]
fn summarize(qtype: u16, query: &QueryState, action: Action) -> QuerySummary {
    QuerySummary {
        qtype: Some(qtype),
        stale: query.stale,
        // If the query goes to the slow path, this answer is discarded and must not be counted.
        partial: query.is_partial && action != Action::SlowPath,
        failed_over: query.failed_over.is_some(),
        guarded: query.guard.is_some(),
        step: query.step,
    }
}

impl Handler for Responder {
    fn handle(&mut self, received: &ReceivedQuery, buffer: &mut [u8]) -> Action {
        self.respond(received, buffer, None)
    }

    fn handle_with_upstream(
        &mut self,
        received: &ReceivedQuery,
        buffer: &mut [u8],
        results: &UpstreamResults,
    ) -> Action {
        self.respond(received, buffer, Some(results))
    }

    fn take_miss(&mut self) -> Option<LookupMiss> {
        self.state.query.miss.take()
    }

    fn summary(&self) -> QuerySummary {
        self.summary
    }
}

impl Exchange<'_> {
    /// Routes the query by its type and its zone, and answers it if that is possible here.
    fn reply(
        &self,
        state: &mut WorkerState,
        remotes: &mut RemoteStates,
        buffer: &mut [u8],
    ) -> Action {
        // RFC 6891 §6.1.3: "If a responder does not implement the VERSION level of the request,
        // then it MUST respond with RCODE=BADVERS."
        if self.edns.is_some_and(|edns| edns.version > 0) {
            return self.reject(buffer, Rcode::BadVers);
        }
        if !matches!(self.query.class, CLASS_IN | CLASS_ANY) {
            return self.reject(buffer, Rcode::Refused);
        }

        match self.settings.match_zone(self.name) {
            zone_match
                if matches!(self.query.qtype, rtype::SOA | rtype::AXFR | rtype::IXFR)
                    && self.is_for_primary(state, zone_match) =>
            {
                Action::Transfer
            }
            // Only the `Transfer` arm above serves zone transfers, and only for the zone that the
            // `domain` setting names.
            _ if matches!(self.query.qtype, rtype::AXFR | rtype::IXFR) => {
                self.reject(buffer, Rcode::Refused)
            }
            ZoneMatch::External => self.forward(buffer),
            // Static zones are answered on the slow path.
            ZoneMatch::Static => Action::SlowPath,
            ZoneMatch::Catalog(zone) if matches!(self.settings.access, Access::Unavailable) => {
                self.answer_without_token(state, buffer, zone)
            }
            ZoneMatch::Catalog(zone) => self.answer_catalog(state, remotes, buffer, zone),
            ZoneMatch::Reverse(zone) => self.answer_reverse(state, buffer, zone),
        }
    }

    /// Returns `action`, unless the answer was built while a name that it depends on was missing
    /// from memory. Such an answer is discarded: the query goes to the slow path or gets SERVFAIL.
    fn check_misses(&self, state: &mut WorkerState, buffer: &mut [u8], action: Action) -> Action {
        let is_name_missing = matches!(state.query.miss, Some(LookupMiss::Name { .. }));
        // Answers given before the catalog is loaded do not depend on it.
        if !self.freshness.is_loaded() || !(is_name_missing || state.query.lost_confirmed_name) {
            return action;
        }

        // Restore the query, which the reply overwrote: the slow path or the SERVFAIL needs it.
        for (target, byte) in buffer.iter_mut().zip(&state.completeness.saved_query) {
            *target = *byte;
        }

        // Fetching again cannot help if there is no upstream (no server to ask), or if a server
        // already confirmed the name and the name was then evicted from this agent's cache. The
        // second case is the only way to get here without `is_name_missing`.
        let is_fetch_futile =
            self.results.is_some_and(|results| results.no_upstream) || !is_name_missing;
        if !is_fetch_futile {
            return Action::SlowPath;
        }

        // Whether the name exists is still unknown, so answer SERVFAIL, never NXDOMAIN.
        state.query.miss = None;
        state.query.stale = false;
        self.fail(state, buffer, self.settings.primary(), EdeCode::NotReady)
    }

    /// Answers a name in a catalog zone, from the datacenter that the name refers to or fails over
    /// to.
    fn answer_catalog(
        &self,
        state: &mut WorkerState,
        remotes: &mut RemoteStates,
        buffer: &mut [u8],
        zone: &Zone,
    ) -> Action {
        let zone_start = self.name.label_count() - zone.label_count;
        let (query_name, datacenter_match) = QueryName::parse(self.name, zone_start, self.settings);
        state.query.when_empty = match (datacenter_match, query_name) {
            (DatacenterMatch::Remote, _) => {
                return self.answer_remote(state, remotes, buffer, zone, query_name);
            }
            (_, QueryName::PreparedQuery { .. }) => {
                return self.answer_prepared(state, buffer, zone, query_name, None);
            }
            // `when_empty` says what to do if the service has no eligible instance; `Deny` means a
            // negative answer. Only a name without a datacenter label may fail over. A name with
            // the label of the local datacenter is always answered locally.
            (DatacenterMatch::Unspecified, _) => WhenEmpty::FailOver,
            (DatacenterMatch::Local, _) => WhenEmpty::Deny,
        };

        let action = self.answer_local(state, buffer, zone, query_name);
        // `take` resets `when_empty` to `Deny`, so that the query fails over only once.
        if action == Action::FailOver
            && let WhenEmpty::Deferred(Some(failover)) = std::mem::take(&mut state.query.when_empty)
        {
            return self.fail_over(state, remotes, buffer, zone, query_name, &failover);
        }
        action
    }

    /// Answers from the catalog in `state`. Returns [`Action::FailOver`] only if
    /// `state.query.when_empty` allows it.
    fn answer_local(
        &self,
        state: &mut WorkerState,
        buffer: &mut [u8],
        zone: &Zone,
        query_name: QueryName,
    ) -> Action {
        let zone_start = self.name.label_count() - zone.label_count;
        let staleness = match query_name {
            // An `addr` name encodes the address that it resolves to, so it is never stale.
            QueryName::Address(_) => Staleness::Usable(Duration::ZERO),
            _ => self.staleness(state),
        };
        let age = match staleness {
            Staleness::Usable(age) => age,
            Staleness::NotReady if !query_name.needs_catalog() => Duration::ZERO,
            // The slow path waits until the catalog is first loaded.
            Staleness::NotReady if self.results.is_none() => return Action::SlowPath,
            Staleness::NotReady => return self.fail(state, buffer, zone, EdeCode::NotReady),
            Staleness::NeedsLeader => return Action::SlowPath,
            Staleness::Unusable(code) => return self.fail(state, buffer, zone, code),
        };

        // In a new cluster, `withhold_denial` takes back an NXDOMAIN for a service that may not be
        // registered yet. It needs a copy of the query, which the reply overwrites.
        let saved_query =
            self.may_be_unregistered(query_name).then(|| buffer[..self.received.length].to_vec());
        let mut message = self.message(buffer, zone);
        message.reuse_question(self.name, zone_start);
        let Some(outcome) = self.answer_name(state, &mut message, query_name) else {
            let is_deferred = matches!(state.query.when_empty, WhenEmpty::Deferred(_));
            return if is_deferred { Action::FailOver } else { Action::SlowPath };
        };

        if state.query.is_scoped {
            return self.finish_scoped(state, &mut message, outcome, age);
        }
        if outcome.rcode == Rcode::NxDomain
            && let Some(query) = &saved_query
        {
            return self.withhold_denial(state, buffer, zone, query);
        }
        self.finish(state, &mut message, outcome, age)
    }

    /// Writes the records for `query_name`. Returns `None`, having written nothing, if the slow
    /// path or another datacenter must answer.
    fn answer_name(
        &self,
        state: &mut WorkerState,
        message: &mut Message<'_>,
        query_name: QueryName,
    ) -> Option<Outcome> {
        let context = self.context();
        let outcome = match query_name {
            QueryName::Apex => zone::answer_apex(&context, state, message),
            QueryName::NameServer => zone::answer_name_server(&context, state, message),
            QueryName::EmptyNonTerminal => {
                zone::write_negative(message, Rcode::NoError, NameParts::Question)
            }
            QueryName::Missing => zone::write_negative(message, Rcode::NxDomain, NameParts::Apex),
            QueryName::Address(ip) => zone::answer_address(&context, message, self.name, ip),
            QueryName::Node { labels } => node::answer(&context, state, message, self.name, labels),
            QueryName::Service(query) => {
                return service::answer(&context, state, message, self.name, query);
            }
            QueryName::PreparedQuery { labels } => {
                // Behind a resolver, the EDNS client subnet (RFC 7871) locates the client better
                // than the source address.
                let subnet = self.edns.and_then(|edns| edns.subnet?.address());
                let question = PreparedQuestion {
                    name: self.name,
                    labels,
                    client: subnet.unwrap_or(self.received.source.ip()),
                    // A worker has no results, so it leaves the query to the slow path.
                    results: self.results?,
                };
                return prepared::answer(&context, state, message, &question);
            }
        };
        Some(outcome)
    }

    /// Answers a name below `arpa.` from the catalog, or forwards it to the recursors.
    fn answer_reverse(&self, state: &mut WorkerState, buffer: &mut [u8], zone: &Zone) -> Action {
        let may_recurse = self.may_recurse();
        if may_recurse && reverse::is_for_recursors(self.name, zone, self.query.qtype) {
            return Action::Forward;
        }

        // The query name is not in a catalog zone, so the names in the answer's records go under
        // the zone of the `domain` setting.
        let primary = self.settings.primary();
        let age = match self.staleness(state) {
            Staleness::Usable(age) => age,
            Staleness::NotReady if self.results.is_none() => return Action::SlowPath,
            Staleness::NotReady => return self.fail(state, buffer, primary, EdeCode::NotReady),
            Staleness::NeedsLeader => return Action::SlowPath,
            Staleness::Unusable(code) => return self.fail(state, buffer, primary, code),
        };

        let context = self.context();
        let mut message = self.message(buffer, primary);
        match reverse::answer(&context, state, &mut message, self.name, zone, may_recurse) {
            Some(outcome) => self.finish(state, &mut message, outcome, age),
            // The catalog does not own this address, but a recursor may know it.
            None => self.forward(buffer),
        }
    }
}
