//! Explains to operators why a question gets its answer, over HTTP and on the command line.
//!
//! The submodule `answers` sends the question through the real answering code three times: over UDP
//! without EDNS, over UDP with EDNS, and over TCP. The submodule `rule` uses the real name parsers
//! to determine which form of name this is (its rule: service, node, reverse and so on) and what it
//! refers to. The submodule `instances` derives from the catalog why each instance is included or
//! excluded.
//!
//! None of this is on the hot path: it allocates, and scans all instances of a service.
//!
//! **Invariant**: wherever the answering code exposes a decision, this module calls it and does not
//! reimplement it. If the catalog changes during an explanation, the parts of the explanation may
//! disagree, but it does not fail.

mod answers;
mod instances;
mod remote;
mod routing;
mod rule;

use std::net::SocketAddr;
use std::str::FromStr;

use hickory_proto::rr::RecordType;
use itertools::Itertools;
use prometheus_client::metrics::counter::Counter;

use super::answer::Sources;
use crate::answer::state::{ClientKind, Context, WorkerState};
use crate::config::settings::Settings;
use crate::server::slow_path::SlowPathSources;
use crate::wire::name::{DomainError, MAX_NAME_BYTES, Name, labels, wire_from_text};

pub use herald_wire::explanation::{
    CheckReport, ClientAnswer, Explanation, InstanceReport, Instances, Records, Ttl,
};

/// Maximum number of instances that are listed individually.
pub const MAX_INSTANCES: usize = 1_000;

/// Maximum length of a string about one instance, in characters.
const MAX_CHARACTERS: usize = 512;

/// The note that explains SERVFAIL before the catalog is loaded.
const NOT_LOADED: &str = "the catalog is not loaded yet: queries that need it fail (not ready) \
                          until a server has been reached";

/// The note for a client agent, whose catalog is only a cache of the names that have been queried.
/// The index in its explanations is the version number of that cache, not the servers' Raft index.
const PARTIAL_CATALOG_NOTE: &str = "this client agent caches the names that have been queried, and \
    asks a server for other names; the index shown is that of its cache, not a Raft index";

/// Explains answers. Clones are cheap and see configuration reloads.
#[derive(Clone)]
pub struct Explainer {
    sources: Sources,
    /// The sources for answers that do not come from memory, such as the servers and the recursors.
    slow_sources: SlowPathSources,
}

/// A question to be explained.
#[derive(Clone, Debug)]
pub struct Question {
    /// In wire format and lower case, with the root.
    wire: Box<[u8]>,
    record_type: RecordType,
    /// The address that the question comes from. Default: loopback.
    pub client: SocketAddr,
}

/// Why the input is not a valid question. Nothing was looked up.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QuestionError {
    /// The name is empty.
    #[error("name is empty, a domain name like web.service.consul is needed")]
    Empty,
    /// The name is not a valid domain name.
    #[error("name {0}")]
    Name(#[from] DomainError),
    /// The record type is unknown.
    #[error(
        "type {0:?} is not a record type, one like A, AAAA, SRV, TXT or ANY is needed, or TYPE and a number"
    )]
    Type(String),
}

/// Describes a TTL. `source` names the setting that it comes from.
fn describe_ttl(seconds: u32, source: impl Into<String>) -> Ttl {
    let source = source.into();
    Ttl { seconds, source }
}

fn negative_ttl(settings: &Settings) -> Ttl {
    describe_ttl(settings.soa_ttl, "dns_config.soa.min_ttl")
}

impl Question {
    /// Parses a name, which is always treated as fully qualified, and a record type.
    ///
    /// # Errors
    /// [`QuestionError`].
    pub fn parse(name: &str, record_type: &str) -> Result<Self, QuestionError> {
        if name.is_empty() {
            return Err(QuestionError::Empty);
        }
        let wire = wire_from_text(name, MAX_NAME_BYTES)?;
        let record_type = parse_type(record_type)
            // The input is echoed in the error, so its length is limited.
            .ok_or_else(|| QuestionError::Type(record_type.chars().take(64).collect()))?;
        Ok(Self { wire, record_type, client: answers::CLIENT_ADDRESS })
    }

    fn name(&self) -> Name {
        let mut name = Name::default();
        name.parse(&self.wire).expect("`parse` only produces valid names");
        name
    }

    fn qtype(&self) -> u16 {
        self.record_type.into()
    }
}

/// Parses a type mnemonic in any case, or the generic form `TYPE65` (RFC 3597 §5).
fn parse_type(text: &str) -> Option<RecordType> {
    let upper = text.to_ascii_uppercase();
    match upper.strip_prefix("TYPE") {
        Some(number) => number.parse::<u16>().ok().map(RecordType::from),
        None => RecordType::from_str(&upper).ok(),
    }
}

impl Explainer {
    /// Creates an explainer for the answers that come from these sources.
    pub fn new(sources: Sources, slow_sources: impl Into<SlowPathSources>) -> Self {
        Self { sources, slow_sources: slow_sources.into() }
    }

    /// Explains the current answer to `question`. The cost grows with the size of the service, so
    /// do not call this on a thread that must not block.
    pub async fn explain(&self, question: &Question) -> Explanation {
        // An explanation is not a real query. So unencodable records go to a private counter, and
        // answers that omit instances are not logged (`partial_answer_log`).
        let sources = Sources {
            unencodable: Counter::default(),
            partial_answer_log: None,
            ..self.sources.clone()
        };
        // Run the queries first, so that whatever they fetch from the servers is in memory
        // afterwards.
        let (replies, failed_over) =
            answers::query_all(&sources, &self.slow_sources, question).await;
        let name = question.name();
        let failover_note = remote::failover_note(&sources, &name, failed_over.as_ref());
        // If another datacenter answered, the explanation must use its catalog and settings.
        let sources =
            remote::remote_sources(&sources, &name, &replies, failed_over).unwrap_or(sources);
        let settings = sources.settings.load_full();
        // Lift the limits, so that the lookup considers every instance.
        let context = Context {
            settings: &settings,
            qtype: question.qtype(),
            client: ClientKind::Tcp,
            origin: (&question.client, None),
            max_answers: usize::MAX,
            max_scan: usize::MAX,
        };
        let mut worker_state =
            WorkerState::new(sources.catalog.clone(), sources.unencodable.clone(), None);
        worker_state.datacenters = sources.datacenters.clone();
        let state = sources.catalog.state();
        let loaded_catalog = sources.freshness.is_loaded().then_some(&*state.catalog);
        let mut rule = rule::find(&context, &mut worker_state, loaded_catalog, &name);
        let upstream = &self.slow_sources.upstream;
        rule::run_prepared_query(&mut rule, (&settings, &sources.catalog), upstream).await;
        let instances = rule.service.as_ref().and_then(|named_service| {
            let service_question = instances::ServiceQuestion {
                service: named_service,
                routed: &rule.routed,
                settings: &settings,
                qtype: question.qtype(),
                type_name: question.record_type.to_string(),
            };
            instances::report(&state.catalog, &service_question)
        });
        let unlimited_records = instances.as_ref().map(instances::record_count);
        let (answers, records) =
            answers::describe(&replies, &settings, question.qtype(), unlimited_records);
        // RFC 2308 §5: the SOA record determines how long a negative answer may be cached.
        let is_negative = records.answer.is_empty() && !records.authority.is_empty();
        let ttl = match rule.ttl {
            Some(_) if is_negative => Some(negative_ttl(&settings)),
            ttl => ttl,
        };
        let mut notes = [rule.notes, rule.routed.notes].concat();
        notes.extend(failover_note);
        let service = rule.service.as_ref().map(|it| it.name.as_str());
        let access_note = settings.access.explain(service, rule.node.as_deref());
        notes.extend(access_note.filter(|_| !settings.is_remote));
        notes.extend(data_notes(&sources, &settings));
        Explanation {
            name: dotted(&question.wire) + ".",
            record_type: question.record_type.to_string(),
            rule: rule.keyword.to_owned(),
            meaning: rule.meaning,
            service: rule.service.as_ref().map(|service| service.name.clone()),
            tags: rule.service.map_or_else(Vec::new, |service| service.tags),
            node: rule.node,
            index: state.latest_index().0,
            ttl,
            instances,
            answers,
            records,
            notes,
        }
    }
}

/// Returns the notes on the data that the answer was built from.
fn data_notes(sources: &Sources, settings: &Settings) -> impl Iterator<Item = String> {
    let omitted = (sources.unencodable.get() > 0)
        .then(|| "records that cannot be encoded were omitted".to_owned());
    [omitted, staleness_note(sources, settings), origin_note(sources, settings)]
        .into_iter()
        .flatten()
}

/// Returns a note on how current the data is, or `None` on the leader.
fn staleness_note(sources: &Sources, settings: &Settings) -> Option<String> {
    let freshness = &sources.freshness;
    if !freshness.is_loaded() {
        return Some(NOT_LOADED.to_owned());
    }
    if freshness.is_leader() {
        return None;
    }
    let age = freshness.age();
    let limit = settings.max_stale;
    Some(match settings.allow_stale {
        false => "dns_config.allow_stale is off, so the leader is consulted first".to_owned(),
        true if age > limit => format!(
            "the leader was last heard from {age:?} ago, longer than dns_config.max_stale ({limit:?})"
        ),
        true => format!("the leader was last heard from {age:?} ago"),
    })
}

/// Returns a note if the data comes from another datacenter, or from a client agent's cache of the
/// catalog.
fn origin_note(sources: &Sources, settings: &Settings) -> Option<String> {
    if settings.is_remote {
        let remote = &settings.datacenter;
        return Some(format!("all of this was reported by the servers of {remote}"));
    }
    (!sources.catalog.is_complete()).then(|| PARTIAL_CATALOG_NOTE.to_owned())
}

/// Truncates `text` to [`MAX_CHARACTERS`] characters, since registered values can have any length.
fn truncate(mut text: String) -> String {
    if let Some((end, _)) = text.char_indices().nth(MAX_CHARACTERS) {
        text.truncate(end);
        text.push('…');
    }
    text
}

/// Converts a name in wire format to dotted lower case, without the final dot.
fn dotted(wire: &[u8]) -> String {
    let lower = wire.to_ascii_lowercase();
    labels(&lower).map(<[u8]>::escape_ascii).join(".")
}
