//! Tests that invalid zone files are rejected with the right line number, and that valid ones are
//! read completely.

use std::fmt::Write;

use hickory_proto::rr::Record;

use super::entries::SyntaxError;
use super::records::EntryError;
use super::*;

/// Lines 1 to 3 of most files here.
const HEAD: &str = "$TTL 60\n@ IN SOA ns host 1 2 3 4 5\nwww IN A 192.0.2.1\n";

/// Parses `bytes` as the zone `example.`.
fn read(bytes: &[u8]) -> Result<Zone, ZoneFileError> {
    records::parse_zone(&Name::from_str("example.").unwrap(), bytes)
}

/// Asserts that each text, appended to [`HEAD`], is rejected with the given line and reason.
fn assert_rejected(cases: &[(&str, usize, &str)]) {
    for (text, line, reason) in cases {
        let file = format!("{HEAD}{text}\nlast IN TXT \"fine\"\n");
        let error = read(file.as_bytes()).expect_err(text);
        assert_eq!(error.line(), Some(*line), "{text}: {error:?}");
        assert!(error.to_string().contains(reason), "{text}: {error:?}");
    }
}

fn sorted<'a>(records: impl Iterator<Item = &'a Record>) -> Vec<String> {
    let mut records: Vec<_> = records.map(|record| format!("{record:?}")).collect();
    records.sort();
    records
}

/// Parses a valid zone file, and returns its records as sorted strings.
fn records_of(text: &str) -> Vec<String> {
    sorted(read(text.as_bytes()).unwrap().records())
}

#[test]
fn error_has_path_line_and_reason() {
    let directory = std::env::temp_dir().join(format!("herald-zone-{}", uuid::Uuid::new_v4()));
    std::fs::create_dir(&directory).unwrap();
    let path = directory.join("example.zone");

    // An error on one line, and an error of the whole file.
    let errors = [&format!("{HEAD}a IN WHAT 1\n"), "a 60 A 192.0.2.1\n"].map(|text| {
        std::fs::write(&path, text).unwrap();
        StaticZones::load(&directory).unwrap_err().to_string()
    });
    std::fs::remove_dir_all(&directory).unwrap();

    let prefix = format!("bad zone file {}", path.display());
    let expected = [
        format!("{prefix}:4: unknown type or class \"WHAT\""),
        format!("{prefix}: an SOA record must be present at example."),
    ];
    assert_eq!(errors, expected);
}

#[test]
fn bad_record_error_has_the_line_number() {
    assert_rejected(&[
        ("a A 192.0.2.256", 4, "bad A record \"192.0.2.256\": "),
        ("\n; note\r\n\r\na MX ten mail", 7, "bad MX record"),
        ("a MX 10", 4, "exchange is missing"),
        ("a XX A 192.0.2.1", 4, "unknown type or class \"XX\""),
        ("a CH TXT x", 4, "class CH is not served"),
        ("a CNAME b..c", 4, "a name or value in it is malformed"),
        ("a DNAME b", 4, "DNAME"),
        ("a ANAME b", 4, "ANAME is not supported"),
        ("a..b A 192.0.2.1", 4, "\"a..b\" is not a domain name"),
    ]);

    let error = |text: &str| read(text.as_bytes()).err().unwrap();
    assert_eq!(
        error("\n@ A 192.0.2.1"),
        ZoneFileError::Entry { line: 2, reason: EntryError::NoTtl }
    );
    let nameless = error(" 60 A 192.0.2.1");
    assert_eq!(nameless, ZoneFileError::Entry { line: 1, reason: EntryError::NoName });
}

#[test]
fn bad_directive_error_has_the_line_number() {
    assert_rejected(&[
        ("$GENERATE 1-2 a$ A 192.0.2.$", 4, "unknown directive"),
        ("$TTL soon", 4, "\"soon\" is not a TTL"),
        ("$TTL", 4, "$TTL takes one value"),
        ("$ORIGIN a. b.", 4, "$ORIGIN takes one value"),
        ("$ORIGIN a..b.", 4, "is not a domain name"),
        ("$INCLUDE other", 4, "$INCLUDE is not supported"),
        ("$include other", 4, "$INCLUDE is not supported"),
        ("  $Include other", 4, "$INCLUDE is not supported"),
    ]);
}

#[test]
fn unclosed_parenthesis_or_quote_is_reported_at_its_opening_line() {
    assert_rejected(&[
        ("a TXT ( one\n two", 4, "\"(\" is not closed"),
        ("a TXT ( one\nb TXT ( two )", 4, "\"(\" is not closed"),
        ("a TXT one )", 4, "\")\" closes nothing"),
        ("a TXT \"one\nb TXT \"two", 4, "quote is not closed"),
        ("a TXT (\n \"one\\\"\n)", 5, "quote is not closed"),
    ]);
}

#[test]
fn error_in_multi_line_record_is_reported_at_its_first_line() {
    assert_rejected(&[
        ("a SRV ( 1 ; (\n 2\n port\n www )", 4, "bad SRV record"),
        ("a TXT ( \")\" ; \"\n two )\nb A x", 6, "bad A record"),
    ]);
}

#[test]
fn record_that_conflicts_with_the_zone_is_reported_at_its_line() {
    assert_rejected(&[
        ("a.other. A 192.0.2.1", 4, "a.other. is outside the zone"),
        ("$ORIGIN other.\na A 192.0.2.1", 5, "outside the zone"),
        ("WWW CNAME a", 4, "has a CNAME beside other data"),
        ("a CNAME www\n TXT x", 5, "has a CNAME beside other data"),
        ("a CNAME www\na CNAME last", 5, "has a second CNAME"),
        ("@ SOA ns host 1 2 3 4 5", 4, "has a second SOA"),
        ("a SOA ns host 1 2 3 4 5", 4, "SOA record belongs at"),
    ]);
}

#[test]
fn incomplete_or_surplus_data_is_rejected_not_ignored() {
    assert_rejected(&[
        ("a", 4, "has no type"),
        ("a 60 IN", 4, "has no type"),
        ("a 60 70 A 192.0.2.1", 4, "has two TTLs"),
        ("a TXT", 4, "has no data"),
        ("a A 192.0.2.1 192.0.2.2", 4, "\"192.0.2.2\" is one field"),
        ("a MX ( 10 mail\nb A 192.0.2.1 )", 4, "\"b\" is one field"),
        ("a TXT one\\;two", 4, "needs quotes"),
        ("a TXT \"\\065\"", 4, "\\DDD"),
        // A string in a TXT record has at most 255 bytes.
        (&format!("a TXT {}", "x".repeat(256)), 4, "255"),
    ]);
}

#[test]
fn overlong_or_non_utf8_line_is_reported_with_its_number() {
    assert_rejected(&[(&";".repeat(4_096), 4, "4096 bytes, at most 4095")]);
    let error = read(&[HEAD.as_bytes(), b"; caf\xe9\n"].concat()).err();
    assert_eq!(error, Some(ZoneFileError::Entry { line: 4, reason: SyntaxError::NotUtf8.into() }));
}

#[test]
fn valid_file_yields_the_same_records_as_the_hickory_parser() {
    let varied_syntax = "@ 1h soa ns host (1 2 3 4 5)\r\n NS ns\na IN 5 TXT \"x; \\\"y\" z \"\"\n\
        $ORIGIN sub.example.\n MX 1 m\n* A 192.0.2.1\n$TTL 7\n@ 9 CAA 0 issue \"ca\"\n\
        b TXT ( $x @ )\nb TXT ( $x @ )\nc HTTPS 1 . alpn=\"h2,h3\"";
    for text in [include_str!("../../../../../zones/example.zone"), varied_syntax] {
        let origin = Name::from_str("example.").ok();
        let parser = hickory_proto::serialize::txt::Parser::new(text, None, origin);
        let (_, sets) = parser.parse().unwrap();
        let whole = sorted(sets.values().flat_map(|set| set.records_without_rrsigs()));
        assert_eq!(records_of(text), whole);
    }
}

#[test]
fn quotes_work_inside_parentheses() {
    let parse = |record| records_of(&format!("{HEAD}{record}"));
    assert_eq!(parse("a TXT ( \"v=1; k=2\"\n \"p=3\" )"), parse("a TXT \"v=1; k=2\" \"p=3\""));
}

#[test]
fn at_sign_in_data_is_the_origin() {
    let parse = |record| records_of(&format!("{HEAD}{record}"));
    assert_eq!(parse("a CNAME @"), parse("a CNAME example."));
}

#[test]
fn line_number_is_correct_at_the_end_of_a_large_file() {
    let mut text = HEAD.to_owned();
    // `HEAD` has three lines, so each host is on the line with its number.
    for host in 4..100_000 {
        writeln!(text, "h{host} A 192.0.2.1").unwrap();
    }
    text.push_str("bad A x");
    assert_eq!(read(text.as_bytes()).err().unwrap().line(), Some(100_000));
}
