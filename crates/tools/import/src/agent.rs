//! Reads the local state of a Consul agent: the files that herald has in the same format, and the
//! registrations. There is one JSON file for each service, each check, and each result of a TTL
//! check. The names of those files differ among releases, and mean nothing.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use herald_acl::AgentTokens;
use herald_document::{self as document, Dialect, Fields, Problem, quote_truncated, tolerant};
use herald_local::{
    CheckDefinition, CheckKind, CheckResult, DefinitionError, RawCheck, RawService, Registrations,
    ServiceDefinition, TtlResult,
};
use herald_runtime::clock;
use herald_runtime::keyring::Keyring;
use herald_types::{CheckId, NameError, NodeId, Status, StatusError, TokenSecret};

use crate::error::{ImportError, InFile as _};
use crate::server::list;

/// The members of the LAN pool. Consul keeps this file open, and appends to it at every start.
pub(crate) const MEMBERS_FILE: &str = "serf/local.snapshot";
const NODE_ID_FILE: &str = "node-id";
const TOKENS_FILE: &str = "acl-tokens.json";
const LAN_KEYRING: &str = "serf/local.keyring";
const WAN_KEYRING: &str = "serf/remote.keyring";
/// The files that herald has in the same format.
const COPIED_FILES: [&str; 6] =
    [NODE_ID_FILE, TOKENS_FILE, MEMBERS_FILE, LAN_KEYRING, "serf/remote.snapshot", WAN_KEYRING];

/// What herald takes over from an agent, whether client or server.
pub struct AgentFiles {
    /// What programs have registered.
    pub registrations: Registrations,
    /// The files that are left out, each with the reason.
    pub skipped: Vec<ImportError>,
    /// The contents of the files to copy, by name.
    pub(crate) copies: Vec<(&'static str, Vec<u8>)>,
}

/// A file in `services`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ServiceFile {
    /// The service, with nearly the fields of a registration.
    #[serde(deserialize_with = "tolerant::or_default")]
    service: Map<String, Value>,
    #[serde(deserialize_with = "tolerant::or_default")]
    token: String,
}

/// A file in `checks`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct CheckFile {
    #[serde(rename = "Check", deserialize_with = "tolerant::object")]
    row: CheckRow,
    /// How to run the check, with the fields of a registration.
    #[serde(rename = "ChkType", deserialize_with = "tolerant::or_default")]
    settings: Option<Map<String, Value>>,
    #[serde(deserialize_with = "tolerant::or_default")]
    token: String,
}

/// A check's row in the catalog.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct CheckRow {
    #[serde(rename = "CheckID", deserialize_with = "tolerant::or_default")]
    id: String,
    #[serde(deserialize_with = "tolerant::or_default")]
    name: String,
    #[serde(deserialize_with = "tolerant::or_default")]
    notes: String,
    #[serde(rename = "ServiceID", deserialize_with = "tolerant::or_default")]
    service_id: String,
}

/// A file in `checks/state`: the last result of a TTL check.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ResultFile {
    #[serde(rename = "CheckID", deserialize_with = "tolerant::or_default")]
    id: String,
    #[serde(deserialize_with = "tolerant::or_default")]
    status: String,
    #[serde(deserialize_with = "tolerant::or_default")]
    output: String,
    /// In seconds since the Unix epoch.
    #[serde(deserialize_with = "tolerant::or_default")]
    expires: u64,
}

/// Reads an agent's files. A file with unusable content is left out, but a file that cannot be read
/// at all is an error. Otherwise, running herald as the wrong user would leave out everything.
pub(crate) fn read(data_dir: &Path, is_server: bool) -> Result<AgentFiles, ImportError> {
    let mut skipped = Vec::new();
    let services = list(&data_dir.join("services"))?;
    let checks = list(&data_dir.join("checks"))?;
    let mut results = list(&data_dir.join("checks/state"))?;
    results.retain(|path| is_from_this_boot(path));
    let registrations = Registrations {
        services: read_all(&services, convert_service, &mut skipped)?,
        checks: read_all(&checks, convert_check, &mut skipped)?,
        results: read_all(&results, convert_result, &mut skipped)?,
    };
    let copies = read_copies(data_dir, is_server, &mut skipped)?;
    Ok(AgentFiles { registrations, skipped, copies })
}

/// Reads the files that herald copies, by name, and adds the unusable ones to `skipped`.
fn read_copies(
    data_dir: &Path,
    is_server: bool,
    skipped: &mut Vec<ImportError>,
) -> Result<Vec<(&'static str, Vec<u8>)>, ImportError> {
    let mut copies = Vec::new();
    for name in COPIED_FILES {
        let path = data_dir.join(name);
        let Some(content) = read_if_present(&path)? else {
            continue;
        };

        // A damaged keyring is an error. Without its keyring, the agent would gossip unencrypted,
        // or with a key that was retired.
        if name == LAN_KEYRING || (name == WAN_KEYRING && is_server) {
            Keyring::load(&path).in_file(&path)?;
        }
        if name == NODE_ID_FILE && !is_node_id(&content) {
            skipped.push(ImportError::new(path, FileError::NodeId));
        } else if name == TOKENS_FILE
            && let Err(error) = AgentTokens::check_file(&path)
        {
            skipped.push(ImportError::new(path, error));
        } else {
            copies.push((name, content));
        }
    }
    Ok(copies)
}

/// Returns whether the takeover leaves out the node ID in `data_dir`.
pub(crate) fn has_unusable_node_id(data_dir: &Path) -> bool {
    fs::read(data_dir.join(NODE_ID_FILE)).is_ok_and(|content| !is_node_id(&content))
}

fn is_node_id(content: &[u8]) -> bool {
    str::from_utf8(content).is_ok_and(|id| id.trim().parse::<NodeId>().is_ok())
}

fn read_if_present(path: &Path) -> Result<Option<Vec<u8>>, ImportError> {
    match fs::read(path) {
        Ok(content) => Ok(Some(content)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(ImportError::new(path, error)),
    }
}

/// Returns whether a file has been written since the machine booted.
pub(crate) fn is_from_this_boot(path: &Path) -> bool {
    let booted = UNIX_EPOCH + clock::since_epoch().saturating_sub(clock::since_boot());
    let modified = fs::metadata(path).and_then(|metadata| metadata.modified());
    modified.is_ok_and(|modified| modified >= booted)
}

/// Why a file is left out.
#[derive(Debug, thiserror::Error)]
enum FileError {
    #[error("it is not a UUID, so the node gets a new ID unless node_id is set")]
    NodeId,
    #[error("it is empty")]
    Empty,
    #[error("it is not valid JSON at line {line}")]
    Syntax { line: usize },
    #[error("{}: {cause}", quote_truncated(.id))]
    Named { id: String, cause: ContentError },
    #[error(transparent)]
    Unnamed(ContentError),
}

/// Why the service, check or result in a file cannot be converted.
#[derive(Debug, thiserror::Error)]
enum ContentError {
    #[error("it has no service")]
    NoService,
    #[error("the check has no definition")]
    NoDefinition,
    #[error(transparent)]
    Field(#[from] Problem),
    #[error(transparent)]
    Definition(#[from] DefinitionError),
    #[error(transparent)]
    Id(#[from] NameError),
    #[error(transparent)]
    Status(#[from] StatusError),
}

/// Converts the files at `paths`, and adds those that herald cannot use to `skipped`.
fn read_all<F: DeserializeOwned + Default, T>(
    paths: &[PathBuf],
    convert: fn(F) -> Result<T, ContentError>,
    skipped: &mut Vec<ImportError>,
) -> Result<Vec<T>, ImportError> {
    let mut converted = Vec::new();
    for path in paths {
        // Consul writes a temporary file first, which a crash can leave behind.
        if !path.is_file() || path.as_os_str().as_encoded_bytes().ends_with(b"tmp") {
            continue;
        }
        let Some(bytes) = read_if_present(path)? else {
            continue;
        };
        match convert_file(&bytes, convert) {
            Ok(entry) => converted.push(entry),
            Err(reason) => skipped.push(ImportError::new(path, reason)),
        }
    }
    Ok(converted)
}

fn convert_file<F: DeserializeOwned + Default, T>(
    bytes: &[u8],
    convert: fn(F) -> Result<T, ContentError>,
) -> Result<T, FileError> {
    if bytes.is_empty() {
        return Err(FileError::Empty);
    }
    // Report only the line, because the parser's own message could quote a token.
    let file: Value =
        serde_json::from_slice(bytes).map_err(|error| FileError::Syntax { line: error.line() })?;

    // The name of the file does not identify its content, so an error names the ID inside.
    let id = ["/Service/ID", "/Check/CheckID", "/CheckID"]
        .into_iter()
        .find_map(|pointer| file.pointer(pointer)?.as_str());
    convert(tolerant::from_object(&file)).map_err(|cause| match id {
        Some(id) => FileError::Named { id: id.to_owned(), cause },
        None => FileError::Unnamed(cause),
    })
}

fn convert_service(file: ServiceFile) -> Result<ServiceDefinition, ContentError> {
    let mut service = file.service;
    // The file has the service's name in `Service`, but a registration has it in `Name`.
    let name = service.get("Service").cloned().ok_or(ContentError::NoService)?;
    service.insert("Name".to_owned(), name);
    let mut definition = parse(&service.into(), RawService::from_fields)?.validate()?;
    definition.token = token(file.token);
    Ok(definition)
}

fn convert_result(file: ResultFile) -> Result<TtlResult, ContentError> {
    let report = CheckResult { status: file.status.parse()?, output: file.output.into() };
    Ok(TtlResult { id: file.id.parse()?, report, until: Duration::from_secs(file.expires) })
}

fn convert_check(file: CheckFile) -> Result<(CheckId, CheckDefinition), ContentError> {
    let row = file.row;
    let id: CheckId = row.id.parse()?;
    let mut definition = match file.settings {
        Some(mut settings) => {
            // Clear the saved status. It is the status with which the check was first registered,
            // not the current one.
            settings.insert("Status".to_owned(), json!(""));
            // This name is a placeholder, which the name in the catalog row replaces below.
            settings.insert("Name".to_owned(), json!("unnamed"));
            parse(&settings.into(), RawCheck::from_fields)?.validate()?
        }
        None if is_maintenance(&id) => CheckDefinition {
            status: Some(Status::Critical),
            ..CheckDefinition::new(CheckKind::Maintenance)
        },
        None => return Err(ContentError::NoDefinition),
    };

    definition.name = row.name.into();
    definition.notes = row.notes.into();
    definition.service_id = herald_wire::parse_non_empty(&row.service_id)?;
    definition.token = token(file.token);
    Ok((id, definition))
}

/// Returns whether `id` is that of the check which puts a node or a service into maintenance.
fn is_maintenance(id: &CheckId) -> bool {
    id.as_str().starts_with("_node_maintenance") || id.as_str().starts_with("_service_maintenance:")
}

/// Reads `value` as the agent API would read a request.
fn parse<T>(value: &Value, reader: fn(&mut Fields<'_>) -> T) -> Result<T, ContentError> {
    let node = document::json::parse(value.to_string().as_bytes(), usize::MAX)?;
    let decoded = document::read(node, Dialect::LenientBody, reader)
        .map_err(|mut problems| problems.remove(0))?;
    Ok(decoded.value)
}

fn token(secret: String) -> Option<TokenSecret> {
    if secret.is_empty() { None } else { Some(secret.into()) }
}
