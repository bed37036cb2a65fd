//! Static zones: RFC 1035 §5 master files, loaded at start and served by hickory-server.
//!
//! A directory holds a file for each zone, `<origin>.zone`. Owns reading the files and the size
//! of an answer; when a query comes here is decided by `answer`, that it is answered in time is
//! `slow`. `entries` cuts a file into directives and records, and `records` makes the zone of them.
//!
//! **Invariant**: what the parser cannot digest is refused before or while it parses; a bad file
//! is an error at start and never a panic.

use std::io;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use hickory_proto::op::Edns;
use hickory_proto::rr::{Name, Record};
use hickory_proto::serialize::binary::BinEncoder;
use hickory_server::net::NetError;
use hickory_server::net::runtime::TokioTime;
use hickory_server::net::xfer::Protocol;
use hickory_server::server::{Request, RequestHandler, ResponseHandler, ResponseInfo};
use hickory_server::store::in_memory::InMemoryZoneHandler;
use hickory_server::zone_handler::{Catalog, MessageResponse};

use super::handler::{ReceivedQuery, Transport};
use super::settings::Settings;
use entries::Refusal;

mod entries;
mod records;
#[cfg(test)]
mod tests;

/// Ending of a zone file's name.
const EXTENSION: &str = "zone";

/// Longest file.
const FILE_OCTETS_MAX: u64 = 64 * 1024 * 1024;

/// The EDNS size that answers advertise: what fits common paths without fragments.
const EDNS_OCTETS: u16 = 1_232;

/// Octets that most answers have room in.
const COMMON_OCTETS: usize = 512;

/// The loaded zones. Clones share them.
#[derive(Clone, derive_more::Debug, Default)]
pub struct StaticZones {
    #[debug(skip)]
    catalog: Arc<Catalog>,
    origins: Vec<String>,
}

/// The outcome of a query to the static zones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    /// A message for the client.
    Made(Vec<u8>),
    /// The answer could not be encoded.
    Failed,
    /// It asks for no name of these zones.
    NotCovered,
}

/// Why zones were not loaded. Nothing of the directory is served then.
#[derive(Debug, thiserror::Error)]
pub enum ZonesError {
    /// The directory or a file cannot be read.
    #[error("cannot read zones in {path}: {source}", path = .path.display())]
    Read {
        /// The directory or file.
        path: PathBuf,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// A file is not a zone.
    #[error("bad zone file {path}{line}: {reason}", path = .path.display(),
        line = .line.map(|line| format!(":{line}")).unwrap_or_default())]
    Bad {
        /// The file.
        path: PathBuf,
        /// The line at fault, counted from 1; none if the whole file is at fault.
        line: Option<usize>,
        /// What is wrong with it.
        reason: String,
    },
}

impl StaticZones {
    /// No zones.
    pub fn none() -> Self {
        Self::default()
    }

    /// Loads every `<origin>.zone` of `directory`; other files are left alone. Reads files, so
    /// not for async code.
    ///
    /// # Errors
    /// The directory or a zone file cannot be read, or a zone file is malformed: it names file,
    /// line and reason.
    pub fn load(directory: &Path) -> Result<Self, ZonesError> {
        let mut paths = Vec::new();
        for entry in std::fs::read_dir(directory).map_err(unreadable(directory))? {
            let path = entry.map_err(unreadable(directory))?.path();
            if path
                .extension()
                .is_some_and(|extension| extension == EXTENSION)
            {
                paths.push(path);
            }
        }
        paths.sort();
        let mut catalog = Catalog::new();
        let mut origins = Vec::new();
        for path in paths {
            let (origin, zone) = read(&path)?;
            origins.push(origin.to_ascii());
            catalog.upsert(origin.into(), vec![Arc::new(zone)]);
        }
        Ok(Self {
            catalog: Arc::new(catalog),
            origins,
        })
    }

    /// Names of the zones, fully qualified and in lower case, like `example.`: what goes to
    /// `slow_zones` of the answers' settings.
    pub fn origins(&self) -> &[String] {
        &self.origins
    }

    /// Answers `query`, in no more octets than `settings` allow and its client takes.
    pub(crate) async fn answer(
        &self,
        query: &[u8],
        received: &ReceivedQuery,
        settings: &Settings,
    ) -> Answer {
        let protocol = match received.transport {
            Transport::Udp => Protocol::Udp,
            Transport::Tcp => Protocol::Tcp,
        };
        let request = match Request::from_bytes(query.to_vec(), received.source, protocol) {
            Ok(request) if self.covers(&request) => request,
            // Malformed queries are left to `question`, which judges all others too.
            _ => return Answer::NotCovered,
        };
        let accepted = request.edns.as_ref().map(Edns::max_payload);
        let collect = Collect {
            limit: received.answer_max(accepted, settings),
            encoded: Arc::default(),
        };
        self.catalog
            .handle_request::<_, TokioTime>(&request, collect.clone())
            .await;
        let mut encoded = collect
            .encoded
            .lock()
            .expect("no holder of this lock panics");
        match std::mem::take(&mut *encoded) {
            octets if octets.is_empty() => Answer::Failed,
            octets => Answer::Made(octets),
        }
    }

    fn covers(&self, request: &Request) -> bool {
        let info = request.request_info();
        info.is_ok_and(|info| self.catalog.find(info.query.name()).is_some())
    }
}

/// Reads the zone that the file at `path` is named after.
fn read(path: &Path) -> Result<(Name, InMemoryZoneHandler), ZonesError> {
    let bad = |Refusal { line, reason }| ZonesError::Bad {
        path: path.to_owned(),
        line,
        reason,
    };
    let octets = std::fs::metadata(path).map_err(unreadable(path))?.len();
    if octets > FILE_OCTETS_MAX {
        let reason = format!("{octets} octets long, at most {FILE_OCTETS_MAX} are read");
        return Err(bad(Refusal::of_file(reason)));
    }
    let origin = origin_of(path).map_err(Refusal::of_file).map_err(bad)?;
    let file = std::fs::read(path).map_err(unreadable(path))?;
    let zone = records::read(&origin, &file).map_err(bad)?;
    Ok((origin, zone))
}

fn origin_of(path: &Path) -> Result<Name, String> {
    let stem = path.file_stem().and_then(|stem| stem.to_str());
    let stem = stem.ok_or("its name is not text")?;
    let mut origin = Name::from_str(stem)
        .map_err(|error| format!("{stem:?} is not a domain name: {error}"))?
        .to_lowercase();
    origin.set_fqdn(true);
    Ok(origin)
}

fn unreadable(path: &Path) -> impl FnOnce(io::Error) -> ZonesError {
    let path = path.to_owned();
    move |source| ZonesError::Read { path, source }
}

/// Takes the response that the catalog makes.
#[derive(Clone)]
struct Collect {
    limit: u16,
    encoded: Arc<Mutex<Vec<u8>>>,
}

#[async_trait]
impl ResponseHandler for Collect {
    async fn send_response<'a>(
        &mut self,
        mut response: MessageResponse<
            '_,
            'a,
            impl Iterator<Item = &'a Record> + Send + 'a,
            impl Iterator<Item = &'a Record> + Send + 'a,
            impl Iterator<Item = &'a Record> + Send + 'a,
            impl Iterator<Item = &'a Record> + Send + 'a,
        >,
    ) -> Result<ResponseInfo, NetError> {
        let edns: Option<Edns> = response.edns().cloned().map(|mut edns| {
            edns.set_max_payload(EDNS_OCTETS);
            edns
        });
        if let Some(edns) = &edns {
            response.set_edns(edns);
        }
        let mut octets = Vec::with_capacity(COMMON_OCTETS);
        let mut encoder = BinEncoder::new(&mut octets);
        encoder.set_max_size(self.limit);
        let info = response.destructive_emit(&mut encoder)?;
        *self.encoded.lock().expect("no holder of this lock panics") = octets;
        Ok(info)
    }
}
