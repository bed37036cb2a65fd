//! Builds a zone from the entries (directives and records) of a zone file.
//!
//! The hickory library parses names, TTLs, types and data. It is given one record at a time,
//! because its errors have no line numbers, and because it skips some errors when it reads a whole
//! file.
//!
//! **Invariant**: every record of the file ends up in the zone, or the file is rejected. Records
//! with the same name, type and data are merged (RFC 2181 §5).

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::str::FromStr;

use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType, RrKey};
use hickory_proto::serialize::binary::BinEncodable;
use hickory_proto::serialize::txt::{ParseError, Parser, parse_ttl};
use hickory_server::store::in_memory::InMemoryZoneHandler;
use hickory_server::zone_handler::{AxfrPolicy, ZoneType};

use super::entries::{self, Entry, LineError, SyntaxError};
use super::zone::Zone;

/// The serial that hickory stores with each set of records. Only the records are read back.
const UNUSED_SERIAL: u32 = 0;

/// Why a file is not a valid zone.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ZoneFileError {
    #[error("the file name is not valid UTF-8")]
    NameNotUtf8,
    /// `reason` is hickory's message.
    #[error("{stem:?} is not a domain name: {reason}")]
    BadName { stem: String, reason: String },
    #[error("{size} bytes long, at most {max} are allowed")]
    TooLarge { size: u64, max: u64 },
    #[error("{reason}")]
    Entry { line: usize, reason: EntryError },
    #[error("an SOA record must be present at {apex}")]
    NoSoa { apex: String },
}

impl ZoneFileError {
    /// Returns the offending line, counted from 1, or `None` if the error concerns the whole file.
    pub(super) fn line(&self) -> Option<usize> {
        match self {
            Self::Entry { line, .. } => Some(*line),
            _ => None,
        }
    }
}

/// Why a directive or record is invalid. The whole file is rejected.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum EntryError {
    #[error(transparent)]
    Syntax(#[from] SyntaxError),
    #[error("the parser failed on it")]
    ParserPanicked,
    #[error("the parser found no record")]
    ParserFoundNothing,

    #[error("unknown directive {0:?}")]
    UnknownDirective(String),
    #[error("{0} takes one value")]
    DirectiveValueCount(String),
    #[error("$INCLUDE is not supported")]
    IncludeUnsupported,

    #[error("the first record has no name: its line starts with whitespace")]
    NoName,
    #[error("{0:?} is not a domain name")]
    BadName(String),
    #[error("the record has no TTL, and no $TTL comes before it")]
    NoTtl,
    #[error("{0:?} is not a TTL")]
    BadTtl(String),
    #[error("the record has two TTLs")]
    TwoTtls,
    #[error("class {0} is not served, only IN")]
    ClassUnsupported(DNSClass),
    #[error("the record has no type")]
    NoType,
    #[error("unknown type or class {0:?}")]
    UnknownType(String),
    #[error("ANAME is not supported: use a CNAME, or addresses")]
    AnameUnsupported,
    #[error("the {0} record has no data")]
    NoData(RecordType),
    #[error("bad {record_type} record {data:?}: {extra:?} is one field too many")]
    ExtraField { record_type: RecordType, data: String, extra: String },
    /// `reason` describes hickory's error.
    #[error("bad {record_type} record {data:?}: {reason}")]
    BadData { record_type: RecordType, data: String, reason: String },

    #[error("{name} is outside the zone {apex}")]
    OutsideZone { name: String, apex: String },
    #[error("the SOA record belongs at {apex}, not at {name}")]
    SoaBelowApex { name: String, apex: String },
    #[error("{name} has a second {record_type} record")]
    SecondRecord { name: String, record_type: RecordType },
    #[error("{name} has a CNAME beside other data")]
    CnameConflict { name: String },
}

/// Parses `file` as the zone `apex`.
pub(super) fn parse_zone(apex: &Name, file: &[u8]) -> Result<Zone, ZoneFileError> {
    let mut builder = ZoneBuilder {
        zone: InMemoryZoneHandler::empty(apex.clone(), ZoneType::Primary, AxfrPolicy::Deny),
        apex,
        origin: apex.clone(),
        default_ttl: None,
        previous: None,
    };
    entries::for_each(file, |entry| {
        // hickory has panicked on bad input before, so turn a panic into an error of this entry.
        catch_unwind(AssertUnwindSafe(|| builder.add_entry(entry)))
            .unwrap_or(Err(EntryError::ParserPanicked))
    })
    .map_err(|LineError { line, reason }| ZoneFileError::Entry { line, reason })?;

    let soa = RrKey::new(apex.into(), RecordType::SOA);
    if !builder.zone.records_get_mut().contains_key(&soa) {
        return Err(ZoneFileError::NoSoa { apex: apex.to_string() });
    }

    // Move the records into herald's own `Zone`, because hickory's lookup deviates from the RFCs
    // for wildcards, delegations and negative answers.
    let sets = builder.zone.records_get_mut().values();
    let records = sets.flat_map(|set| set.records_without_rrsigs().cloned());
    Ok(Zone::new(apex.clone(), records))
}

/// The zone so far, and what the next entry inherits.
struct ZoneBuilder<'a> {
    zone: InMemoryZoneHandler,
    apex: &'a Name,
    /// The origin that is appended to relative names.
    origin: Name,
    default_ttl: Option<u32>,
    previous: Option<PreviousRecord>,
}

/// What a record can inherit from the one before it.
struct PreviousRecord {
    name: Name,
    ttl: u32,
}

/// The words of a record after its name.
struct RecordBody<'a> {
    ttl: Option<u32>,
    record_type: RecordType,
    /// The fields of the data, not yet parsed.
    fields: &'a [&'a str],
}

impl ZoneBuilder<'_> {
    fn add_entry(&mut self, entry: &Entry<'_>) -> Result<(), EntryError> {
        let (name, rest) = match entry.words.as_slice() {
            [first, values @ ..] if first.starts_with('$') => {
                return self.apply_directive(first, values);
            }
            ["@", rest @ ..] if !entry.is_indented => (self.origin.clone(), rest),
            [first, rest @ ..] if !entry.is_indented => {
                (parse_name(first, Some(&self.origin))?, rest)
            }
            // An indented record inherits the previous record's name (RFC 1035 §5.1).
            rest => {
                let previous = self.previous.as_ref().ok_or(EntryError::NoName)?;
                (previous.name.clone(), rest)
            }
        };
        let body = parse_body(rest)?;
        let data = parse_rdata(body.record_type, body.fields, &self.origin)?;

        // A missing TTL defaults to $TTL (RFC 2308 §4), or else to the previous one
        // (RFC 1035 §5.1).
        let previous_ttl = self.previous.as_ref().map(|previous| previous.ttl);
        let ttl = body.ttl.or(self.default_ttl).or(previous_ttl).ok_or(EntryError::NoTtl)?;

        self.previous = Some(PreviousRecord { name: name.clone(), ttl });
        self.insert(Record::from_rdata(name, ttl, data))
    }

    /// Applies a directive.
    fn apply_directive(&mut self, directive: &str, values: &[&str]) -> Result<(), EntryError> {
        match (directive.to_ascii_uppercase().as_str(), values) {
            ("$ORIGIN", [value]) => self.origin = parse_name(value, None)?,
            ("$TTL", [value]) => {
                let ttl = parse_ttl(value).map_err(|_| EntryError::BadTtl((*value).to_owned()))?;
                self.default_ttl = Some(ttl);
            }
            ("$ORIGIN" | "$TTL", _) => {
                return Err(EntryError::DirectiveValueCount(directive.to_owned()));
            }
            ("$INCLUDE", _) => return Err(EntryError::IncludeUnsupported),
            _ => return Err(EntryError::UnknownDirective(directive.to_owned())),
        }
        Ok(())
    }

    /// Adds a record to the zone, or returns why it conflicts with the zone.
    fn insert(&mut self, record: Record) -> Result<(), EntryError> {
        let name = record.name.clone();
        let record_type = record.record_type();
        let apex = self.apex;
        if !apex.zone_of(&name) {
            return Err(EntryError::OutsideZone { name: name.to_string(), apex: apex.to_string() });
        }
        if record_type == RecordType::SOA && name != *apex {
            return Err(EntryError::SoaBelowApex {
                name: name.to_string(),
                apex: apex.to_string(),
            });
        }

        let key = RrKey::new((&name).into(), record_type);
        if let Some(set) = self.zone.records_get_mut().get(&key) {
            let is_duplicate =
                set.records_without_rrsigs().any(|existing| existing.data == record.data);
            // Identical records are merged (RFC 2181 §5), but a second SOA is an error even if it
            // is equal.
            if is_duplicate && record_type != RecordType::SOA {
                return Ok(());
            }
            // A name may have only one SOA or CNAME record, and hickory would silently drop one of
            // two.
            if matches!(record_type, RecordType::SOA | RecordType::CNAME) {
                return Err(EntryError::SecondRecord { name: name.to_string(), record_type });
            }
        }

        // The only remaining reason for hickory to reject a record is that a name with a CNAME may
        // have no other records (RFC 1034 §3.6.2).
        if !self.zone.upsert_mut(record, UNUSED_SERIAL) {
            return Err(EntryError::CnameConflict { name: name.to_string() });
        }
        Ok(())
    }
}

fn parse_name(word: &str, origin: Option<&Name>) -> Result<Name, EntryError> {
    let mut name = Name::parse(word, origin).map_err(|_| EntryError::BadName(word.to_owned()))?;
    name.set_fqdn(true);
    Ok(name)
}

/// Parses the TTL, class and type from the words after a record's name.
fn parse_body<'a>(mut words: &'a [&'a str]) -> Result<RecordBody<'a>, EntryError> {
    let mut ttl = None;
    // TTL and class are optional, and come in either order.
    while let [word, rest @ ..] = words {
        words = rest;
        let upper = word.to_ascii_uppercase();
        if let Ok(seconds) = parse_ttl(word) {
            if ttl.is_some() {
                return Err(EntryError::TwoTtls);
            }
            ttl = Some(seconds);
        } else if let Ok(class) = DNSClass::from_str(&upper) {
            if class != DNSClass::IN {
                return Err(EntryError::ClassUnsupported(class));
            }
        } else if let Ok(record_type) = RecordType::from_str(&upper) {
            return Ok(RecordBody { ttl, record_type, fields: rest });
        } else {
            return Err(EntryError::UnknownType((*word).to_owned()));
        }
    }
    Err(EntryError::NoType)
}

/// Parses the data of one record with hickory.
fn parse_rdata(
    record_type: RecordType,
    fields: &[&str],
    origin: &Name,
) -> Result<RData, EntryError> {
    let bad_data =
        |reason: String| EntryError::BadData { record_type, data: fields.join(" "), reason };
    // hickory parses this draft type, which no resolver supports.
    if record_type == RecordType::ANAME {
        return Err(EntryError::AnameUnsupported);
    }
    if fields.is_empty() {
        return Err(EntryError::NoData(record_type));
    }
    // hickory would silently ignore extra fields, which can hide a missing line break.
    if let Some(count) = max_fields(record_type)
        && let Some(extra) = fields.get(count)
    {
        let extra = (*extra).to_owned();
        return Err(EntryError::ExtraField { record_type, data: fields.join(" "), extra });
    }

    let line = hickory_line(record_type, fields, origin);
    let parsed = Parser::new(line, None, Some(origin.clone())).parse();
    let (_, sets) = parsed.map_err(|error| bad_data(describe_error(&error)))?;
    let Some(record) = sets.values().find_map(|set| set.records_without_rrsigs().next()) else {
        return Err(EntryError::ParserFoundNothing);
    };

    // Data that cannot be encoded, such as an overlong string, would make every answer fail.
    record.data.to_bytes().map_err(|error| bad_data(error.to_string()))?;
    Ok(record.data.clone())
}

/// Formats a record with the data `fields` as one line that hickory parses correctly.
fn hickory_line(record_type: RecordType, fields: &[&str], origin: &Name) -> String {
    // Only the data is needed, so the name and TTL are placeholders.
    let mut line = format!("@ 0 {record_type}");
    for field in fields {
        // hickory accepts quotes only outside parentheses, and treats `@` and `$` as data only
        // inside them. So each unquoted field is wrapped in parentheses.
        if field.starts_with('"') {
            line.extend([" ", field]);
        } else if *field == "@" && has_names(record_type) {
            // RFC 1035 §5.1: `@` is the origin. hickory supports that only for a record's own name.
            line.extend([" ", &origin.to_ascii()]);
        } else {
            line.extend([" (", field, ")"]);
        }
    }
    line
}

/// Returns whether the data of a type consists only of names and numbers, so that an `@` in it
/// cannot be text.
fn has_names(record_type: RecordType) -> bool {
    use RecordType::{CNAME, MX, NS, PTR, SOA, SRV};
    matches!(record_type, CNAME | MX | NS | PTR | SOA | SRV)
}

/// Returns the number of data fields of a record type, if hickory would silently ignore extra
/// fields for that type.
fn max_fields(record_type: RecordType) -> Option<usize> {
    use RecordType as Type;
    match record_type {
        Type::A | Type::AAAA | Type::CNAME | Type::NS | Type::PTR => Some(1),
        Type::HINFO | Type::MX => Some(2),
        Type::CAA => Some(3),
        Type::SRV => Some(4),
        Type::NAPTR => Some(6),
        Type::SOA => Some(7),
        _ => None,
    }
}

/// Formats a hickory error for an operator.
fn describe_error(error: &ParseError) -> String {
    match error {
        ParseError::MissingToken(field) => format!("{field} is missing"),
        ParseError::ParseTime(word) => format!("{word:?} is not a 32-bit number"),
        ParseError::ParseInt(error) => format!("bad number: {error}"),
        ParseError::UnsupportedRecordType(_) => "the type is not supported".to_owned(),
        ParseError::AddrParse(error) => error.to_string(),
        ParseError::Lexer(error) => error.to_string(),
        ParseError::Proto(_) => "a name or value in it is malformed".to_owned(),
        other => other.to_string(),
    }
}
