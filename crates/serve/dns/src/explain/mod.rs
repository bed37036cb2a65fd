//! Explains to operators why a question gets its answer, over HTTP and on the command line.
//!
//! The submodule `answers` sends the question through the real answering code three times: over UDP
//! without EDNS, over UDP with EDNS, and over TCP.
//!
//! A *rule* is a form of name, such as a service, node or reverse name. The submodule `rule` uses
//! the real name parsers to find the question's rule, and what the name refers to.
//!
//! The submodule `instances` derives from the catalog why each instance is included or excluded.
//!
//! None of this is on the hot path: it allocates, and scans all instances of a service.
//!
//! **Invariant**: wherever the answering code exposes a decision, this module calls it and does not
//! reimplement it. If the catalog changes during an explanation, the parts of the explanation may
//! disagree, but it does not fail.

mod answers;
mod assemble;
mod instances;
mod remote;
mod routing;
mod rule;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::str::FromStr;

use hickory_proto::rr::RecordType;
use itertools::Itertools;

use super::answer::Sources;
use crate::config::settings::Settings;
use crate::server::slow_path::SlowPathSources;
use crate::wire::name::{DomainError, MAX_NAME_BYTES, Name, labels, wire_from_text};

pub use herald_wire::explanation::{
    CheckReport, ClientAnswer, Explanation, InstanceReport, Instances, Records, Ttl,
};

/// Maximum number of instances that are listed individually.
pub const MAX_INSTANCES: usize = 1_000;

/// Maximum number of characters that an explanation quotes of a registered value, such as an
/// address or a check's output.
const MAX_CHARACTERS: usize = 512;

/// Maximum number of characters of an unknown record type that are quoted in the error message.
const MAX_ECHOED_CHARACTERS: usize = 64;

/// The default source address of the simulated queries, which determines the UDP size limit.
const CLIENT_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// The note that explains SERVFAIL before the catalog is loaded.
const NOT_LOADED: &str = "the catalog is not loaded yet: queries that need it fail (not ready) \
                          until a server has been reached";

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
    Ttl { seconds, source: source.into() }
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
        let Some(record_type) = parse_type(record_type) else {
            let echoed = record_type.chars().take(MAX_ECHOED_CHARACTERS).collect();
            return Err(QuestionError::Type(echoed));
        };
        Ok(Self { wire, record_type, client: CLIENT_ADDRESS })
    }

    fn name(&self) -> Name {
        let mut name = Name::default();
        name.parse(&self.wire).expect("`Question::parse` only produces valid names");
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
