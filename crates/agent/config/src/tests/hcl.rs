//! Tests of the HCL parser.

use serde_json::json;

use herald_hcl::parse;

use super::*;

/// Parses HCL and converts it to JSON.
fn read_hcl(text: &str) -> Result<serde_json::Value, Problem> {
    parse("c.hcl", text).map(|node| node.to_json())
}

/// Asserts that `text` is rejected with the error `error`.
fn assert_rejected(text: &str, error: &str) {
    assert_eq!(read_hcl(text).unwrap_err().to_string(), error, "{text}");
}

#[test]
fn parses_typical_configuration() {
    let text = r#"
        # A client of dc1.
        datacenter = "dc1"
        data_dir   = "/opt/consul" // where it lives
        "log_level" = "INFO"
        client_addr = "127.0.0.1"
        /* several
           lines */
        ports { http = 8500, dns = -1 }
        node_meta = { rack = "7" "power-unit" = "b" }
        retry_join = ["10.0.0.1", "10.0.0.2",]
        ui = true
        telemetry {
          prometheus_retention_time = "30s"
          disable_hostname = true
        }
        dns_config {
          service_ttl {
            "*" = "5s"
            web.api = "1s"
          }
        }
    "#;
    let wanted = json!({
        "datacenter": "dc1", "data_dir": "/opt/consul", "log_level": "INFO",
        "client_addr": "127.0.0.1", "ports": {"http": 8500, "dns": -1},
        "node_meta": {"rack": "7", "power-unit": "b"},
        "retry_join": ["10.0.0.1", "10.0.0.2"], "ui": true,
        "telemetry": {"prometheus_retention_time": "30s", "disable_hostname": true},
        "dns_config": {"service_ttl": {"*": "5s", "web.api": "1s"}},
    });
    assert_eq!(read_hcl(text).unwrap(), wanted);
}

#[test]
fn service_blocks_accumulate_and_label_is_name() {
    let text = r#"
        service {
          name = "web"
          check { id = "one", http = "http://localhost/", interval = "10s" }
          check = { id = "two" args = ["/bin/sh", "-c", "exit 0"] interval = "10s" }
        }
        service "db" { port = 5432 }
        services = [{ name = "x" }, { name = "y" }]
        services { name = "z" }
        check "memory" { ttl = "30s" }
    "#;
    let wanted = json!({
        "service": [
            {"name": "web", "check": [
                {"id": "one", "http": "http://localhost/", "interval": "10s"},
                {"id": "two", "args": ["/bin/sh", "-c", "exit 0"], "interval": "10s"},
            ]},
            {"name": "db", "port": 5432},
        ],
        "services": [{"name": "x"}, {"name": "y"}, {"name": "z"}],
        "check": {"name": "memory", "ttl": "30s"},
    });
    assert_eq!(read_hcl(text).unwrap(), wanted);
    assert_rejected(
        "service \"web\" {\nname = \"db\" }",
        "c.hcl:2: service.name: differs from the block's label \"web\", specify only one of them",
    );
}

#[test]
fn other_blocks_merge_and_their_labels_are_keys() {
    let text = r#"
        limits { a = 1 }
        limits { b { c = 1 } }
        limits { b { d = 2 } }
        tagged_addresses "lan" "v4" { port = 1 }
    "#;
    let wanted = json!({
        "limits": {"a": 1, "b": {"c": 1, "d": 2}},
        "tagged_addresses": {"lan": {"v4": {"port": 1}}},
    });
    assert_eq!(read_hcl(text).unwrap(), wanted);
}

#[test]
fn strings_support_escapes_and_preserve_interpolation() {
    for (text, value) in [
        (r#""a\tb\\\"\n""#, "a\tb\\\"\n"),
        (r#""\x41\101\u00e9\U0001F600""#, "AAé😀"),
        (r#""${HOME}/x""#, "${HOME}/x"),
        (r#""${a "b" {c}} $ {""#, "${a \"b\" {c}} $ {"),
        ("\"${a\nb}\"", "${a\nb}"),
        (r#""""#, ""),
        (r##""# // /* no comment""##, "# // /* no comment"),
    ] {
        assert_eq!(read_hcl(&format!("a = {text}")).unwrap(), json!({"a": value}), "{text}");
    }
}

#[test]
fn heredocs_keep_their_lines() {
    for (text, value) in [
        ("a = <<EOF\none\n  two\nEOF\nb = 1", "one\n  two\n"),
        ("a = <<-EOF\n    one\n      two\n    EOF\nb = 1", "one\n  two\n"),
        // If a line is indented less than the closing marker, no indentation is stripped.
        ("a = <<-EOF\n  one\n    two\n    EOF\nb = 1", "  one\n    two\n"),
        ("a = <<EOF\nEOF\nb = 1", ""),
        ("a = <<EOF\r\n#!/bin/sh \"${x}\"\r\nEOF\r\nb = 1", "#!/bin/sh \"${x}\"\n"),
    ] {
        assert_eq!(read_hcl(text).unwrap(), json!({"a": value, "b": 1}), "{text:?}");
    }
}

#[test]
fn parses_integers_and_floats() {
    for (text, value) in [
        ("0", json!(0)),
        ("-7", json!(-7)),
        ("0x1F", json!(0x1F)),
        ("0755", json!(0o755)),
        ("18446744073709551615", json!(u64::MAX)),
        ("1.5", json!(1.5)),
        ("-2e3", json!(-2000)),
        ("8080.0", json!(8080)),
    ] {
        assert_eq!(read_hcl(&format!("a={text}")).unwrap(), json!({"a": value}));
    }
    for text in ["08", "1x", "0x", "-", "1.2.3", "18446744073709551616", "1e999"] {
        assert_rejected(
            &format!("a = {text}"),
            &format!("c.hcl:1: a: \"{text}\" is not a number that fits 64 bits"),
        );
    }
}

#[test]
fn repeated_scalars_override_and_lists_concatenate() {
    let text = "a = 1\nb = [1]\na = 3\nb = [2]\nc { d = 1 }\nc { d = 2 }";
    let node = parse("c.hcl", text).unwrap();
    assert_eq!(node.to_json(), json!({"a": 3, "b": [1, 2], "c": {"d": 2}}));
    let warnings: Vec<_> = node.duplicate_key_warnings().iter().map(Problem::to_string).collect();
    assert_eq!(
        warnings,
        [
            "c.hcl:3: a: is given twice, first in line 1: the last value is used",
            "c.hcl:6: c.d: is given twice, first in line 5: the last value is used",
        ]
    );
}

#[test]
fn slash_star_slash_only_opens_a_comment() {
    for text in [
        "a = 1 /*/ service { name = \"b\" } /*/",
        "a = 1 /*/ service { name = \"b\" } */",
        "/**/ a = 1 /***/",
    ] {
        assert_eq!(read_hcl(text), Ok(json!({"a": 1})), "{text}");
    }
}

#[test]
fn input_starting_with_brace_is_json() {
    assert_eq!(read_hcl(" \n{\"a\": [1]}").unwrap(), json!({"a": [1]}));
    assert!(read_hcl("{a = 1}").unwrap_err().to_string().contains("not valid JSON"));
    assert_eq!(read_hcl("").unwrap(), json!({}));
}

#[test]
fn syntax_errors_have_line_numbers() {
    for (text, error) in [
        ("a = 1\nb", "c.hcl:2: expected = or { after \"b\", found end of input"),
        ("a = 1\n= 2", "c.hcl:2: expected a key, found ="),
        ("a {\nb = 1\n", "c.hcl:3: a: expected a key, found end of input"),
        ("a = 1\n}", "c.hcl:2: expected a key, found }"),
        ("a {\n b = yes }", "c.hcl:2: a.b: yes must be quoted"),
        ("encrypt = pUqJrVyVRj5jsiYE", "c.hcl:1: encrypt: the value must be quoted"),
        ("a =\n\n}", "c.hcl:3: a: expected a value, found }"),
        ("a = [1\n2]", "c.hcl:2: a: expected , or ] in a list, found 2"),
        ("a = [1,,2]", "c.hcl:1: a: expected a value, found ,"),
        ("a \"b\" = 1", "c.hcl:1: expected { after \"a\", found ="),
        ("a: 1", "c.hcl:1: found :, write key = value"),
        ("\na = \"x", "c.hcl:2: a: unterminated string"),
        ("\na = \"x\n\"", "c.hcl:2: a: newline in string: write \\n or a heredoc"),
        ("a = \"${x\"", "c.hcl:1: a: ${ has no closing }"),
        ("a = \"\\q\"", "c.hcl:1: a: \\q is not a valid escape"),
        ("a = \"\\xff\"", "c.hcl:1: a: \\xff is not a valid escape"),
        ("\n/* x", "c.hcl:2: unterminated /* comment"),
        ("a = <<EOF\nx", "c.hcl:1: a: unterminated heredoc <<EOF"),
        ("a = << EOF\nx\nEOF", "c.hcl:1: a: \"<< EOF\" does not start a heredoc: write <<EOF"),
        ("\n/*/", "c.hcl:2: unterminated /* comment"),
        ("a = ~", "c.hcl:1: a: unexpected '~'"),
    ] {
        assert_rejected(text, error);
    }
}

#[test]
fn nesting_depth_is_limited() {
    let labels = format!("a {} {{}}", "\"b\" ".repeat(100_000));
    for text in ["a {".repeat(100_000), format!("a = {}", "[".repeat(100_000)), labels] {
        let error = read_hcl(&text).unwrap_err().to_string();
        assert!(error.ends_with("nested deeper than 32 levels"), "{error:.200}");
    }
}

#[test]
fn hcl_and_json_files_are_merged() {
    let directory = TempDirectory::new();
    directory.write("a.json", r#"{"service": {"name": "one"}, "datacenter": "a"}"#);
    directory.write("b.hcl", "service {\n name = \"two\"\n}\ndatacenter = \"b\"\n");
    directory.write("c.txt", "datacenter = \"c\"");
    let config = load(&[&directory.0], Vec::new()).unwrap();
    assert_eq!(config.identity.datacenter.as_str(), "b");
    let services = &config.definitions.services;
    let names: Vec<_> =
        services.iter().map(|entry| entry.definition.service.name.as_str()).collect();
    assert_eq!(names, ["one", "two"]);

    let bad = directory.write("d.hcl", "service {\n name = \"two\"\n prot = 1\n}");
    let error = load(&[&bad], Vec::new()).unwrap_err().to_string();
    assert!(
        error.ends_with("d.hcl:3: invalid config key service.prot, did you mean port?"),
        "{error}"
    );
}

#[test]
fn config_format_flag_applies_to_all_files() {
    let directory = TempDirectory::new();
    directory.write("c.conf", "datacenter = \"c\"");
    let flags = |format| Flags {
        development: true,
        files: vec![directory.0.clone()],
        format,
        ..Flags::default()
    };
    let datacenter = |format| Config::load(&flags(format)).unwrap().identity.datacenter;
    // Without the flag, `c.conf` is skipped and the default applies.
    assert_eq!(datacenter(None).as_str(), "dc1");
    assert_eq!(datacenter(Some(Format::Hcl)).as_str(), "c");
    assert!(Config::load(&flags(Some(Format::Json))).is_err());
}

#[test]
fn hcl_flag_overrides_files_and_other_flags() {
    let directory = TempDirectory::new();
    let file = directory.write("a.json", r#"{"datacenter": "a", "ports": {"dns": 1, "http": 2}}"#);
    let fragments = |texts: &[&str]| {
        Config::load(&Flags {
            development: true,
            files: vec![file.clone()],
            settings: vec![flag("datacenter", "datacenter", SettingValue::Text("b".into()))],
            fragments: texts.iter().map(|text| (*text).to_owned()).collect(),
            ..Flags::default()
        })
    };
    let config = fragments(&["datacenter = \"c\"", "ports { http = 3 }"]).unwrap();
    assert_eq!(config.identity.datacenter.as_str(), "c");
    assert_eq!(config.dns.unwrap().port, 1);
    assert_eq!(config.http.listen[0].port(), 3);

    let error = fragments(&["serevr = true"]).unwrap_err().to_string();
    assert_eq!(error, "flag -hcl:1: invalid config key serevr, did you mean server?");
}

mod arbitrary {
    use proptest::prelude::*;

    use super::*;

    /// Appends a JSON value to `text` in HCL syntax. With `compact`, the members of an object are
    /// separated by commas instead of newlines.
    fn write_hcl(value: &serde_json::Value, text: &mut String, compact: bool) {
        let separator = if compact { ", " } else { "\n" };
        match value {
            serde_json::Value::Object(members) => {
                text.push('{');
                text.push_str(if compact { " " } else { "\n" });
                for (key, value) in members {
                    text.push_str(&json!(key).to_string());
                    text.push_str(" = ");
                    write_hcl(value, text, compact);
                    text.push_str(separator);
                }
                text.push('}');
            }
            serde_json::Value::Array(items) => {
                text.push('[');
                for item in items {
                    write_hcl(item, text, compact);
                    text.push(',');
                }
                text.push(']');
            }
            other => text.push_str(&other.to_string()),
        }
    }

    /// Replaces a list that holds a single object by that object, as the parser does for the value
    /// of a key.
    fn unwrapped(value: serde_json::Value) -> serde_json::Value {
        match value {
            serde_json::Value::Array(mut items) if items.len() == 1 && items[0].is_object() => {
                unwrapped(items.remove(0))
            }
            serde_json::Value::Array(items) => items.into_iter().map(within_list).collect(),
            other => within_list(other),
        }
    }

    /// Normalizes a list item. The item itself is never unwrapped, but the values of any keys
    /// inside it are.
    fn within_list(value: serde_json::Value) -> serde_json::Value {
        match value {
            serde_json::Value::Array(items) => items.into_iter().map(within_list).collect(),
            serde_json::Value::Object(members) => {
                members.into_iter().map(|(key, value)| (key, unwrapped(value))).collect()
            }
            other => other,
        }
    }

    fn value() -> impl Strategy<Value = serde_json::Value> {
        let leaf = prop_oneof![
            any::<bool>().prop_map(serde_json::Value::from),
            any::<i64>().prop_map(serde_json::Value::from),
            // The alphabet excludes characters that JSON and HCL escape differently, and cannot
            // form `${`.
            "[a-zA-Z0-9 #/*=<>\\[\\]~é😀-]{0,20}".prop_map(serde_json::Value::from),
        ];
        leaf.prop_recursive(4, 32, 6, |inner| {
            prop_oneof![
                proptest::collection::vec(inner.clone(), 0..4).prop_map(serde_json::Value::from),
                proptest::collection::btree_map("[a-z#= ]{0,8}", inner, 0..6)
                    .prop_map(|map| serde_json::Value::Object(map.into_iter().collect())),
            ]
        })
    }

    proptest! {
        #[test]
        fn arbitrary_text_parses_or_fails_with_location(text in "(?s).{0,200}") {
            if let Err(problem) = parse("x", &text) {
                prop_assert!(problem.to_string().starts_with("x:"), "{problem}");
            }
        }

        #[test]
        fn arbitrary_tokens_parse_or_fail_with_location(
            pieces in proptest::collection::vec(
                proptest::sample::select(&[
                    "a", "service", "\"b\"", "=", "{", "}", "[", "]", ",", "\n", "1", "-", "true",
                    "<<EOF\n", "<<-E\n", "EOF", "\"", "\\", "${", "#", "//", "/*", "*/", " ", "0x",
                ][..]),
                0..40,
            )
        ) {
            let text = pieces.concat();
            if let Err(problem) = parse("x", &text) {
                prop_assert!(problem.to_string().starts_with("x:"), "{problem}");
            }
        }

        #[test]
        fn written_hcl_round_trips(value in value(), compact in any::<bool>()) {
            let mut text = "top = ".to_owned();
            write_hcl(&value, &mut text, compact);
            prop_assert_eq!(read_hcl(&text), Ok(json!({"top": unwrapped(value)})), "{}", text);
        }
    }
}
