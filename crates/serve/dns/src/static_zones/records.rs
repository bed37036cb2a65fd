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

use super::entries::{self, Entry, ZoneFileError};
use super::zone::Zone;

/// The error for a first record that starts with whitespace.
pub(super) const NO_NAME: &str = "the first record has no name: its line starts with whitespace";

/// The error for a first record without a TTL.
pub(super) const NO_TTL: &str = "the record has no TTL, and no $TTL comes before it";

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
        // hickory has panicked on bad input before.
        catch_unwind(AssertUnwindSafe(|| builder.add_entry(entry)))
            .unwrap_or_else(|_| Err("the parser failed on it".to_owned()))
    })?;
    let soa = RrKey::new(apex.into(), RecordType::SOA);
    if !builder.zone.records_get_mut().contains_key(&soa) {
        let reason = format!("an SOA record must be present at {apex}");
        return Err(ZoneFileError::whole_file(reason));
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
    /// The name and TTL of the previous record.
    previous: Option<(Name, u32)>,
}

impl ZoneBuilder<'_> {
    fn add_entry(&mut self, entry: &Entry<'_>) -> Result<(), String> {
        let (name, rest) = match entry.words.as_slice() {
            [first, values @ ..] if first.starts_with('$') => {
                return self.apply_directive(first, values);
            }
            ["@", rest @ ..] if !entry.is_indented => (self.origin.clone(), rest),
            [first, rest @ ..] if !entry.is_indented => {
                (parse_name(first, Some(&self.origin))?, rest)
            }
            // An indented record inherits the previous record's name (RFC 1035 §5.1).
            rest => (self.previous.as_ref().ok_or(NO_NAME)?.0.clone(), rest),
        };
        let (ttl, record_type, fields) = parse_ttl_and_type(rest)?;
        let data = parse_rdata(record_type, fields, &self.origin)?;
        // A missing TTL defaults to $TTL (RFC 2308 §4), or else to the previous one
        // (RFC 1035 §5.1).
        let last_ttl = self.previous.as_ref().map(|(_, ttl)| *ttl);
        let ttl = ttl.or(self.default_ttl).or(last_ttl).ok_or(NO_TTL)?;
        self.previous = Some((name.clone(), ttl));
        self.insert(Record::from_rdata(name, ttl, data))
    }

    /// Applies a directive.
    fn apply_directive(&mut self, directive: &str, values: &[&str]) -> Result<(), String> {
        match (directive.to_ascii_uppercase().as_str(), values) {
            ("$ORIGIN", [value]) => self.origin = parse_name(value, None)?,
            ("$TTL", [value]) => {
                let ttl = parse_ttl(value).map_err(|_| format!("{value:?} is not a TTL"))?;
                self.default_ttl = Some(ttl);
            }
            ("$ORIGIN" | "$TTL", _) => return Err(format!("{directive} takes one value")),
            ("$INCLUDE", _) => return Err("$INCLUDE is not supported".to_owned()),
            _ => return Err(format!("unknown directive {directive:?}")),
        }
        Ok(())
    }

    /// Adds a record to the zone, or returns why it conflicts with the zone.
    fn insert(&mut self, record: Record) -> Result<(), String> {
        let (name, record_type, apex) = (record.name.clone(), record.record_type(), self.apex);
        if !apex.zone_of(&name) {
            return Err(format!("{name} is outside the zone {apex}"));
        }
        if record_type == RecordType::SOA && name != *apex {
            return Err(format!("the SOA record belongs at {apex}, not at {name}"));
        }
        let key = RrKey::new((&name).into(), record_type);
        if let Some(set) = self.zone.records_get_mut().get(&key) {
            let mut records = set.records_without_rrsigs();
            let is_duplicate = records.any(|it| it.data == record.data);
            match record_type {
                // Identical records are merged (RFC 2181 §5), but a second SOA is an error even if
                // it is equal.
                _ if is_duplicate && record_type != RecordType::SOA => return Ok(()),
                // A name may have only one SOA or CNAME record, and hickory would silently drop one
                // of two.
                RecordType::SOA | RecordType::CNAME => {
                    return Err(format!("{name} has a second {record_type} record"));
                }
                _ => {}
            }
        }
        // The only remaining reason for hickory to reject a record is that a name with a CNAME may
        // have no other records (RFC 1034 §3.6.2).
        if !self.zone.upsert_mut(record, 0) {
            return Err(format!("{name} has a CNAME beside other data"));
        }
        Ok(())
    }
}

fn parse_name(word: &str, origin: Option<&Name>) -> Result<Name, String> {
    let mut name =
        Name::parse(word, origin).map_err(|_| format!("{word:?} is not a domain name"))?;
    name.set_fqdn(true);
    Ok(name)
}

/// Parses the words between a record's name and its data, and also returns the data fields.
fn parse_ttl_and_type<'a>(
    mut words: &'a [&'a str],
) -> Result<(Option<u32>, RecordType, &'a [&'a str]), String> {
    let mut ttl = None;
    // TTL and class are optional, and come in either order.
    while let [word, rest @ ..] = words {
        words = rest;
        let upper = word.to_ascii_uppercase();
        if let Ok(seconds) = parse_ttl(word) {
            if ttl.replace(seconds).is_some() {
                return Err("the record has two TTLs".to_owned());
            }
        } else if let Ok(class) = DNSClass::from_str(&upper) {
            if class != DNSClass::IN {
                return Err(format!("class {class} is not served, only IN"));
            }
        } else {
            let unknown = |_| format!("unknown type or class {word:?}");
            return Ok((ttl, RecordType::from_str(&upper).map_err(unknown)?, rest));
        }
    }
    Err("the record has no type".to_owned())
}

/// Parses the data of one record with hickory.
fn parse_rdata(record_type: RecordType, fields: &[&str], origin: &Name) -> Result<RData, String> {
    let bad = |reason: String| format!("bad {record_type} record {:?}: {reason}", fields.join(" "));
    // hickory parses this draft type, which no resolver supports.
    if record_type == RecordType::ANAME {
        return Err("ANAME is not supported: use a CNAME, or addresses".to_owned());
    }
    if fields.is_empty() {
        return Err(format!("the {record_type} record has no data"));
    }
    // hickory would silently ignore extra fields, which can hide a missing line break.
    if let Some(extra) = max_fields(record_type).and_then(|count| fields.get(count)) {
        return Err(bad(format!("{extra:?} is one field too many")));
    }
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
    let parsed = Parser::new(line, None, Some(origin.clone())).parse();
    let (_, sets) = parsed.map_err(|error| bad(describe_error(&error)))?;
    let record = sets.values().find_map(|set| set.records_without_rrsigs().next());
    let data = &record.ok_or("the parser found no record")?.data;
    // Data that cannot be encoded, such as an overlong string, would make every answer fail.
    data.to_bytes().map_err(|error| bad(error.to_string()))?;
    Ok(data.clone())
}

/// Returns whether the data of a type consists only of names and numbers.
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
