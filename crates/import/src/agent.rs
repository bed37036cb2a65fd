//! Reads what programs have registered at a Consul agent: one JSON file for each service, each check,
//! and each result of a TTL check. The names of the files differ among releases, and mean nothing.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use serde_json::{Value, json};

use herald_base::clock;
use herald_base::document::{self, Dialect, Fields};
use herald_local::{CheckDefinition, CheckKind, CheckResult, RawCheck, RawService, Registrations};
use herald_types::{CheckId, Status, TokenSecret};

use crate::error::{ImportError, InFile as _};
use crate::server::list;

/// Reads all registrations in an agent's data directory.
pub(crate) fn read(data_dir: &Path) -> Result<Registrations, ImportError> {
    let mut results = list(&data_dir.join("checks/state"))?;
    results.retain(|path| is_from_this_boot(path));
    Ok(Registrations {
        services: read_all(&list(&data_dir.join("services"))?, |mut file| {
            let mut service = file["Service"].take();
            // A registration calls the same field `Name`.
            service["Name"] = service.get("Service").cloned().ok_or("it has no service")?;
            let mut definition = parse(&service, RawService::from_fields)?.validate()?;
            definition.token = token(&file);
            Ok(definition)
        })?,
        checks: read_all(&list(&data_dir.join("checks"))?, |file| check(&file))?,
        results: read_all(&results, |file| {
            let status = text(&file["Status"]).parse()?;
            let expires = Duration::from_secs(file["Expires"].as_u64().unwrap_or(0));
            Ok((
                text(&file["CheckID"]).parse()?,
                CheckResult {
                    status,
                    output: text(&file["Output"]).into(),
                },
                expires,
            ))
        })?,
    })
}

/// Returns whether a file has been written since the machine booted.
pub(crate) fn is_from_this_boot(path: &Path) -> bool {
    let booted = UNIX_EPOCH + clock::since_epoch().saturating_sub(clock::since_boot());
    let modified = fs::metadata(path).and_then(|metadata| metadata.modified());
    modified.is_ok_and(|modified| modified >= booted)
}

type Reason = Box<dyn std::error::Error>;

fn read_all<T>(
    paths: &[PathBuf],
    convert: fn(Value) -> Result<T, Reason>,
) -> Result<Vec<T>, ImportError> {
    let read = |path: &Path| {
        let bytes = fs::read(path)?;
        // The parser's message for a wrong type could quote a token.
        let file = serde_json::from_slice(&bytes)
            .map_err(|it| format!("it is not valid JSON at line {}", it.line()))?;
        match file {
            Value::Object(ref fields) if fields.get("Service").is_none_or(Value::is_object) => {
                convert(file)
            }
            _ => Err("it is not a registration".into()),
        }
    };
    // Consul writes a temporary file first, which a crash can leave behind.
    let is_complete =
        |path: &&Path| path.is_file() && !path.as_os_str().as_encoded_bytes().ends_with(b"tmp");
    paths
        .iter()
        .map(AsRef::as_ref)
        .filter(is_complete)
        .map(|path| read(path).in_file(path))
        .collect()
}

/// Converts a check. `Check` is its row in the catalog, and `ChkType` says how to run it.
fn check(file: &Value) -> Result<(CheckId, CheckDefinition), Reason> {
    let row = &file["Check"];
    let id: CheckId = text(&row["CheckID"]).parse()?;
    let mut definition = match &file["ChkType"] {
        Value::Object(settings) => {
            let mut settings = settings.clone();
            // The saved status is that of the registration, however the check has fared since.
            settings.insert("Status".to_owned(), json!(""));
            settings.insert("Name".to_owned(), json!("unnamed"));
            parse(&settings.into(), RawCheck::from_fields)?.validate()?
        }
        _ if id.as_str().starts_with("_node_maintenance")
            || id.as_str().starts_with("_service_maintenance:") =>
        {
            CheckDefinition {
                status: Some(Status::Critical),
                ..CheckDefinition::new(CheckKind::Maintenance)
            }
        }
        _ => return Err("the check has no definition".into()),
    };
    definition.name = text(&row["Name"]).into();
    definition.notes = text(&row["Notes"]).into();
    definition.service_id = herald_wire::parse_non_empty(text(&row["ServiceID"]))?;
    definition.token = token(file);
    Ok((id, definition))
}

/// Reads `value` as the agent API would read a request.
fn parse<T>(value: &Value, reader: fn(&mut Fields<'_>) -> T) -> Result<T, Reason> {
    let node = document::json::parse(value.to_string().as_bytes(), usize::MAX)?;
    let read = document::read(node, Dialect::LenientBody, reader);
    Ok(read.map_err(|mut problems| problems.remove(0))?.0)
}

fn token(file: &Value) -> Option<TokenSecret> {
    Some(text(&file["Token"]))
        .filter(|it| !it.is_empty())
        .map(|it| it.to_owned().into())
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
