//! The state shared by the code that writes DNS records: the caches and scratch space of a worker
//! thread ([`WorkerState`]), the parameters of one query ([`Context`]), and its result
//! ([`Outcome`]).
//!
//! A view is the catalog's immutable snapshot of one service or node. A `folded` name is in lower
//! case.
//!
//! **Invariant**: on a client agent, every lookup that misses in memory is recorded, so that a
//! server is asked before the name is reported as missing.

use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;

use prometheus_client::metrics::counter::Counter;

use herald_store::Reader;
use herald_store::catalog::index::{GuardReason, NodeView, ServiceView};
use herald_store::catalog::state::AddressOwner;
use herald_store::partial::{CatalogKey, Presence};
use herald_types::{Datacenter, Failover};

use super::buffers::Buffers;
use super::cache::{Found, SlotCache, View};
use super::completeness::{CatalogMode, Completeness};
use super::instances::locality::LocalityCache;
use super::instances::tags::Exclusions;
use super::lookups::Lookups;
use super::partial_answer_log::{LogThrottle, PartialAnswerLog};
use super::restriction::Restriction;
use crate::config::settings::Settings;
use crate::handler::LocalityStep;
use crate::random::Random;
use crate::upstream::remote_dc::Datacenters;
use crate::upstream::{LookupMiss, UpstreamResults};
use crate::wire::edns::{EdeCode, Edns};
use crate::wire::encode::{Rcode, rtype};

/// A worker's caches and scratch space, and the state of its current query.
#[derive(Debug)]
pub(crate) struct WorkerState {
    pub(crate) query: QueryState,
    pub(crate) catalog: Reader,
    pub(crate) completeness: Completeness,
    pub(crate) caches: Caches,
    pub(crate) buffers: Buffers,
    pub(crate) random: Random,
    pub(crate) omissions: Omissions,
    /// The remote datacenters, and each service's list of datacenters to fail over to.
    pub(crate) datacenters: Datacenters,
    /// Hides what the DNS token may not read. It is `None` if the token may read everything, and
    /// for a remote datacenter, whose servers do the hiding.
    pub(crate) restriction: Option<Arc<Restriction>>,
    /// Collects the names that are looked up. It is set only while an answer is being precomputed.
    pub(crate) lookups: Option<Box<Lookups>>,
}

/// What a worker remembers between queries. It is valid for one version of the settings.
#[derive(Debug)]
pub(crate) struct Caches {
    services: SlotCache<ServiceView>,
    nodes: SlotCache<NodeView>,
    pub(crate) localities: LocalityCache,
}

/// Where a worker reports what it has left out of an answer.
#[derive(Debug)]
pub(crate) struct Omissions {
    /// Limits the log lines about answers that omit instances.
    pub(crate) log_throttle: LogThrottle,
    /// Counts the records that cannot be encoded.
    unencodable: Counter,
}

/// What a worker has found out about its current query. It is reset as a whole for each query.
#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub(crate) struct QueryState {
    /// Set if the answer ends in a CNAME whose target the worker could not resolve.
    pub(crate) pending_alias: Option<PendingAlias>,
    /// Why no instance of the queried service is eligible.
    pub(crate) exclusions: Exclusions,
    /// Whether the queried service exists, but has no eligible instance.
    pub(crate) has_no_instance: bool,
    /// Whether the answer is marked as stale.
    pub(crate) stale: bool,
    /// Whether the answer omits instances.
    pub(crate) is_partial: bool,
    /// Whether something was hidden because of the DNS token.
    pub(crate) is_filtered: bool,
    /// How many of the instances a partial answer contains. It is set only if the client can be
    /// told in an extended error.
    pub(crate) coverage: Option<Coverage>,
    /// The first thing that must be fetched from the servers before the query can be answered.
    pub(crate) miss: Option<LookupMiss>,
    /// Whether a name that a server confirmed was evicted from memory during this query.
    pub(crate) lost_confirmed_name: bool,
    /// What to do if the service has no eligible instance.
    pub(crate) when_empty: WhenEmpty,
    /// The datacenter that the query failed over to, if any.
    pub(crate) failed_over: Option<Datacenter>,
    /// How near to the client the instances are, if the answer is zone-aware.
    pub(crate) step: Option<LocalityStep>,
    /// Whether the answer depends on the client subnet.
    pub(crate) is_scoped: bool,
    /// Set if the guard (`dns-min-healthy`) has added critical instances, because too few are
    /// healthy.
    pub(crate) guard: Option<GuardReason>,
}

/// The kind of alias target that a worker could not resolve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PendingAlias {
    /// A name in one of herald's zones.
    Internal,
    /// A name that only the recursors can resolve.
    External,
}

/// What to do when a service has no eligible instance.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum WhenEmpty {
    /// Send a negative answer.
    #[default]
    Deny,
    /// Fail over to other datacenters, if the service has a failover list.
    FailOver,
    /// Leave the query to the next datacenter. Used while a failover datacenter is being tried.
    Defer,
    /// The query was left to other datacenters. Holds the service's failover list if the previous
    /// state was `FailOver`.
    Deferred(Option<Failover>),
}

/// The settings and limits that apply to one query.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Context<'a> {
    pub(crate) settings: &'a Settings,
    pub(crate) qtype: u16,
    pub(crate) client: ClientKind,
    /// The query's source address.
    pub(crate) source: &'a SocketAddr,
    /// The query's OPT record.
    pub(crate) edns: Option<&'a Edns>,
    /// Maximum number of answer records for a service: `udp_answer_limit` for a UDP client without
    /// EDNS.
    pub(crate) max_answers: usize,
    /// Maximum number of instances to scan. A name with several tags requires a scan.
    pub(crate) max_scan: usize,
}

/// A client's transport and advertised answer size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub(crate) enum ClientKind {
    /// TCP.
    #[display("clients over TCP")]
    Tcp,
    /// UDP without an OPT record.
    #[display("clients without EDNS")]
    Plain,
    /// UDP with this EDNS size.
    #[display("clients that announce {_0} bytes")]
    Edns(u16),
}

/// How many of a service's instances an answer contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{answered} of {instances} instances")]
pub(crate) struct Coverage {
    pub(crate) answered: usize,
    pub(crate) instances: usize,
}

/// The result of answering a query.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Outcome {
    pub(crate) rcode: Rcode,
    pub(crate) truncated: bool,
    /// The extended error. The text of [`EdeCode::Other`] comes from [`QueryState::exclusions`].
    pub(crate) error: Option<EdeCode>,
}

impl Outcome {
    /// Returns NOERROR for the records that were written.
    pub(crate) fn answered(truncated: bool) -> Self {
        Self { rcode: Rcode::NoError, truncated, error: None }
    }

    /// Returns SERVFAIL with the extended error `code`.
    pub(crate) fn failed(code: EdeCode) -> Self {
        Self { rcode: Rcode::ServFail, truncated: false, error: Some(code) }
    }
}

impl WorkerState {
    /// Creates the state with empty caches.
    pub(crate) fn new(
        catalog: Reader,
        unencodable: Counter,
        partial_answer_log: Option<Arc<PartialAnswerLog>>,
    ) -> Self {
        let mut random = Random::new();
        Self {
            query: QueryState::default(),
            completeness: Completeness::new(&catalog),
            catalog,
            caches: Caches {
                services: SlotCache::new(random.next_u64()),
                nodes: SlotCache::new(random.next_u64()),
                localities: LocalityCache::default(),
            },
            buffers: Buffers::default(),
            random,
            omissions: Omissions {
                log_throttle: LogThrottle::new(partial_answer_log),
                unencodable,
            },
            datacenters: Datacenters::default(),
            restriction: None,
            lookups: None,
        }
    }

    /// Switches to `settings`, and drops the TTLs and access decisions of the previous ones.
    pub(crate) fn reset(&mut self, settings: &Settings) {
        self.caches.services.clear();
        self.caches.nodes.clear();
        self.caches.localities = LocalityCache::default();
        self.restriction = settings.access.restriction();
    }

    /// Looks up a service and its TTL in seconds by lowercased name. Returns `None` if the service
    /// is not in memory or is hidden. A label that contains a dot (`a\.b`) never matches, because
    /// dots separate tags.
    pub(crate) fn service(
        &mut self,
        folded: &[u8],
        settings: &Settings,
    ) -> Option<(View<ServiceView>, u32)> {
        #[expect(clippy::manual_contains, reason = "`contains` is made for long slices")]
        if folded.iter().any(|byte| *byte == b'.') {
            return None;
        }
        // In an outdated catalog even a cached name is unusable until a server has confirmed it.
        if self.completeness.mode == CatalogMode::Outdated
            && !was_resolved(&self.completeness.resolved_names, |key| is_service(key, folded))
        {
            self.record_miss(parse(folded).map(CatalogKey::Service));
            return None;
        }

        let dns = self.catalog.dns();
        let find = || Some((dns.service(folded)?, settings.service_ttls.get(folded)));
        let found = self.caches.services.view(folded, find);
        let is_missing = found.is_none();
        if let Some(lookups) = &mut self.lookups {
            lookups.record(folded, !is_missing);
        }
        let visible = match &self.restriction {
            None => found.map(|found| (found.view, found.ttl)),
            Some(restriction) => restriction.service(folded, found, &mut self.query.is_filtered),
        };
        if is_missing && self.completeness.mode != CatalogMode::Complete {
            self.record_miss(parse(folded).map(CatalogKey::Service));
        }

        let (view, configured_ttl) = visible?;
        // The instances may state a TTL of their own, in the meta key `dns-ttl`.
        let ttl = match view.as_ref().and_then(|service| service.routing.hints.ttl) {
            None => configured_ttl,
            stated => settings.service_ttls.resolve(folded, stated),
        };
        Some((view, ttl))
    }

    /// Looks up a node by lowercased name.
    pub(crate) fn node(&mut self, folded: &[u8]) -> Option<View<NodeView>> {
        if self.completeness.mode == CatalogMode::Outdated
            && !was_resolved(&self.completeness.resolved_names, |key| is_node(key, folded))
        {
            self.record_miss(parse(folded).map(CatalogKey::Node));
            return None;
        }

        let dns = self.catalog.dns();
        // The cache also stores a TTL, which is used only for services, so nodes store 0.
        let found = self.caches.nodes.view(folded, || Some((dns.node(folded)?, 0)));
        let is_missing = found.is_none();
        if let Some(lookups) = &mut self.lookups {
            lookups.record(folded, !is_missing);
        }
        let visible = visible_node(self.restriction.as_deref(), folded, found, &mut self.query);
        if is_missing && self.completeness.mode != CatalogMode::Complete {
            self.record_miss(parse(folded).map(CatalogKey::Node));
        }
        visible
    }

    /// Looks up the node named by the labels in `wire`. If there is no such node, returns the RCODE
    /// of the negative answer: NOERROR if the name is a suffix of a node name (RFC 8020), or else
    /// NXDOMAIN.
    pub(crate) fn node_by_labels(&mut self, wire: &[u8]) -> Result<View<NodeView>, Rcode> {
        let dns = self.catalog.dns();
        let folded = self.buffers.dotted.join(wire).ok_or(Rcode::NxDomain)?;
        let is_usable = self.completeness.mode != CatalogMode::Outdated
            || was_resolved(&self.completeness.resolved_names, |key| is_node(key, folded));
        // An outdated view must not be served, so treat it as a miss. The 0 is an unused TTL.
        let find = || Some((dns.node(folded)?, 0));
        let found = if is_usable { self.caches.nodes.view(folded, find) } else { None };
        let exists = found.is_some();
        if let Some(lookups) = &mut self.lookups {
            lookups.record(folded, exists);
        }
        let visible = visible_node(self.restriction.as_deref(), folded, found, &mut self.query);
        if let Some(view) = visible {
            return Ok(view);
        }

        let restriction = self.restriction.as_deref();
        let is_suffix = dns.is_node_suffix(folded)
            && restriction.is_none_or(|restriction| restriction.shows_node_suffix(folded, dns));
        let rcode = if is_suffix { Rcode::NoError } else { Rcode::NxDomain };
        if !exists && self.completeness.mode != CatalogMode::Complete {
            let key = parse(folded).map(CatalogKey::Node);
            self.record_miss(key);
        }
        Err(rcode)
    }

    /// Returns the node or service that owns an address.
    pub(crate) fn owner_of(&mut self, ip: IpAddr) -> Option<AddressOwner> {
        let is_resolved =
            was_resolved(&self.completeness.resolved_names, |key| *key == CatalogKey::Address(ip));
        if self.completeness.mode == CatalogMode::Outdated && !is_resolved {
            self.record_miss(Some(CatalogKey::Address(ip)));
            return None;
        }

        let owner = self.catalog.dns().owner_of(ip);
        if owner.is_none() && self.completeness.mode != CatalogMode::Complete {
            self.record_miss(Some(CatalogKey::Address(ip)));
        }

        // No extended error here: it would reveal that the address has an owner.
        match &self.restriction {
            None => owner,
            Some(restriction) => restriction.owner_of(ip, owner?, &self.catalog),
        }
    }

    /// Returns whether any instance has this tag. Always true if the in-memory catalog is
    /// incomplete, since a name that may exist must not be reported as missing. Also always true
    /// with a restriction, since the tag may be that of a hidden service.
    pub(crate) fn is_tag(&self, folded: &[u8]) -> bool {
        self.completeness.mode != CatalogMode::Complete
            || self.restriction.is_some()
            || self.catalog.dns().is_tag(folded)
    }

    /// Records a name that is missing from an incomplete in-memory catalog. `None` stands for an
    /// invalid name, which cannot exist.
    #[cold]
    fn record_miss(&mut self, key: Option<CatalogKey>) {
        let Some(key) = key else { return };
        // An outdated catalog cannot trust its negative cache either.
        if self.completeness.mode == CatalogMode::Partial
            && let Some(absent) = &self.completeness.negative_cache
            && absent.contains(&key)
        {
            return;
        }

        // A name that a server has already resolved for this query is never fetched again. If the
        // server found it, the name has been evicted from memory since.
        match self.completeness.resolved_names.iter().find(|(name, _)| *name == key) {
            Some((_, Presence::Missing)) => {}
            Some((_, Presence::Present)) => self.query.lost_confirmed_name = true,
            None => {
                let fresh = self.completeness.mode == CatalogMode::Outdated;
                let miss = LookupMiss::Name { key, fresh };
                self.query.miss.get_or_insert(miss);
            }
        }
    }

    /// Defers a service without eligible instances to another datacenter, if possible. Returns
    /// whether it did.
    #[cold]
    pub(crate) fn try_defer(&mut self, service: &[u8]) -> bool {
        // The outcome of a failover would reveal that a hidden service has a failover list.
        let hides = |restriction: &Restriction| restriction.hides_queried_service(service);
        if self.query.is_filtered && self.restriction.as_deref().is_some_and(hides) {
            return false;
        }

        let failover = match self.query.when_empty {
            // The service may still have instances in this datacenter that have yet to be fetched.
            _ if self.query.miss.is_some() => return false,
            WhenEmpty::Deny | WhenEmpty::Deferred(_) => return false,
            // This is a failover datacenter, and the caller already has the failover list.
            WhenEmpty::Defer => None,
            WhenEmpty::FailOver => match self.datacenters.failover(service) {
                None => return false,
                failover => failover,
            },
        };
        self.query.when_empty = WhenEmpty::Deferred(failover);
        true
    }

    /// Resets the per-query state. `results` is what the slow path (the tasks that may wait for
    /// servers) has fetched for the new query.
    pub(crate) fn start_query(&mut self, query: &[u8], results: Option<&UpstreamResults>) {
        self.query = QueryState::default();
        // With an incomplete catalog, a miss may be detected after the answer has overwritten the
        // query, so the query is saved. Servers have the complete catalog and skip the copy.
        if self.completeness.mode != CatalogMode::Complete {
            // The previous query may have left the mode at `Outdated`.
            self.completeness.mode = CatalogMode::Partial;
            self.completeness.saved_query.clear();
            self.completeness.saved_query.extend_from_slice(query);
            self.completeness.resolved_names.clear();
            if let Some(results) = results {
                self.completeness.resolved_names.extend_from_slice(&results.names);
            }
        }
    }

    /// Counts a record that cannot be encoded.
    pub(crate) fn count_unencodable(&self) {
        self.omissions.unencodable.inc();
    }
}

/// Returns the node that was `found` for the name `folded`, unless `restriction` hides it.
#[inline]
fn visible_node(
    restriction: Option<&Restriction>,
    folded: &[u8],
    found: Option<Found<'_, NodeView>>,
    query: &mut QueryState,
) -> Option<View<NodeView>> {
    match restriction {
        None => found.map(|found| found.view),
        Some(restriction) => restriction.node(folded, found, &mut query.is_filtered),
    }
}

/// Parses a name from a query as a service or node name.
fn parse<N: FromStr>(folded: &[u8]) -> Option<N> {
    std::str::from_utf8(folded).ok()?.parse().ok()
}

/// Returns whether a server has resolved, for this query, a name that satisfies `predicate`.
fn was_resolved(names: &[(CatalogKey, Presence)], predicate: impl Fn(&CatalogKey) -> bool) -> bool {
    names.iter().any(|(key, _)| predicate(key))
}

fn is_service(key: &CatalogKey, folded: &[u8]) -> bool {
    matches!(key, CatalogKey::Service(name) if name.as_str().as_bytes() == folded)
}

fn is_node(key: &CatalogKey, folded: &[u8]) -> bool {
    matches!(key, CatalogKey::Node(name) if name.as_str().as_bytes() == folded)
}

/// Returns whether a query of type `qtype` is answered by `ip`.
pub(crate) fn matches_qtype(qtype: u16, ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(_) => matches!(qtype, rtype::A | rtype::ANY),
        IpAddr::V6(_) => matches!(qtype, rtype::AAAA | rtype::ANY),
    }
}
