//! The state shared by the record writers: a worker's caches and scratch space ([`Tools`]), the
//! parameters of one query ([`Context`]), and its result ([`Verdict`]).
//!
//! **Invariant**: on a client agent, every lookup that misses in memory is recorded, so that
//! `answer` asks a server before it reports the name as missing.

use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;

use prometheus_client::metrics::counter::Counter;

use herald_api::{Absent, Presence, ViewKey};
use herald_store::Reader;
use herald_store::catalog::index::{NodeView, ServiceView};
use herald_store::catalog::state::AddressOwner;
use herald_types::{Datacenter, Failover};

use super::cache::{Cache, View};
use super::instances::random::Random;
use super::instances::select::Scratch;
use super::instances::tags::Reasons;
use super::reminders::{Reminders, Teller};
use crate::config::settings::Settings;
use crate::upstream::foreign::Datacenters;
use crate::upstream::{LookupMiss, UpstreamFacts};
use crate::wire::compress::Place;
use crate::wire::edns::Code;
use crate::wire::encode::{Rcode, rtype};
use crate::wire::name::{DottedName, Name};

/// A worker's caches and scratch space, and the state of its current query.
#[derive(Debug)]
pub(crate) struct Tools {
    pub(crate) catalog: Reader,
    pub(crate) services: Cache<ServiceView>,
    nodes: Cache<NodeView>,
    pub(crate) random: Random,
    pub(crate) scratch: Scratch,
    pub(crate) glue: Vec<Glue>,
    pub(crate) dotted: DottedName,
    /// The name being followed in an alias chain.
    pub(crate) inner: Name,
    /// The kind of target that the answer ends in, if the chain is unfinished.
    pub(crate) open_alias: Option<OpenAlias>,
    /// Why no instance of the queried service is eligible.
    pub(crate) reasons: Reasons,
    /// Whether the answer is marked as stale.
    pub(crate) stale: bool,
    /// Whether the answer omits instances.
    pub(crate) is_partial: bool,
    /// How many instances it contains, if that can be reported to the client.
    pub(crate) portion: Option<Portion>,
    pub(crate) teller: Teller,
    unencodable: Counter,
    pub(crate) memory: Memory,
    /// The names that servers have resolved for this query.
    known: Vec<(ViewKey, Presence)>,
    /// The first thing that must be fetched from the upstream.
    pub(crate) lack: Option<LookupMiss>,
    /// Whether a name that a server confirmed was evicted from memory during this query.
    pub(crate) torn: bool,
    /// A copy of the query, in case it is needed after the answer has overwritten it.
    pub(crate) query: Vec<u8>,
    /// Names that are missing from a partial catalog because they do not exist.
    pub(crate) absent: Option<Absent>,
    /// Determines which names fail over.
    pub(crate) datacenters: Datacenters,
    pub(crate) when_empty: WhenEmpty,
    /// The datacenter that answered instead of this one.
    pub(crate) failed_over: Option<Datacenter>,
}

/// The kind of alias target that a worker could not resolve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OpenAlias {
    /// A name in one of herald's zones.
    Own,
    /// A name that only the recursors can resolve.
    Outside,
}

/// What to do when a service has no eligible instance.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum WhenEmpty {
    /// Send a negative answer.
    #[default]
    Deny,
    /// Defer to other datacenters, if the service has a failover.
    FailOver,
    /// Defer to the next datacenter: this one is itself a failover target.
    PassOn,
    /// The query was deferred, to these datacenters if the service has a failover.
    Passed(Option<Failover>),
}

/// How complete the in-memory catalog is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Memory {
    /// It holds everything that exists.
    Whole,
    /// It holds only the names that were queried before.
    Partial,
    /// It is too stale, except for the names in [`Tools::known`].
    Outdated,
}

/// The settings and limits that apply to one query.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Context<'a> {
    pub(crate) settings: &'a Settings,
    pub(crate) qtype: u16,
    pub(crate) client: Client,
    /// Maximum number of answer records for a service: `udp_answer_limit` for a UDP client without
    /// EDNS.
    pub(crate) answers_max: usize,
    /// Maximum number of instances to scan, which names with several tags require.
    pub(crate) scan_max: usize,
}

/// A client's transport and advertised answer size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub(crate) enum Client {
    /// TCP.
    #[display("clients over TCP")]
    Tcp,
    /// UDP without an OPT record.
    #[display("clients without EDNS")]
    Plain,
    /// UDP with this EDNS size.
    #[display("clients that announce {_0} octets")]
    Edns(u16),
}

/// How many of a service's instances an answer contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{answered} of {instances} instances")]
pub(crate) struct Portion {
    pub(crate) answered: usize,
    pub(crate) instances: usize,
}

/// The target of an SRV record, saved for the additional section.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Glue {
    pub(crate) target: Place,
    /// The target's addresses, IPv4 first. Both are `None` if the target leads to another name.
    pub(crate) addresses: [Option<IpAddr>; 2],
    /// The instance's position in its subset.
    pub(crate) position: usize,
    /// The memory address of its node's view, which serves as the node's identity.
    pub(crate) node: usize,
    /// Whether the target is the name of that node.
    pub(crate) is_node: bool,
    /// Whether that node has metadata to send.
    pub(crate) has_txt: bool,
}

/// The result of answering a query.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Verdict {
    pub(crate) rcode: Rcode,
    pub(crate) truncated: bool,
    /// The extended error. The text of [`Code::Other`] comes from [`Tools::reasons`].
    pub(crate) error: Option<Code>,
}

impl Verdict {
    /// Returns NOERROR for the records that were written.
    pub(crate) fn answered(truncated: bool) -> Self {
        Self {
            rcode: Rcode::NoError,
            truncated,
            error: None,
        }
    }

    pub(crate) fn failed(code: Code) -> Self {
        Self {
            rcode: Rcode::ServFail,
            truncated: false,
            error: Some(code),
        }
    }
}

impl Tools {
    /// Creates the state with empty caches.
    pub(crate) fn new(
        catalog: Reader,
        unencodable: Counter,
        reminders: Option<Arc<Reminders>>,
    ) -> Self {
        let mut random = Random::new();
        Self {
            memory: if catalog.is_whole() {
                Memory::Whole
            } else {
                Memory::Partial
            },
            known: Vec::new(),
            lack: None,
            torn: false,
            query: Vec::new(),
            absent: None,
            datacenters: Datacenters::default(),
            when_empty: WhenEmpty::Deny,
            failed_over: None,
            catalog,
            services: Cache::new(random.next()),
            nodes: Cache::new(random.next()),
            random,
            scratch: Scratch::default(),
            glue: Vec::new(),
            dotted: DottedName::default(),
            inner: Name::default(),
            open_alias: None,
            reasons: Reasons::default(),
            stale: false,
            is_partial: false,
            portion: None,
            teller: Teller::new(reminders),
            unencodable,
        }
    }

    /// Looks up a service and its TTL by lowercased name. A label that contains a dot (`a\.b`)
    /// never matches, because dots separate tags.
    pub(crate) fn service(
        &mut self,
        folded: &[u8],
        settings: &Settings,
    ) -> Option<(View<ServiceView>, u32)> {
        if folded.contains(&b'.') {
            return None;
        }
        if self.memory == Memory::Outdated
            && !is_known(&self.known, |wanted| is_service(wanted, folded))
        {
            self.miss(parse(folded).map(ViewKey::Service));
            return None;
        }
        let dns = self.catalog.dns();
        let found = self.services.view(folded, || {
            Some((dns.service(folded)?, settings.service_ttls.of(folded)))
        });
        if found.is_none() && self.memory != Memory::Whole {
            self.miss(parse(folded).map(ViewKey::Service));
        }
        found
    }

    /// Looks up a node by lowercased name.
    pub(crate) fn node(&mut self, folded: &[u8]) -> Option<View<NodeView>> {
        if self.memory == Memory::Outdated
            && !is_known(&self.known, |wanted| is_node(wanted, folded))
        {
            self.miss(parse(folded).map(ViewKey::Node));
            return None;
        }
        let dns = self.catalog.dns();
        let found = self.nodes.view(folded, || Some((dns.node(folded)?, 0)));
        if found.is_none() && self.memory != Memory::Whole {
            self.miss(parse(folded).map(ViewKey::Node));
        }
        found.map(|(view, _)| view)
    }

    /// Looks up the node named by the labels in `wire`. The error is `true` if the name is a suffix
    /// of a node name.
    pub(crate) fn node_of_labels(&mut self, wire: &[u8]) -> Result<View<NodeView>, bool> {
        let dns = self.catalog.dns();
        let folded = self.dotted.join(wire).ok_or(false)?;
        let usable = self.memory != Memory::Outdated
            || is_known(&self.known, |wanted| is_node(wanted, folded));
        let found = if usable {
            self.nodes.view(folded, || Some((dns.node(folded)?, 0)))
        } else {
            None
        };
        if let Some((view, _)) = found {
            return Ok(view);
        }
        let is_suffix = dns.is_node_suffix(folded);
        if self.memory != Memory::Whole {
            let wanted = parse(folded).map(ViewKey::Node);
            self.miss(wanted);
        }
        Err(is_suffix)
    }

    /// Returns the node or service that owns an address.
    pub(crate) fn owner_of(&mut self, ip: IpAddr) -> Option<AddressOwner> {
        let known = is_known(&self.known, |wanted| *wanted == ViewKey::Address(ip));
        if self.memory == Memory::Outdated && !known {
            self.miss(Some(ViewKey::Address(ip)));
            return None;
        }
        let owner = self.catalog.dns().owner_of(ip);
        if owner.is_none() && self.memory != Memory::Whole {
            self.miss(Some(ViewKey::Address(ip)));
        }
        owner
    }

    /// Returns whether any instance has this tag. Always true with a partial catalog, since a name
    /// that may exist must not be reported as missing.
    pub(crate) fn is_tag(&self, folded: &[u8]) -> bool {
        self.memory != Memory::Whole || self.catalog.dns().is_tag(folded)
    }

    /// Records a name that is missing from a partial catalog. `None` stands for an invalid name,
    /// which cannot exist.
    #[cold]
    fn miss(&mut self, wanted: Option<ViewKey>) {
        let Some(wanted) = wanted else { return };
        if self.memory == Memory::Partial
            && self.absent.as_ref().is_some_and(|it| it.holds(&wanted))
        {
            return;
        }
        let mut known = self.known.iter();
        match known.find(|(known, _)| *known == wanted) {
            Some((_, Presence::Missing)) => {}
            Some((_, Presence::Present)) => self.torn = true,
            None => {
                let fresh = self.memory == Memory::Outdated;
                self.lack.get_or_insert(LookupMiss::Name { wanted, fresh });
            }
        }
    }

    /// Defers a service without eligible instances to another datacenter, if possible. Returns
    /// whether it did.
    #[cold]
    pub(crate) fn passes_on(&mut self, service: &[u8]) -> bool {
        let failover = match self.when_empty {
            // The service may still have instances here that the upstream has yet to supply.
            _ if self.lack.is_some() => return false,
            WhenEmpty::Deny | WhenEmpty::Passed(_) => return false,
            WhenEmpty::PassOn => None,
            WhenEmpty::FailOver => match self.datacenters.failover(service) {
                None => return false,
                failover => failover,
            },
        };
        self.when_empty = WhenEmpty::Passed(failover);
        true
    }

    /// Resets the per-query state. `known` holds the upstream results for the new query.
    pub(crate) fn begin(&mut self, query: &[u8], known: Option<&UpstreamFacts>) {
        self.lack = None;
        self.torn = false;
        self.stale = false;
        self.is_partial = false;
        self.portion = None;
        self.open_alias = None;
        self.failed_over = None;
        if self.memory != Memory::Whole {
            self.memory = Memory::Partial;
            self.query.clear();
            self.query.extend_from_slice(query);
            self.known.clear();
            let names = known.into_iter().flat_map(|known| &known.names);
            self.known.extend(names.cloned());
        }
    }

    /// Counts a record that cannot be encoded.
    pub(crate) fn count_unencodable(&self) {
        self.unencodable.inc();
    }
}

fn parse<N: FromStr>(folded: &[u8]) -> Option<N> {
    std::str::from_utf8(folded).ok()?.parse().ok()
}

fn is_known(known: &[(ViewKey, Presence)], is_it: impl Fn(&ViewKey) -> bool) -> bool {
    known.iter().any(|(wanted, _)| is_it(wanted))
}

fn is_service(wanted: &ViewKey, folded: &[u8]) -> bool {
    matches!(wanted, ViewKey::Service(name) if name.as_str().as_bytes() == folded)
}

fn is_node(wanted: &ViewKey, folded: &[u8]) -> bool {
    matches!(wanted, ViewKey::Node(name) if name.as_str().as_bytes() == folded)
}

/// Returns whether a query of type `qtype` is answered by `ip`.
pub(crate) fn fits_type(qtype: u16, ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(_) => matches!(qtype, rtype::A | rtype::ANY),
        IpAddr::V6(_) => matches!(qtype, rtype::AAAA | rtype::ANY),
    }
}
