//! Tests of reading fields from request bodies. Most tests of configuration files are in the
//! crate `herald-config`.

use std::fmt::Debug;
use std::time::Duration;

use super::Dialect::{LenientBody, StrictBody};
use super::*;

/// Parses `text` as JSON and runs `reader` on it. Returns the value, or the first problem.
fn read<T>(
    text: &str,
    dialect: Dialect,
    reader: impl FnOnce(&mut Fields<'_>) -> T,
) -> Result<T, Problem> {
    let node = json::parse_body(text.as_bytes()).unwrap();
    match super::read(node, dialect, reader) {
        Ok(decoded) => Ok(decoded.value),
        Err(mut problems) => Err(problems.remove(0)),
    }
}

/// Returns the message that an HTTP client gets for `result`, which must be an error.
fn message<T: Debug>(result: Result<T, Problem>) -> String {
    result.unwrap_err().to_http_message()
}

#[test]
fn lists_are_bounded() {
    let read_tags = |length: usize| {
        let body = serde_json::json!({"Tags": vec!["a"; length]}).to_string();
        read(&body, StrictBody, |fields| fields.get::<Vec<String>>("Tags"))
    };
    assert!(read_tags(MAX_LIST_LENGTH).is_ok());
    let error = message(read_tags(MAX_LIST_LENGTH + 1));
    assert_eq!(error, "field Tags: 1025 elements, at most 1024 are allowed");
}

#[test]
fn keys_and_values_in_a_file_record_the_line_they_start_on() {
    let text = "{\"a\": 1\n,\"b\"\n:\n[\ntrue],\n\"c\": {\n}}";
    let file = json::parse_file("f", text).unwrap();
    let lines =
        file.entries().iter().map(|entry| format!("{} {}", entry.location, entry.node.location));
    // Each pair is the location of a key and that of its value.
    assert_eq!(lines.collect::<Vec<_>>(), ["f:1 f:1", "f:2 f:4", "f:6 f:6"]);
    assert!(json::parse_file("f", "{} junk").is_err());
}

#[test]
fn dotted_key_is_not_a_path() {
    let port = |text| read(text, Dialect::File, |fields| fields.section("a").get::<u16>("b"));
    assert_eq!(port(r#"{"a": {"b": 1}}"#), Ok(1));
    assert!(port(r#"{"a.b": 1}"#).is_err());
}

#[test]
fn keys_ignore_case_and_the_later_one_wins() {
    let port =
        read(r#"{"port":1,"PORT":2}"#, StrictBody, |fields| fields.get::<Option<u16>>("Port"));
    assert_eq!(port, Ok(Some(2)));
}

#[test]
fn null_counts_as_absent_but_an_unknown_null_field_is_rejected() {
    let name = |text| read(text, StrictBody, |fields| fields.get::<Option<String>>("Name"));
    assert_eq!(name(r#"{"Name":null}"#), Ok(None));
    assert_eq!(message(name(r#"{"Bogus":null}"#)), "json: unknown field \"Bogus\"");
    let ignored =
        read(r#"{"Bogus":1}"#, LenientBody, |fields| fields.get::<Option<String>>("Name"));
    assert_eq!(ignored, Ok(None));
}

#[test]
fn unknown_fields_are_found_at_every_level() {
    let deep = read(r#"{"Checks":[null,{"TTL":"1s","X":1}]}"#, StrictBody, |fields| {
        fields.get_with("Checks", |checks| {
            checks.list(|item| item.object(|check| check.get::<Option<Duration>>("TTL")))
        })
    });
    assert_eq!(message(deep), "json: unknown field \"Checks[1].X\"");
}

#[test]
fn invalid_number_error_names_the_field_value_and_range() {
    for (value, shown) in [
        ("-1", "-1"),
        ("65536", "65536"),
        ("9223372036854775808", "9223372036854775808"),
        ("80.5", "80.5"),
        ("\"80\"", "the string \"80\""),
        ("[80]", "a list"),
    ] {
        let text = format!(r#"{{"Service":{{"Port":{value}}}}}"#);
        let error = read(&text, LenientBody, |fields| {
            fields.object("Service", |service| service.get::<Option<u16>>("Port"))
        });
        let expected =
            format!("field Service.Port: expected an integer of 0 to 65535, got {shown}");
        assert_eq!(message(error), expected);
    }
}

#[test]
fn durations_are_strings_or_nanoseconds() {
    let duration = |value: &str| {
        read(&format!("{{\"TTL\":{value}}}"), StrictBody, |fields| {
            fields.get::<Option<Duration>>("TTL")
        })
    };
    assert_eq!(duration("\"15.0s\""), Ok(Some(Duration::from_secs(15))));
    assert_eq!(duration("1000000000"), Ok(Some(Duration::from_secs(1))));
    assert_eq!(duration("null"), Ok(None));
    assert_eq!(message(duration("\"\"")), "field TTL: time: invalid duration \"\"");
    for bad in ["-1", "\"-1s\"", "1.5", "true", "9223372036854775808"] {
        assert!(message(duration(bad)).starts_with("field TTL: "), "{bad}");
    }
}

#[test]
fn strict_body_ignores_underscores_in_keys() {
    let text = r#"{"script_args":["a",null]}"#;
    let script =
        |dialect| read(text, dialect, |fields| fields.get::<Option<Vec<String>>>("ScriptArgs"));
    // In a body, `null` reads as an empty string.
    let found = Some(vec!["a".to_owned(), String::new()]);
    assert_eq!(script(StrictBody), Ok(found));
    assert_eq!(script(LenientBody), Ok(None));
}

#[test]
fn maps_preserve_order() {
    let maps = read(
        r#"{"Meta":{"b":"1","a":null},"Header":{"X":["1","2"],"Y":null}}"#,
        StrictBody,
        |fields| {
            let meta = fields.take("Meta").unwrap().map(String::from_field);
            (meta, headers(&mut fields.take("Header").unwrap()))
        },
    );

    let (meta, header) = maps.unwrap();
    let text = |text: &str| text.to_owned();
    assert_eq!(meta, Some(vec![(text("b"), text("1")), (text("a"), String::new())]));
    let header = header.unwrap();
    assert_eq!(header.first(), Some(&(text("X"), vec![text("1"), text("2")])));
}

#[test]
fn invalid_dns_values_are_rejected_with_their_cause() {
    // The trailing dot does not count, so these 130 bytes are a domain of 129.
    assert_eq!(parse_domain(&"a.".repeat(65)), Err(InvalidDomain::TooLong(129)));
    assert_eq!(parse_domain("a..b"), Err(InvalidDomain::Label("a..b".to_owned())));

    assert_eq!(parse_name_server("ns.example", 53), Err(NameServerError::Syntax));
    assert_eq!(parse_name_server("10.0.0.1:0", 53), Err(NameServerError::Unspecified));
    assert_eq!(parse_name_server("[fe80::1%1]:53", 53), Err(NameServerError::Scoped));

    assert_eq!(parse_tsig_secret("?"), Err(TsigSecretError::Base64));
    // Four characters of base64 are three bytes.
    assert_eq!(parse_tsig_secret("AAAA"), Err(TsigSecretError::TooShort(3)));
}
