//! Static zones: RFC 1035 §5 master files, loaded at startup. They are served on the slow path,
//! that is, by tokio tasks and not by the UDP worker threads.
//!
//! A directory holds one file per zone, `<origin>.zone`. The submodule `entries` splits a file into
//! directives and records, `records` parses them, and `zone` looks up names.
//!
//! **Invariant**: input that the parser cannot handle is rejected before or during parsing. A bad
//! file is a startup error, never a panic.

use std::collections::HashMap;
use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;

use hickory_proto::op::{Edns, Message, Query};
use hickory_proto::rr::{Name, RecordType};

use super::handler::{Action, ReceivedQuery};
use crate::config::settings::{Settings, ZoneMatch};
use crate::wire::response::{self, TcPolicy};
use records::ZoneFileError;
use zone::Zone;

mod entries;
mod records;
#[cfg(test)]
mod tests;
mod zone;

/// The file name extension of zone files.
const EXTENSION: &str = "zone";

/// Maximum size of a zone file.
const MAX_FILE_BYTES: u64 = 64 * 1024 * 1024;

/// The loaded zones. Clones share them.
#[derive(Clone, derive_more::Debug, Default)]
pub struct StaticZones {
    #[debug(skip)]
    zones: Arc<HashMap<Name, Zone>>,
    origins: Vec<String>,
}

/// Why zones could not be loaded. No zone from the directory is served in that case.
#[derive(Debug, thiserror::Error)]
pub enum ZonesError {
    /// The directory or a file cannot be read.
    #[error("cannot read zones in {path}: {source}", path = .path.display())]
    Read {
        /// The directory or file.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// A file is not a valid zone.
    #[error("bad zone file {path}{line}: {reason}", path = .path.display(),
        line = .line.map(|line| format!(":{line}")).unwrap_or_default())]
    Invalid {
        /// The file.
        path: PathBuf,
        /// The offending line, counted from 1, or `None` if the error concerns the whole file.
        line: Option<usize>,
        /// What is wrong with it.
        reason: Box<dyn Error + Send + Sync>,
    },
}

impl StaticZones {
    /// Returns an empty set of zones.
    pub fn none() -> Self {
        Self::default()
    }

    /// Loads every `<origin>.zone` in `directory`, ignoring other files. Does blocking I/O, so it
    /// must not be called from async code.
    ///
    /// # Errors
    /// [`ZonesError`] if the directory or a zone file cannot be read, or a zone file is malformed.
    /// It names the file, line and reason.
    pub fn load(directory: &Path) -> Result<Self, ZonesError> {
        let mut paths = Vec::new();
        for entry in std::fs::read_dir(directory).map_err(read_error(directory))? {
            let path = entry.map_err(read_error(directory))?.path();
            if path.extension().is_some_and(|extension| extension == EXTENSION) {
                paths.push(path);
            }
        }
        // Directory order is arbitrary; sorting makes the origins and the first error reproducible.
        paths.sort();

        let mut zones = HashMap::new();
        let mut origins = Vec::new();
        for path in paths {
            let (origin, zone) = load_file(&path)?;
            origins.push(origin.to_ascii());
            zones.insert(origin, zone);
        }
        Ok(Self { zones: Arc::new(zones), origins })
    }

    /// Returns the zone names, fully qualified and in lower case, like `example.`. The DNS options
    /// need them as `static_zones`.
    pub fn origins(&self) -> &[String] {
        &self.origins
    }

    /// Answers `query`. Returns the next action (send, forward to the recursors, or follow a CNAME)
    /// with the message that it applies to. Returns `None` if the name is not in a static zone, or
    /// the query is malformed.
    pub fn answer(
        &self,
        query: &[u8],
        received: &ReceivedQuery,
        settings: &Settings,
    ) -> Option<(Action, Vec<u8>)> {
        // Every query on the slow path passes here, so skip decoding if there are no zones.
        if self.zones.is_empty() {
            return None;
        }

        let parsed = Message::from_vec(query).ok()?;
        let question = parsed.queries.first()?;
        // The catalog's domain may lie within a static zone, and then takes precedence.
        let ZoneMatch::Static = response::match_zone(&question.name, settings) else {
            return None;
        };
        let found = self.lookup(question)?;

        let client = received.source.ip();
        // A stub resolver cannot follow a referral (RFC 1034 §4.3.1), so ask the recursors instead.
        let may_recurse = parsed.recursion_desired && settings.recurses_for(client);
        if may_recurse && response::is_referral(&found) {
            return Some((Action::Forward, query.to_vec()));
        }

        let is_alias = response::has_type(&found.answers, RecordType::CNAME);
        let answer = response::for_query(&parsed, found, client, settings);
        let edns_size = parsed.edns.as_ref().map(Edns::max_payload);
        let max_bytes = received.max_answer_bytes(edns_size, settings);
        if is_alias && response::follows_aliases(question.query_type) {
            // Encode without a size limit. The code that follows the CNAME applies `max_bytes` to
            // the finished answer.
            let bytes = answer.to_vec().ok()?;
            let action = Action::Alias {
                length: bytes.len().try_into().ok()?,
                max_bytes,
                has_edns: edns_size.is_some(),
            };
            return Some((action, bytes));
        }

        // `enable_truncate` does not apply to static zones.
        let bytes = response::encode(answer, max_bytes, TcPolicy::OnAnyOmission, settings)?;
        Some((Action::Send(bytes.len()), bytes))
    }

    /// Looks up `question` in the longest zone that contains its name.
    pub(super) fn lookup(&self, question: &Query) -> Option<Message> {
        let name = &question.name;
        // Try each suffix of the name as an origin, the longest first.
        let depths = (0..=name.iter().count()).rev();
        let mut zones = depths.filter_map(|depth| self.zones.get(&name.trim_to(depth)));
        let longest = zones.next()?;

        // RFC 4035 §3.1.4.1: the DS records of a zone are in its parent.
        if question.query_type == RecordType::DS
            && let Some(parent) = zones.find(|zone| zone.delegates(name))
        {
            return Some(parent.lookup(name, question.query_type));
        }
        Some(longest.lookup(name, question.query_type))
    }
}

/// Loads the zone file at `path`, whose name gives the origin.
fn load_file(path: &Path) -> Result<(Name, Zone), ZonesError> {
    let invalid = |error: ZoneFileError| ZonesError::Invalid {
        path: path.to_owned(),
        line: error.line(),
        reason: Box::new(error),
    };
    let size = std::fs::metadata(path).map_err(read_error(path))?.len();
    if size > MAX_FILE_BYTES {
        return Err(invalid(ZoneFileError::TooLarge { size, max: MAX_FILE_BYTES }));
    }

    let origin = origin_of(path).map_err(invalid)?;
    let file = std::fs::read(path).map_err(read_error(path))?;
    let zone = records::parse_zone(&origin, &file).map_err(invalid)?;
    Ok((origin, zone))
}

/// Derives the zone's name from the name of its file.
fn origin_of(path: &Path) -> Result<Name, ZoneFileError> {
    let Some(stem) = path.file_stem().and_then(|stem| stem.to_str()) else {
        return Err(ZoneFileError::NameNotUtf8);
    };
    let name = Name::from_str(stem).map_err(|error| ZoneFileError::BadName {
        stem: stem.to_owned(),
        reason: error.to_string(),
    })?;
    let mut origin = name.to_lowercase();
    origin.set_fqdn(true);
    Ok(origin)
}

fn read_error(path: &Path) -> impl FnOnce(io::Error) -> ZonesError {
    let path = path.to_owned();
    move |source| ZonesError::Read { path, source }
}
