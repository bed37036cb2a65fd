//! Formats DNS messages in the layout of `dig`, which operators are used to.

use std::fmt;

use hickory_proto::op::{Edns, Message, ResponseCode};
use hickory_proto::rr::rdata::opt::EdnsOption;
use hickory_proto::rr::{RData, Record};
use itertools::Itertools;

/// EDNS option code of extended errors (RFC 8914 §2).
const EXTENDED_ERROR: u16 = 15;

/// Distance between tab stops, in characters.
const TAB_WIDTH: usize = 8;
/// The tab stop at which the class of a question starts.
const QUESTION_CLASS_STOP: usize = 4;
/// The tab stop at which the TTL of a record starts.
const RECORD_TTL_STOP: usize = 3;

/// Writes the header and all sections of a message.
pub(super) fn write_message(formatter: &mut fmt::Formatter<'_>, message: &Message) -> fmt::Result {
    writeln!(formatter, ";; Got answer:")?;
    write_header(formatter, message)?;
    if let Some(edns) = &message.edns {
        write_edns(formatter, edns)?;
    }
    writeln!(formatter, ";; QUESTION SECTION:")?;
    for query in &message.queries {
        let name = format!(";{}", query.name.to_ascii());
        let padding = tabs(&name, QUESTION_CLASS_STOP);
        writeln!(formatter, "{name}{padding}{}\t{}", query.query_class, query.query_type)?;
    }

    for (name, records) in [
        ("ANSWER", &message.answers),
        ("AUTHORITY", &message.authorities),
        ("ADDITIONAL", &message.additionals),
    ] {
        if !records.is_empty() {
            let lines = records.iter().map(format_record).join("\n");
            writeln!(formatter, "\n;; {name} SECTION:\n{lines}")?;
        }
    }
    Ok(())
}

fn write_header(formatter: &mut fmt::Formatter<'_>, message: &Message) -> fmt::Result {
    let header = &message.metadata;
    let opcode = header.op_code.to_string().to_uppercase();
    let status = mnemonic(header.response_code);
    let id = header.id;
    writeln!(formatter, ";; ->>HEADER<<- opcode: {opcode}, status: {status}, id: {id}")?;

    // Only responses are formatted, so the flag `qr` is always set.
    let mut flags = String::from("qr");
    for (name, is_set) in [
        (" aa", header.authoritative),
        (" tc", header.truncation),
        (" rd", header.recursion_desired),
        (" ra", header.recursion_available),
    ] {
        if is_set {
            flags.push_str(name);
        }
    }

    let mut additional_count = message.additionals.len();
    // `dig` counts the OPT record as additional, but hickory stores it outside that section.
    if message.edns.is_some() {
        additional_count += 1;
    }
    writeln!(
        formatter,
        ";; flags: {flags}; QUERY: {}, ANSWER: {}, AUTHORITY: {}, ADDITIONAL: {additional_count}\n",
        message.queries.len(),
        message.answers.len(),
        message.authorities.len(),
    )
}

/// Returns the name of a response code as `dig` prints it.
pub fn mnemonic(code: ResponseCode) -> String {
    let text = match code {
        ResponseCode::NoError => "NOERROR",
        ResponseCode::FormErr => "FORMERR",
        ResponseCode::ServFail => "SERVFAIL",
        ResponseCode::NXDomain => "NXDOMAIN",
        ResponseCode::NotImp => "NOTIMP",
        ResponseCode::Refused => "REFUSED",
        ResponseCode::BADVERS => "BADVERS",
        other => return format!("RESERVED{}", u16::from(other)),
    };
    text.to_owned()
}

fn write_edns(formatter: &mut fmt::Formatter<'_>, edns: &Edns) -> fmt::Result {
    writeln!(formatter, ";; OPT PSEUDOSECTION:")?;
    writeln!(
        formatter,
        "; EDNS: version: {}, flags:; udp: {}",
        edns.version(),
        edns.max_payload()
    )?;
    for (code, text) in extended_errors(edns) {
        writeln!(formatter, "; EDE: {code}: ({text})")?;
    }
    Ok(())
}

/// Returns the code and text of each extended error (RFC 8914 §2).
pub fn extended_errors(edns: &Edns) -> Vec<(u16, String)> {
    let mut errors = Vec::new();
    for (_, option) in edns.options().as_ref() {
        // hickory passes extended errors through as an unknown option, whose data is a code of two
        // bytes and then the text.
        if let EdnsOption::Unknown(EXTENDED_ERROR, data) = option
            && let Some((code, text)) = data.split_first_chunk::<2>()
        {
            errors.push((u16::from_be_bytes(*code), String::from_utf8_lossy(text).into_owned()));
        }
    }
    errors
}

/// Formats a record as a line of a zone file.
pub fn format_record(record: &Record) -> String {
    let name = record.name.to_ascii();
    let padding = tabs(&name, RECORD_TTL_STOP);
    let ttl = record.ttl;
    let class = record.dns_class;
    let record_type = record.record_type();
    let data = format_rdata(&record.data);
    format!("{name}{padding}{ttl}\t{class}\t{record_type}\t{data}")
}

/// Formats a record's data as in a zone file, with strings quoted (RFC 1035 §5.1).
pub fn format_rdata(data: &RData) -> String {
    let RData::TXT(text) = data else {
        return data.to_string();
    };
    text.txt_data.iter().map(|string| quote(string)).join(" ")
}

/// Quotes a string, escaping `"`, `\` and unprintable bytes (as `\DDD`, in decimal).
fn quote(string: &[u8]) -> String {
    let escaped: String = string.iter().copied().map(escape).collect();
    format!("\"{escaped}\"")
}

fn escape(byte: u8) -> String {
    match byte {
        b'"' | b'\\' => format!("\\{}", char::from(byte)),
        b' '..=b'~' => char::from(byte).to_string(),
        _ => format!("\\{byte:03}"),
    }
}

/// Returns the tabs that pad `name`, at the start of a line, to tab stop `stop`.
fn tabs(name: &str, stop: usize) -> String {
    let stops_passed = name.len() / TAB_WIDTH;
    // A name that is longer than its column still needs one separator.
    "\t".repeat(stop.saturating_sub(stops_passed).max(1))
}

#[cfg(test)]
mod tests {
    use hickory_proto::rr::rdata::TXT;

    use super::*;

    #[test]
    fn strings_are_quoted_and_escaped() {
        let text = RData::TXT(TXT::try_new([&b"a=\"b\""[..], b"\xff x"].into_iter()).unwrap());
        assert_eq!(format_rdata(&text), r#""a=\"b\"" "\255 x""#);
    }
}
