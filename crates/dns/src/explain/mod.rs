//! Why a question gets the answer that it gets: for operators, over HTTP and on the command line.
//!
//! The answers are those of the code that answers queries, asked as three kinds of client would
//! (`answers`); what the name denotes comes from the same readers of names (`rule`); why each
//! instance is in or out comes from the catalog's state and from the views that DNS is made of
//! (`instances`). Off the hot path: it allocates, and a service's instances are all looked at.
//!
//! **Invariant**: nothing here is decided a second time where the answering code can be asked. A
//! change of the catalog between the parts shows as a difference between them, never as a failure.

mod answers;
mod elsewhere;
mod instances;
mod rule;

use std::str::FromStr;

use hickory_proto::rr::RecordType;
use itertools::Itertools;
use prometheus_client::metrics::counter::Counter;

use super::answer::Sources;
use crate::answer::tools::{Client, Context, Tools};
use crate::config::settings::Settings;
use crate::server::slow::Help;
use crate::wire::name::{DomainError, NAME_OCTETS_MAX, Name, labels, wire_from_text};

pub use herald_client::explanation::{
    CheckReport, ClientAnswer, Explanation, InstanceReport, Instances, Records, Ttl,
};

/// Most instances that are listed one by one.
pub const INSTANCES_MAX: usize = 1_000;

/// Longest text about one instance, in characters.
const CHARACTERS_MAX: usize = 512;

/// Why names get SERVFAIL before there is a catalog.
const NOT_LOADED: &str = "no state of the catalog is loaded yet: what needs one fails (not ready) \
                          until a server has been reached";

/// Where answers of client agents come from.
const PARTIAL: &str = "this client agent has what servers told it of names that were asked for, under \
                       an index of its own; it asks a server for others";

/// Explains answers. Clones are cheap and follow reloads.
#[derive(Clone)]
pub struct Explainer {
    sources: Sources,
    help: Help,
}

/// A question to be explained.
#[derive(Clone, Debug)]
pub struct Question {
    /// In wire format and lower case, with the root.
    wire: Box<[u8]>,
    record_type: RecordType,
}

/// Why a text is no question; nothing was looked up.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QuestionError {
    /// There is no name.
    #[error("name is empty, a domain name like web.service.consul is needed")]
    Empty,
    /// The name is no domain name.
    #[error("name {0}")]
    Name(#[from] DomainError),
    /// The type is not known.
    #[error(
        "type {0:?} is no record type, one like A, AAAA, SRV, TXT or ANY is needed, or TYPE and a number"
    )]
    Type(String),
}

fn negative_ttl(settings: &Settings) -> Ttl {
    Ttl {
        seconds: settings.soa_ttl,
        source: "dns_config.soa.min_ttl".to_owned(),
    }
}

impl Question {
    /// Reads a name, always taken as complete, and a type.
    ///
    /// # Errors
    /// [`QuestionError`].
    pub fn parse(name: &str, record_type: &str) -> Result<Self, QuestionError> {
        if name.is_empty() {
            return Err(QuestionError::Empty);
        }
        let wire = wire_from_text(name, NAME_OCTETS_MAX)?;
        let record_type = read_type(record_type)
            .ok_or_else(|| QuestionError::Type(record_type.chars().take(64).collect()))?;
        Ok(Self { wire, record_type })
    }

    fn name(&self) -> Name {
        let mut name = Name::default();
        name.read(&self.wire)
            .expect("`parse` makes whole names that are not too long");
        name
    }

    fn qtype(&self) -> u16 {
        self.record_type.into()
    }

    /// The name as people write it.
    fn text(&self) -> String {
        dotted(&self.wire) + "."
    }
}

/// A mnemonic in any case, or `TYPE65` (RFC 3597 §5).
fn read_type(text: &str) -> Option<RecordType> {
    let upper = text.to_ascii_uppercase();
    match upper.strip_prefix("TYPE") {
        Some(number) => number.parse::<u16>().ok().map(RecordType::from),
        None => RecordType::from_str(&upper).ok(),
    }
}

impl Explainer {
    /// Explains what is answered from these sources and with this help.
    pub fn new(sources: Sources, help: impl Into<Help>) -> Self {
        let help = help.into();
        Self { sources, help }
    }

    /// Explains what `question` is answered now. Takes as long as its service is large: not for a
    /// thread that must not block.
    pub async fn explain(&self, question: &Question) -> Explanation {
        // An explanation is no query: it is neither counted nor logged.
        let sources = Sources {
            unencodable: Counter::default(),
            reminders: None,
            ..self.sources.clone()
        };
        // First, so that what they ask servers for is in memory then.
        let (replies, failed_over) = answers::ask_all(&sources, &self.help, question).await;
        let name = question.name();
        let failover = elsewhere::failover(&sources, &name, failed_over.as_ref());
        let sources = elsewhere::sources(&sources, &name, &replies, failed_over).unwrap_or(sources);
        let settings = sources.settings.load_full();
        let context = Context {
            settings: &settings,
            qtype: question.qtype(),
            client: Client::Tcp,
            answers_max: usize::MAX,
            scan_max: usize::MAX,
        };
        let mut tools = Tools::new(sources.catalog.clone(), sources.unencodable.clone(), None);
        tools.datacenters = sources.datacenters.clone();
        let state = sources.catalog.state();
        let loaded = sources.freshness.is_loaded().then_some(&*state.catalog);
        let mut rule = rule::find(&context, &mut tools, loaded, &name);
        rule::run_query(&mut rule, &settings, &self.help.behind).await;
        let instances = rule.service.as_ref().and_then(|denoted| {
            let asked = instances::ServiceQuestion {
                denoted,
                settings: &settings,
                qtype: question.qtype(),
                type_text: question.record_type.to_string(),
            };
            instances::report(&state.catalog, &asked)
        });
        let possible = instances.as_ref().map(instances::record_count);
        let (answers, records) = answers::describe(&replies, &settings, question.qtype(), possible);
        // RFC 2308 §5: that there is nothing may be believed as long as the SOA record says.
        let is_denied = records.answer.is_empty() && !records.authority.is_empty();
        let ttl = match rule.ttl {
            Some(_) if is_denied => Some(negative_ttl(&settings)),
            ttl => ttl,
        };
        let mut notes = rule.notes;
        notes.extend(failover);
        if sources.unencodable.get() > 0 {
            notes.push("records that no message can carry were left out".to_owned());
        }
        notes.extend(staleness(&sources, &settings));
        if settings.is_foreign {
            notes.push(format!(
                "all of this is what servers of {} have told",
                settings.datacenter
            ));
        } else if !sources.catalog.is_whole() {
            notes.push(PARTIAL.to_owned());
        }
        Explanation {
            name: question.text(),
            record_type: question.record_type.to_string(),
            rule: rule.word.to_owned(),
            meaning: rule.meaning,
            service: rule.service.as_ref().map(|denoted| denoted.name.clone()),
            tags: rule.service.map_or_else(Vec::new, |denoted| denoted.tags),
            node: rule.node,
            index: state.applied().0,
            ttl,
            instances,
            answers,
            records,
            notes,
        }
    }
}

fn staleness(sources: &Sources, settings: &Settings) -> Option<String> {
    let freshness = &sources.freshness;
    if !freshness.is_loaded() {
        return Some(NOT_LOADED.to_owned());
    }
    if freshness.leads() {
        return None;
    }
    let age = freshness.age();
    let limit = settings.max_stale;
    Some(match settings.allow_stale {
        false => "dns_config.allow_stale is off, so that the leader is asked first".to_owned(),
        true if age > limit => format!(
            "the leader was last heard of {age:?} ago, longer than dns_config.max_stale ({limit:?})"
        ),
        true => format!("the leader was last heard of {age:?} ago"),
    })
}

/// At most [`CHARACTERS_MAX`] characters of `text`: what clients registered has any length.
fn cut(mut text: String) -> String {
    if let Some((end, _)) = text.char_indices().nth(CHARACTERS_MAX) {
        text.truncate(end);
        text.push('…');
    }
    text
}

/// A name in wire format as people write it, in lower case and without the final dot.
fn dotted(wire: &[u8]) -> String {
    let lower = wire.to_ascii_lowercase();
    labels(&lower).map(<[u8]>::escape_ascii).join(".")
}
