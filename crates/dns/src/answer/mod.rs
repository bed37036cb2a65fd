//! Answers queries in place from the catalog's views. This module routes each query, and sets the
//! RCODE and flags.
//!
//! `question` decodes the query and `query_name` parses its name. `service`, `node`, `zone` and
//! `reverse` decide which records there are, and `encode` writes them over the query. Nothing here
//! locks or waits, and nothing allocates once the queried names are cached. `remote` answers from
//! another datacenter's views. `dispatch` picks out the queries for the recursors, the alias
//! resolver and the zone's primary.
//!
//! **Invariant**: an accepted query always gets a reply.

pub(crate) mod cache;
mod elsewhere;
mod handover;
pub(crate) mod instances;
pub(crate) mod partial;
pub(crate) mod prepared;
pub(crate) mod records;
pub(crate) mod reminders;
pub(crate) mod subject;
pub(crate) mod tools;

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use prometheus_client::metrics::counter::Counter;

use herald_store::Reader;
use herald_types::Datacenter;

use self::prepared::QueryQuestion;
use self::records::{node, reverse, service, zone};
use self::reminders::Reminders;
use self::subject::{Place, Subject};
use self::tools::{Client, Context, Memory, Tools, Verdict, WhenEmpty};
use super::handler::{self, Handler, ReceivedQuery, Reply, Transport};
use crate::config::settings::{Home, Settings, Zone};
use crate::upstream::foreign::{Datacenters, Sites};
use crate::upstream::freshness::Freshness;
use crate::upstream::{Leader, LookupMiss, UpstreamFacts};
use crate::wire::compress::NameParts;
use crate::wire::edns::{Code, Edns, Text};
use crate::wire::encode::{Conclusion, Rcode, rtype};
use crate::wire::message::Message;
use crate::wire::name::Name;
use crate::wire::question::{
    CLASS_ANY, CLASS_IN, HEADER_OCTETS, Packet, Query, QuestionBuffers, decode,
};

/// Time without leader contact after which answers are marked as stale.
const STALE_AFTER: Duration = Duration::from_secs(5);

/// Maximum number of instances that a worker scans for one answer, at about 20 per microsecond.
/// Longer scans go to the slow path, so that no name delays the others.
const SCAN_MAX: usize = 512;

/// The state shared by all responders of one agent. Clones are cheap.
#[derive(Clone, Debug)]
pub struct Sources {
    /// The catalog.
    pub catalog: Reader,
    /// The remote datacenters.
    pub datacenters: Datacenters,
    /// The current settings, replaced on reload.
    pub settings: Arc<ArcSwap<Settings>>,
    /// How far the catalog may lag behind the leader.
    pub freshness: Arc<Freshness>,
    /// Counts records omitted because they cannot be encoded (`dns_unencodable`).
    pub unencodable: Counter,
    /// Rate-limits log lines about partial answers. `None` if the answers are not for clients.
    pub reminders: Option<Arc<Reminders>>,
}

/// Answers the queries of one worker or connection. It is cheap to create, and owns what it needs
/// to answer without locking or allocating: cached slots, a random generator and scratch space.
#[derive(Debug)]
pub struct Responder {
    newest: arc_swap::Cache<Arc<ArcSwap<Settings>>, Arc<Settings>>,
    settings: Arc<Settings>,
    freshness: Arc<Freshness>,
    asked: QuestionBuffers,
    last: handler::QuerySummary,
    tools: Tools,
    sites: Sites,
}

impl Responder {
    /// Creates a responder with empty caches.
    pub fn new(sources: Sources) -> Self {
        let settings = sources.settings.load_full();
        let sites = Sites::new(sources.datacenters.clone(), sources.unencodable.clone());
        let mut tools = Tools::new(sources.catalog, sources.unencodable, sources.reminders);
        tools.datacenters = sources.datacenters;
        Self {
            newest: arc_swap::Cache::new(sources.settings),
            settings,
            freshness: sources.freshness,
            asked: QuestionBuffers::default(),
            last: handler::QuerySummary::default(),
            tools,
            sites,
        }
    }

    /// Returns the datacenter that answered the last query instead of this one.
    pub(super) fn failed_over(&self) -> Option<&Datacenter> {
        self.tools.failed_over.as_ref()
    }

    /// Answers one query. `results` is what the slow path has fetched. It is `None` on a worker,
    /// which defers cache misses and expensive lookups to the slow path.
    fn respond(
        &mut self,
        received: &ReceivedQuery,
        buffer: &mut [u8],
        known: Option<&UpstreamFacts>,
    ) -> Reply {
        if !Arc::ptr_eq(self.newest.load(), &self.settings) {
            // The caches hold TTLs from the old settings, so drop them.
            self.settings = Arc::clone(self.newest.load());
            self.tools.services.clear();
            self.sites.clear();
        }
        self.sites.renew();
        let settings = &*self.settings;
        let zone = settings.primary();
        self.last = handler::QuerySummary::default();
        let query = buffer.get(..received.length).unwrap_or_default();
        self.tools.begin(query, known);
        let packet = decode(buffer, received.length, &mut self.asked);
        let edns = self.asked.edns.as_ref();
        let octets_max = received.answer_max(edns.map(|it| it.size), settings).into();
        let bare = |buffer: &mut [u8], rcode| {
            let mut message = Message::new(buffer, settings, zone, HEADER_OCTETS, octets_max, edns);
            Reply::Send(message.finish(refusal(rcode), edns, &[]))
        };
        match packet {
            Packet::Ignored => Reply::Drop,
            Packet::Malformed => bare(buffer, Rcode::FormErr),
            Packet::OtherOperation => bare(buffer, Rcode::NotImp),
            Packet::Empty => bare(buffer, Rcode::Refused),
            Packet::Query(query) => {
                self.last.qtype = Some(query.qtype);
                let exchange = Exchange {
                    settings,
                    freshness: &self.freshness,
                    name: &self.asked.name,
                    edns,
                    query,
                    received,
                    octets_max,
                    known,
                };
                let reply = exchange.reply(&mut self.tools, &mut self.sites, buffer);
                let reply = exchange.complete(&mut self.tools, buffer, reply);
                self.last.stale = self.tools.stale;
                self.last.partial = self.tools.is_partial;
                self.last.failed_over = self.tools.failed_over.is_some();
                if settings.has_recursors() && !exchange.may_recurse() {
                    handover::deny_recursion(buffer, reply);
                }
                match self.tools.open_alias {
                    None => reply,
                    Some(target) => exchange.hand_over_alias(buffer, reply, target),
                }
            }
        }
    }
}

impl Handler for Responder {
    fn handle(&mut self, received: &ReceivedQuery, buffer: &mut [u8]) -> Reply {
        self.respond(received, buffer, None)
    }

    fn handle_knowing(
        &mut self,
        received: &ReceivedQuery,
        buffer: &mut [u8],
        known: &UpstreamFacts,
    ) -> Reply {
        self.respond(received, buffer, Some(known))
    }

    fn lacks(&mut self) -> Option<LookupMiss> {
        self.tools.lack.take()
    }

    fn asked(&self) -> handler::QuerySummary {
        self.last
    }
}

fn refusal(rcode: Rcode) -> Conclusion {
    Conclusion {
        rcode,
        authoritative: false,
        truncated: false,
    }
}

/// A well-formed query that is being answered.
struct Exchange<'a> {
    settings: &'a Settings,
    freshness: &'a Freshness,
    name: &'a Name,
    edns: Option<&'a Edns>,
    query: Query,
    received: &'a ReceivedQuery,
    /// Maximum size of the reply.
    octets_max: usize,
    /// The upstream results on the slow path, or `None` on a worker.
    known: Option<&'a UpstreamFacts>,
}

impl Exchange<'_> {
    fn reply(&self, tools: &mut Tools, sites: &mut Sites, buffer: &mut [u8]) -> Reply {
        // RFC 6891 §6.1.3: "If a responder does not implement the VERSION level of the request,
        // then it MUST respond with RCODE=BADVERS."
        if self.edns.is_some_and(|edns| edns.version > 0) {
            return self.refuse(buffer, Rcode::BadVers);
        }
        if !matches!(self.query.class, CLASS_IN | CLASS_ANY) {
            return self.refuse(buffer, Rcode::Refused);
        }
        match self.settings.home(self.name) {
            home if matches!(self.query.qtype, rtype::SOA | rtype::AXFR | rtype::IXFR)
                && self.is_for_primary(tools, home) =>
            {
                Reply::Transfer
            }
            _ if matches!(self.query.qtype, rtype::AXFR | rtype::IXFR) => {
                self.refuse(buffer, Rcode::Refused)
            }
            Home::Outside => self.forward(buffer),
            Home::Slow => Reply::Slow,
            Home::Catalog(zone) => self.answer_catalog(tools, sites, buffer, zone),
            Home::Reverse(zone) => self.answer_reverse(tools, buffer, zone),
        }
    }

    /// Returns `reply`, unless it was built while a name it depends on was missing from memory.
    fn complete(&self, tools: &mut Tools, buffer: &mut [u8], reply: Reply) -> Reply {
        let lacks_name = matches!(tools.lack, Some(LookupMiss::Name { .. }));
        // Answers given before the catalog is loaded do not depend on it.
        if !self.freshness.is_loaded() || !(lacks_name || tools.torn) {
            return reply;
        }
        // Restore the query, which the reply overwrote: the slow path or the SERVFAIL needs it.
        let query = buffer.iter_mut().zip(&tools.query);
        query.for_each(|(place, octet)| *place = *octet);
        let is_final = self.known.is_some_and(|known| known.alone) || !lacks_name;
        if !is_final {
            return Reply::Slow;
        }
        // Whether the name exists is still unknown, so answer SERVFAIL, never NXDOMAIN.
        (tools.lack, tools.stale) = (None, false);
        let mut message = self.message(buffer, self.settings.primary());
        let verdict = Verdict::failed(Code::NotReady);
        self.conclude(tools, &mut message, verdict, Duration::ZERO)
    }

    fn refuse(&self, buffer: &mut [u8], rcode: Rcode) -> Reply {
        let mut message = self.message(buffer, self.settings.primary());
        Reply::Send(message.finish(refusal(rcode), self.edns, &[]))
    }

    /// Answers a catalog name from the right datacenter.
    fn answer_catalog(
        &self,
        tools: &mut Tools,
        sites: &mut Sites,
        buffer: &mut [u8],
        zone: &Zone,
    ) -> Reply {
        let (subject, place) =
            Subject::of(self.name, self.name.labels() - zone.labels, self.settings);
        tools.when_empty = match (place, subject) {
            (Place::Elsewhere, _) => {
                return self.answer_elsewhere(tools, sites, buffer, zone, subject);
            }
            (_, Subject::Query { .. }) => {
                return self.answer_query(tools, buffer, zone, subject, None);
            }
            (Place::Unnamed, _) => WhenEmpty::FailOver,
            (Place::Here, _) => WhenEmpty::Deny,
        };
        match self.answer_here(tools, buffer, zone, subject) {
            Reply::Slow => self.fail_over(tools, sites, buffer, zone, subject),
            reply => reply,
        }
    }

    /// Answers from the catalog in `state`.
    fn answer_here(
        &self,
        tools: &mut Tools,
        buffer: &mut [u8],
        zone: &Zone,
        subject: Subject,
    ) -> Reply {
        let zone_label = self.name.labels() - zone.labels;
        // An `addr` name carries its own answer, so staleness does not affect it.
        let is_static = matches!(subject, Subject::Address(_));
        let mut age = Duration::ZERO;
        let verdict = match self.staleness(tools, is_static) {
            // The slow path waits for the initial state.
            Staleness::NotReady if subject.needs_catalog() && self.known.is_none() => {
                return Reply::Slow;
            }
            Staleness::NotReady if subject.needs_catalog() => Verdict::failed(Code::NotReady),
            Staleness::AskLeader if !is_static => return Reply::Slow,
            Staleness::Unusable(verdict) if !is_static => verdict,
            staleness => {
                if let (Staleness::Usable(found), false) = (staleness, is_static) {
                    age = found;
                }
                let mut message = self.message(buffer, zone);
                message.reuse_question(self.name, zone_label);
                return match self.answer_subject(tools, &mut message, subject) {
                    Some(verdict) if matches!(subject, Subject::Query { .. }) => {
                        // The result may depend on the client's subnet, so scope the answer to it.
                        let edns = self.edns.copied().map(Edns::scoped);
                        let edns = edns.as_ref();
                        Exchange { edns, ..*self }.conclude(tools, &mut message, verdict, age)
                    }
                    Some(verdict) => self.conclude(tools, &mut message, verdict, age),
                    None => Reply::Slow,
                };
            }
        };
        self.conclude(tools, &mut self.message(buffer, zone), verdict, age)
    }

    fn answer_subject(
        &self,
        tools: &mut Tools,
        message: &mut Message<'_>,
        subject: Subject,
    ) -> Option<Verdict> {
        let context = self.context();
        let verdict = match subject {
            Subject::Apex => zone::answer_apex(&context, tools, message),
            Subject::NameServer => zone::answer_name_server(&context, tools, message),
            Subject::Empty => zone::deny(message, Rcode::NoError, NameParts::Question),
            Subject::Missing => zone::deny(message, Rcode::NxDomain, NameParts::Apex),
            Subject::Address(ip) => zone::answer_address(&context, message, self.name, ip),
            Subject::Node { labels } => node::answer(&context, tools, message, self.name, labels),
            Subject::Service { labels, implied } => {
                return service::answer(&context, tools, message, self.name, labels, implied);
            }
            Subject::Query { labels } => {
                let subnet = self.edns.and_then(|edns| edns.subnet?.address());
                let question = QueryQuestion {
                    name: self.name,
                    labels,
                    client: subnet.unwrap_or(self.received.source.ip()),
                    known: self.known?,
                };
                return prepared::answer(&context, tools, message, &question);
            }
        };
        Some(verdict)
    }

    fn answer_reverse(&self, tools: &mut Tools, buffer: &mut [u8], zone: &Zone) -> Reply {
        let may_recurse = self.may_recurse();
        if may_recurse && reverse::is_for_recursors(self.name, zone, self.query.qtype) {
            return Reply::Forward;
        }
        let (verdict, age) = match self.staleness(tools, false) {
            Staleness::NotReady if self.known.is_none() => return Reply::Slow,
            Staleness::NotReady => (Some(Verdict::failed(Code::NotReady)), Duration::ZERO),
            Staleness::AskLeader => return Reply::Slow,
            Staleness::Unusable(verdict) => (Some(verdict), Duration::ZERO),
            Staleness::Usable(age) => (None, age),
        };
        // Generated names go under the primary zone, since the query name is not in a catalog zone.
        let mut message = self.message(buffer, self.settings.primary());
        let verdict = match verdict {
            Some(verdict) => Some(verdict),
            None => reverse::answer(
                &self.context(),
                tools,
                &mut message,
                self.name,
                zone,
                may_recurse,
            ),
        };
        match verdict {
            Some(verdict) => self.conclude(tools, &mut message, verdict, age),
            None => self.forward(buffer),
        }
    }

    fn context(&self) -> Context<'_> {
        let client = match (self.received.transport, self.edns) {
            (Transport::Tcp, _) => Client::Tcp,
            (Transport::Udp, None) => Client::Plain,
            (Transport::Udp, Some(edns)) => Client::Edns(edns.size),
        };
        Context {
            settings: self.settings,
            qtype: self.query.qtype,
            client,
            // A client that advertises a size, however small, expects as many records as fit.
            answers_max: if client == Client::Plain {
                self.settings.udp_answer_limit
            } else {
                usize::MAX
            },
            scan_max: self.known.map_or(SCAN_MAX, |_| usize::MAX),
        }
    }

    fn message<'b>(&'b self, buffer: &'b mut [u8], zone: &'b Zone) -> Message<'b> {
        let end = self.query.end;
        let octets_max = self.octets_max;
        Message::new(buffer, self.settings, zone, end, octets_max, self.edns)
    }

    /// Writes the header and extended errors for `outcome`, and returns the finished reply.
    fn conclude(
        &self,
        tools: &mut Tools,
        message: &mut Message<'_>,
        verdict: Verdict,
        age: Duration,
    ) -> Reply {
        tools.stale |= age > STALE_AFTER;
        let stale = tools.stale.then_some(match verdict.rcode {
            Rcode::NxDomain => Code::StaleNxdomain,
            _ => Code::StaleAnswer,
        });
        let conclusion = Conclusion {
            rcode: verdict.rcode,
            authoritative: true,
            truncated: verdict.truncated,
        };
        let edns = self.edns;
        let partial = tools.portion.map(|_| Code::Other);
        let errors = [stale, verdict.error.or(partial)];
        let octets = if edns.is_none() || errors == [None, None] {
            message.finish(conclusion, edns, &[])
        } else {
            let reasons = || match tools.portion {
                Some(portion) => Text::new(format_args!("{portion}")),
                None => Text::new(format_args!("{}", tools.reasons)),
            };
            let text = |code| (code == Code::Other).then(reasons);
            message.finish(
                conclusion,
                edns,
                &errors.map(|code| Some((code?, text(code?)))),
            )
        };
        Reply::Send(octets)
    }

    /// Decides whether memory is fresh enough to answer from. On a client agent with stale data, it
    /// restricts `state` to the names that a server has confirmed for this query.
    fn staleness(&self, tools: &mut Tools, is_static: bool) -> Staleness {
        if !self.freshness.is_loaded() {
            return Staleness::NotReady;
        }
        if self.freshness.leads() {
            return Staleness::Usable(Duration::ZERO);
        }
        let age = self.freshness.age();
        let allowed = self.settings.allow_stale;
        if is_static || (allowed && age <= self.settings.max_stale) {
            return Staleness::Usable(age);
        }
        match self.known.map(|known| known.leader) {
            None => Staleness::AskLeader,
            Some(Leader::Followed) => Staleness::Usable(Duration::ZERO),
            Some(Leader::NotAsked) if tools.memory == Memory::Whole => {
                tools.lack = Some(LookupMiss::Freshness);
                Staleness::AskLeader
            }
            Some(Leader::NotAsked) => {
                tools.memory = Memory::Outdated;
                Staleness::Usable(Duration::ZERO)
            }
            Some(Leader::Lost) if allowed => Staleness::Usable(age),
            Some(Leader::Lost) => Staleness::Unusable(Verdict::failed(Code::NoReachableAuthority)),
        }
    }
}

/// Whether this server's memory is fresh enough to answer from.
enum Staleness {
    /// No state is loaded yet.
    NotReady,
    /// Memory is usable, and has this age.
    Usable(Duration),
    /// The slow path must catch up with the leader first.
    AskLeader,
    /// Memory is too stale, and the query fails with this outcome.
    Unusable(Verdict),
}
