//! One line of a journal: a checksum followed by the records that change together.
//!
//! In `0a1b2c3d [{"service":{…}},{"check":{…}}]`, the eight hexadecimal digits are the CRC-32C of
//! everything after the space. The JSON contains no line breaks, so reading can resume after a
//! damaged line.

use std::fmt::Display;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use herald_document::{self as document, Dialect, Fields, Problem, Value};
use herald_health::CheckResult;
use herald_types::{CheckId, Service, ServiceId, TokenSecret};

use super::super::definition::CheckDefinition;
use super::json::{self, ObjectWriter};

/// The number of hexadecimal digits in a line's checksum.
const CHECKSUM_DIGITS: usize = 8;
/// The initial capacity of the buffer for a line.
const TYPICAL_LINE_BYTES: usize = 512;

/// A persisted entry, or its removal.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Record {
    /// A service with its token, but without its checks.
    Service(Arc<Service>, Option<TokenSecret>),
    /// A check. The ID is stored beside the definition.
    Check(CheckId, Arc<CheckDefinition>),
    /// A service was removed. The removal of each of its checks is a separate record.
    RemoveService(ServiceId),
    /// A check was removed.
    RemoveCheck(CheckId),
    /// The last result of a check.
    State(CheckId, SavedHealth),
    /// The saved result of a check was removed.
    RemoveState(CheckId),
}

/// The persisted result of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SavedHealth {
    pub(crate) report: CheckResult,
    /// When a TTL check expires, as wall-clock time since the epoch.
    pub(crate) until: Option<Duration>,
}

/// A line of the journal is damaged.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LineError {
    #[error("the header does not match the file")]
    Header,
    #[error("it is not a list of known records")]
    Unknown,
    #[error("its checksum does not match")]
    Checksum,
    #[error("it is not valid JSON: {0}")]
    Json(#[from] serde_json::Error),
    #[error("it has an invalid value: {0}")]
    Value(#[from] Problem),
}

/// Appends `records` to the buffer as one line.
pub(super) fn write(records: &[Record], line: &mut Vec<u8>) {
    let mut text = Vec::with_capacity(TYPICAL_LINE_BYTES);
    text.push(b'[');
    for record in records {
        ObjectWriter::write(&mut text, |out| record.write(out));
        text.push(b',');
    }
    // JSON allows no comma after the last record.
    text.pop_if(|last| *last == b',');
    text.push(b']');

    let checksum = crc32c::crc32c(&text);
    line.extend_from_slice(format!("{checksum:0CHECKSUM_DIGITS$x} ").as_bytes());
    line.extend_from_slice(&text);
    line.push(b'\n');
}

/// Parses a line, given without its newline.
pub(super) fn read(line: &[u8]) -> Result<Vec<Record>, LineError> {
    let (digits, rest) = line.split_at_checked(CHECKSUM_DIGITS).ok_or(LineError::Checksum)?;
    let text = rest.strip_prefix(b" ").ok_or(LineError::Checksum)?;
    if parse_checksum(digits) != Some(crc32c::crc32c(text)) {
        return Err(LineError::Checksum);
    }

    // The number of values is not limited, because this agent wrote the line and its checksum
    // matches.
    let Value::List(items) = document::json::parse(text, usize::MAX)?.value else {
        return Err(LineError::Unknown);
    };
    let mut records = Vec::with_capacity(items.len());
    for item in items {
        // A failed read has at least one problem; report the first.
        let decoded = document::read(item, Dialect::Journal, Record::read)
            .map_err(|mut problems| problems.remove(0))?;
        records.push(decoded.value.ok_or(LineError::Unknown)?);
    }
    Ok(records)
}

fn parse_checksum(digits: &[u8]) -> Option<u32> {
    let text = str::from_utf8(digits).ok()?;
    u32::from_str_radix(text, 16).ok()
}

impl Record {
    fn write(&self, out: &mut ObjectWriter<'_>) {
        match self {
            Self::Service(service, token) => ObjectWriter::write(out.key("service"), |out| {
                json::write_service(service, out);
                out.optional("token", &token.as_deref());
            }),
            Self::Check(id, check) => {
                ObjectWriter::write(out.key("check"), |out| json::write_check(id, check, out));
            }
            Self::State(id, health) => ObjectWriter::write(out.key("state"), |out| {
                out.required("id", id.as_str());
                out.required("status", health.report.status.as_str());
                out.required("output", &health.report.output);
                out.optional("until", &health.until);
            }),
            Self::RemoveService(id) => out.required("no_service", id.as_str()),
            Self::RemoveCheck(id) => out.required("no_check", id.as_str()),
            Self::RemoveState(id) => out.required("no_state", id.as_str()),
        }
    }

    /// Returns `None` for a record that is invalid or of an unknown type.
    fn read(fields: &mut Fields<'_>) -> Option<Self> {
        if let Some(mut field) = fields.take("service") {
            let (token, validated) = field.object(|fields| {
                let token = crate::parse::read_token(fields);
                (token, json::read_service(fields))
            })?;
            let service = field.ok_or_reject(validated)?;
            return Some(Self::Service(service.into(), token));
        }
        if let Some(mut field) = fields.take("check") {
            let validated = field.object(json::read_check)?;
            let (id, check) = field.ok_or_reject(validated)?;
            return Some(Self::Check(id, check.into()));
        }
        if let Some(Some(state)) = fields.object("state", Self::read_state) {
            return Some(state);
        }
        if let Some(id) = parse_field(fields, "no_service") {
            return Some(Self::RemoveService(id));
        }
        if let Some(id) = parse_field(fields, "no_check") {
            return Some(Self::RemoveCheck(id));
        }
        parse_field(fields, "no_state").map(Self::RemoveState)
    }

    fn read_state(fields: &mut Fields<'_>) -> Option<Self> {
        let id = parse_field(fields, "id")?;
        let status = parse_field(fields, "status")?;
        let output = fields.get::<String>("output").into();
        let until = fields.get("until");
        let report = CheckResult { status, output };
        Some(Self::State(id, SavedHealth { report, until }))
    }
}

/// Takes the string field `name` and parses it. Returns `None` if it is missing or invalid.
fn parse_field<T: FromStr<Err: Display>>(fields: &mut Fields<'_>, name: &'static str) -> Option<T> {
    fields.take(name)?.parse("a string", str::parse)
}

#[cfg(test)]
mod tests;
