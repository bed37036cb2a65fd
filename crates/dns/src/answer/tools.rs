//! The state that the writers of records share: a worker's caches and scratch space ([`Tools`]), the
//! facts of one query ([`Context`]) and its outcome ([`Verdict`]).
//!
//! **Invariant**: on a client agent, every name that is looked up and not in memory is noted, so
//! that `answer` asks a server before it calls the name missing.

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

/// A worker's caches and scratch space, and its notes about the query in hand.
#[derive(Debug)]
pub(crate) struct Tools {
    pub(crate) catalog: Reader,
    pub(crate) services: Cache<ServiceView>,
    nodes: Cache<NodeView>,
    pub(crate) random: Random,
    pub(crate) scratch: Scratch,
    pub(crate) glue: Vec<Glue>,
    pub(crate) dotted: DottedName,
    /// The name being followed in a chain of aliases.
    pub(crate) inner: Name,
    /// The target that the answer ends in, if the chain is unfinished.
    pub(crate) open_alias: Option<OpenAlias>,
    /// Why no instance of the service asked is eligible.
    pub(crate) reasons: Reasons,
    /// Whether the answer is marked as stale.
    pub(crate) stale: bool,
    /// Whether the answer leaves instances out.
    pub(crate) is_partial: bool,
    /// How much of them it has, where the client can be told.
    pub(crate) portion: Option<Portion>,
    pub(crate) teller: Teller,
    unencodable: Counter,
    pub(crate) memory: Memory,
    /// Names that servers have told of for this query.
    known: Vec<(ViewKey, Presence)>,
    /// The first thing that the upstream must be asked for.
    pub(crate) lack: Option<LookupMiss>,
    /// A name that a server has confirmed left memory during this query.
    pub(crate) torn: bool,
    /// The query, where it may be needed again.
    pub(crate) query: Vec<u8>,
    /// Names that a partial catalog lacks because they do not exist.
    pub(crate) absent: Option<Absent>,
    /// Tells which names fail over.
    pub(crate) datacenters: Datacenters,
    pub(crate) when_empty: WhenEmpty,
    /// The datacenter that has answered in place of this one.
    pub(crate) failed_over: Option<Datacenter>,
}

/// The kind of name that a worker has not followed an alias to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OpenAlias {
    /// A name in one of herald's zones.
    Own,
    /// A name that only the recursors can resolve.
    Outside,
}

/// What becomes of the name of a service without eligible instances.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum WhenEmpty {
    /// The answer says that there are none.
    #[default]
    Deny,
    /// It is passed on if it has a failover.
    FailOver,
    /// It is passed on: this datacenter is one of a failover.
    PassOn,
    /// It was passed on, to these datacenters if it had a failover.
    Passed(Option<Failover>),
}

/// How complete the catalog in memory is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Memory {
    /// It has everything that exists.
    Whole,
    /// It has what was asked for before.
    Partial,
    /// It does not count for names that are not in [`Tools::known`].
    Outdated,
}

/// The settings and limits under which the records for one query are written.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Context<'a> {
    pub(crate) settings: &'a Settings,
    pub(crate) qtype: u16,
    pub(crate) client: Client,
    /// Most answers of a service: `udp_answer_limit` for a client that has not said what it takes.
    pub(crate) answers_max: usize,
    /// Most instances to look at one by one: those of names with several tags.
    pub(crate) scan_max: usize,
}

/// A client's transport and the answer size that it announced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub(crate) enum Client {
    /// It asks over TCP.
    #[display("clients over TCP")]
    Tcp,
    /// It asks over UDP without an OPT record.
    #[display("clients without EDNS")]
    Plain,
    /// It asks over UDP and takes this many octets.
    #[display("clients that announce {_0} octets")]
    Edns(u16),
}

/// How much of a service an answer has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{answered} of {instances} instances")]
pub(crate) struct Portion {
    pub(crate) answered: usize,
    pub(crate) instances: usize,
}

/// An SRV record's target, noted for the additional section.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Glue {
    pub(crate) target: Place,
    /// The addresses there, IPv4 first. None where the target leads to another name.
    pub(crate) addresses: [Option<IpAddr>; 2],
    /// The instance's position in its subset.
    pub(crate) position: usize,
    /// Where the view of its node is in memory, which tells nodes apart.
    pub(crate) node: usize,
    /// Whether the target is the name of that node.
    pub(crate) is_node: bool,
    /// Whether that node has metadata to be told.
    pub(crate) has_txt: bool,
}

/// How a query ends.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Verdict {
    pub(crate) rcode: Rcode,
    pub(crate) truncated: bool,
    /// The text of [`Code::Other`] are [`Tools::reasons`].
    pub(crate) error: Option<Code>,
}

impl Verdict {
    /// NOERROR with what was written.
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
    /// Tools that have met no name yet.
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

    /// A service by its name in lower case, with its TTL. A label with a dot in it (`a\.b`) names
    /// none: dots separate tags.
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

    /// A node by its name in lower case.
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

    /// The node whose name are the labels of `wire`.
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

    /// The node or service that has an address.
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

    /// Whether some instance has a tag. Always true with a partial catalog, since a name that
    /// may exist must not be called missing.
    pub(crate) fn is_tag(&self, folded: &[u8]) -> bool {
        self.memory != Memory::Whole || self.catalog.dns().is_tag(folded)
    }

    /// Notes a name that a partial catalog does not have. `None` is an invalid name, which cannot
    /// exist.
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

    /// Whether another datacenter is to answer for a service that has no eligible instance here.
    #[cold]
    pub(crate) fn passes_on(&mut self, service: &[u8]) -> bool {
        let failover = match self.when_empty {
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

    /// Resets the notes for a new query; `known` holds the upstream's replies for it.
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

    /// Counts a record that no message can carry.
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

/// Whether a question of this type asks for this address.
pub(crate) fn fits_type(qtype: u16, ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(_) => matches!(qtype, rtype::A | rtype::ANY),
        IpAddr::V6(_) => matches!(qtype, rtype::AAAA | rtype::ANY),
    }
}
