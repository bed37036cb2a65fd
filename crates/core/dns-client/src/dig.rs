//! Formats DNS messages in the layout of `dig`, which operators are used to.

use std::fmt;

use hickory_proto::op::{Edns, Message, ResponseCode};
use hickory_proto::rr::rdata::opt::EdnsOption;
use hickory_proto::rr::{RData, Record};
use itertools::Itertools;

/// EDNS option code of extended errors (RFC 8914 §2).
const EXTENDED_ERROR: u16 = 15;

/// Writes the header and all sections of a message.
pub(super) fn write_message(formatter: &mut fmt::Formatter<'_>, message: &Message) -> fmt::Result {
    writeln!(formatter, ";; Got answer:")?;
    write_header(formatter, message)?;
    if let Some(edns) = &message.edns {
        write_edns(formatter, edns)?;
    }
    writeln!(formatter, ";; QUESTION SECTION:")?;
    for query in &message.queries {
        let name = query.name.to_ascii();
        let (class, record_type) = (query.query_class, query.query_type);
        // The name follows a one-byte `;`, and the class starts at the fourth tab stop.
        let padding = tabs(&name, 1, 4);
        writeln!(formatter, ";{name}{padding}{class}\t{record_type}")?;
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
    let (code, id) = (mnemonic(header.response_code), header.id);
    let opcode = header.op_code.to_string().to_uppercase();
    let fields = format!("opcode: {opcode}, status: {code}, id: {id}");
    writeln!(formatter, ";; ->>HEADER<<- {fields}")?;
    let flags = [
        (true, " qr"),
        (header.authoritative, " aa"),
        (header.truncation, " tc"),
        (header.recursion_desired, " rd"),
        (header.recursion_available, " ra"),
    ];
    let set_flags = flags.iter().filter(|(is_set, _)| *is_set);
    let set_flags: String = set_flags.map(|(_, name)| *name).collect();
    // `dig` counts the OPT record as additional, but hickory stores it outside that section.
    writeln!(
        formatter,
        ";; flags:{set_flags}; QUERY: {}, ANSWER: {}, AUTHORITY: {}, ADDITIONAL: {}\n",
        message.queries.len(),
        message.answers.len(),
        message.authorities.len(),
        message.additionals.len() + usize::from(message.edns.is_some()),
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
    let (version, bytes) = (edns.version(), edns.max_payload());
    writeln!(formatter, "; EDNS: version: {version}, flags:; udp: {bytes}")?;
    for (code, text) in extended_errors(edns) {
        writeln!(formatter, "; EDE: {code}: ({text})")?;
    }
    Ok(())
}

/// Returns the code and text of each extended error (RFC 8914 §2).
pub fn extended_errors(edns: &Edns) -> Vec<(u16, String)> {
    let options = edns.options().as_ref().iter();
    let to_extended_error = |(_, option): &(_, EdnsOption)| {
        // hickory passes extended errors through as an unknown option.
        let EdnsOption::Unknown(EXTENDED_ERROR, data) = option else {
            return None;
        };
        let (code, text) = data.split_first_chunk::<2>()?;
        let text = String::from_utf8_lossy(text).into_owned();
        Some((u16::from_be_bytes(*code), text))
    };
    options.filter_map(to_extended_error).collect()
}

/// Formats a record as a line of a zone file.
pub fn format_record(record: &Record) -> String {
    let name = record.name.to_ascii();
    let (ttl, class, record_type) = (record.ttl, record.dns_class, record.record_type());
    let data = format_rdata(&record.data);
    let padding = tabs(&name, 0, 3);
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
    let escaped = string.iter().fold(String::new(), |text, byte| match byte {
        b'"' | b'\\' => text + "\\" + &char::from(*byte).to_string(),
        0x20..0x7f => text + &char::from(*byte).to_string(),
        _ => text + &format!("\\{byte:03}"),
    });
    format!("\"{escaped}\"")
}

/// Returns the tabs that pad `name`, plus a prefix of `prefix_bytes`, to tab stop `stop`.
fn tabs(name: &str, prefix_bytes: usize, stop: usize) -> String {
    let stops_passed = (name.len() + prefix_bytes) / 8;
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
