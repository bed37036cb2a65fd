//! Tests of filter expressions: the grammar, every operator on every type, every error, and
//! arbitrary input.
//!
//! This file is long because it is mostly tables of filters with their expected results or errors.

mod display;

use std::sync::Arc;

use proptest::prelude::*;

use herald_store::catalog::{Catalog, Operation, Registration};
use herald_store::{Command, open_server};
use herald_types::{
    Address, Check, CheckType, Datacenter, Index, Meta, Node, Service, Status, TaggedAddress,
    Weights,
};

use super::syntax::{Condition, Expression, Operator, Selector};
use super::*;

fn meta_from_pairs(pairs: &[(&str, &str)]) -> Meta {
    let owned = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
    Meta::from_pairs(pairs.iter().map(owned))
}

fn check(id: &str, status: Status, service: Option<&str>) -> Check {
    Check {
        id: id.parse().unwrap(),
        name: "alive".into(),
        status,
        notes: "".into(),
        output: "HTTP GET: 200 OK".into(),
        service_id: service.map(|id| id.parse().unwrap()),
        check_type: CheckType::Http,
        definition: None,
        passthrough: None,
    }
}

/// Builds a catalog with node `n1`, service `web` (ID `web-1`) and the given checks.
fn catalog_with_checks(checks: Vec<Check>) -> Arc<Catalog> {
    let (mut writer, reader) = open_server();
    let id = "40e4a748-2192-161a-0510-9bf59fe950b5";
    let node = Node {
        id: Some(id.parse().unwrap()),
        name: "n1".parse().unwrap(),
        address: Address::from_text("10.0.0.7"),
        tagged_addresses: [("lan".into(), Address::from_text("2001:db8::7"))].into(),
        meta: meta_from_pairs(&[("rack", "7"), ("a.b", "dotted")]),
        locality: None,
    };
    let lan = TaggedAddress { address: Address::from_text("10.1.0.7"), port: 8081 };
    let service = Service {
        id: "web-1".parse().unwrap(),
        name: "web".parse().unwrap(),
        tags: ["v1".into(), "Blue".into()].into(),
        address: Address::from_text("web.example.net"),
        port: 8080,
        meta: Meta::default(),
        weights: Weights { passing: 5, warning: 0 },
        enable_tag_override: true,
        tagged_addresses: Some(Box::new([("lan".into(), lan)].into())),
        passthrough: None,
    };
    let registration =
        Registration { node, skip_node_update: false, service: Some(service), checks };
    let command = Command::new(0, vec![Operation::Register(Box::new(registration))]);
    writer.apply(vec![(Index(1), command)]).unwrap();
    reader.catalog()
}

/// Returns whether the filter `text` matches an instance that has one check for each status in
/// `checks`.
fn filter_matches(checks: &[Status], text: &str) -> bool {
    let numbered_check =
        |(number, status): (usize, &Status)| check(&format!("c{number}"), *status, Some("web-1"));
    filter_matches_with_checks(checks.iter().enumerate().map(numbered_check).collect(), text)
}

/// Returns whether the filter `text` matches the instance `web-1` in a catalog with these checks.
fn filter_matches_with_checks(checks: Vec<Check>, text: &str) -> bool {
    let catalog = catalog_with_checks(checks);
    let datacenter: Datacenter = "dc1".parse().unwrap();
    let node = catalog.nodes().next().unwrap();
    let instance = node.instances().next().unwrap();
    let filter =
        Filter::parse(text, RowKind::Health).unwrap_or_else(|error| panic!("{text}: {error}"));
    filter.matches(&HealthRow { node, instance, datacenter: &datacenter })
}

/// Asserts the result of each filter on the instance that `catalog_with_checks` builds, with one
/// passing check.
fn assert_each(cases: &[(&str, bool)]) {
    for (text, expected) in cases {
        assert_eq!(filter_matches(&[Status::Passing], text), *expected, "{text}");
    }
}

/// Returns the error message for a filter that must fail to parse.
fn error(text: &str) -> String {
    match Filter::parse(text, RowKind::Health) {
        Ok(_) => panic!("{text} should not parse"),
        Err(error) => error.to_string(),
    }
}

#[test]
fn type_that_herald_does_not_know_is_matched() {
    // This is the msgpack of `{"Type": "custom"}`.
    let fields = b"\x81\xa4Type\xa6custom";
    let custom = Check {
        check_type: CheckType::Unknown,
        passthrough: herald_types::PassthroughFields::new(fields.to_vec()),
        ..check("c", Status::Passing, Some("web-1"))
    };
    assert!(filter_matches_with_checks(vec![custom], r#"Checks.Type == "custom""#));
}

mod grammar {
    use super::*;

    #[test]
    fn logical_operators_have_the_usual_precedence() {
        let yes = "Node.Node == n1";
        let no = "Node.Node == n2";
        for (text, expected) in [
            (format!("{yes} or {no} and {no}"), true),
            (format!("({yes} or {no}) and {no}"), false),
            (format!("not {no} and {no}"), false),
            (format!("not ({no} and {no})"), true),
            (format!("not not {yes}"), true),
            (format!("not {yes} or {yes}"), true),
            (format!("( ( {yes} ) )"), true),
            (format!("{no} or {no} or {yes}"), true),
            (format!("{yes} and {yes} and {no}"), false),
        ] {
            assert_eq!(filter_matches(&[], &text), expected, "{text}");
        }
    }

    #[test]
    fn accepts_every_value_syntax() {
        assert_each(&[
            ("Service.Port==8080", true),
            ("Service.Port\n!=\t8080", false),
            (r#"Service.ID == "web-1""#, true),
            ("Service.ID == `web-1`", true),
            ("Service.Service == web", true),
            ("Service.Address == web.example.net", true),
            // The escapes spell `n1`.
            (r#"Node.Node == "\x6e\u0031""#, true),
            // This is a line feed followed by `1`.
            (r#"Node.Node == "\n1""#, false),
            (r"Node.Node matches `\w\d`", true),
            (r#"Node.Node matches "\\w\\d""#, true),
            // A keyword can be a bare value.
            ("Node.Node == and or Node.Node == n1", true),
        ]);
    }

    #[test]
    fn selectors_accept_dotted_and_bracketed_keys() {
        assert_each(&[
            ("Node.Meta.rack == 7", true),
            (r#"Node.Meta["rack"] == 7"#, true),
            (r"Node.Meta[ `a.b` ] == dotted", true),
            (r#"Node["Meta"].rack == 7"#, true),
            ("Service.TaggedAddresses.lan.Port == 8081", true),
        ]);
    }

    #[test]
    fn syntax_error_reports_position() {
        let after_condition = r#"no match found, expected: "and", "or", [ \t\r\n] or EOF"#;
        let at_start = r#"no match found, expected: "(", "not", [ \t\r\n], selector or value"#;
        let operators = "no match found, expected: \"!=\", \"==\", \"contains\", \"in\", \"is\", \
                         \"matches\" or \"not\"";
        // A position is written as `line:column (byte offset)`.
        for (text, position, expected) in [
            ("", "1:1 (0)", at_start),
            ("   ", "1:4 (3)", at_start),
            (r#"Node.Node == "web 1" x"#, "1:22 (21)", after_condition),
            ("Node.Node == n1 AND a == b", "1:17 (16)", after_condition),
            ("Node.Node == web-1", "1:17 (16)", after_condition),
            ("Node.Node == 'web'", "1:14 (13)", VALUE),
            ("Node.Node ==", "1:13 (12)", VALUE),
            ("Node.Node", "1:10 (9)", operators),
            ("Service.EnableTagOverride", "1:26 (25)", operators),
            ("Node.Node < 3", "1:11 (10)", operators),
            ("Node.Node ==\n\n  )", "3:3 (16)", VALUE),
            // `é` is one column but two bytes.
            ("\"é\" in Tags )", "1:13 (13)", after_condition),
            (
                "(Node.Node == n1",
                "1:17 (16)",
                r#"no match found, expected: ")", "and", "or" or [ \t\r\n]"#,
            ),
        ] {
            assert_eq!(error(text), format!("{position}: {expected}"), "{text}");
        }
    }

    /// The error message for a position where a value is expected.
    const VALUE: &str = "no match found, expected: number, string or word";

    /// Filters with a malformed token or condition, each with the error's position and message.
    const MALFORMED_FILTERS: &[(&str, &str, &str)] = &[
        ("Node.Node = n1", "1:12 (11)", "no match found, expected: \"=\""),
        ("Service.Port == 80x", "1:19 (18)", r#"no match found, expected: ")", [ \t\r\n] or EOF"#),
        ("Service.Port == -", "1:18 (17)", "no match found, expected: [0-9]"),
        (
            "Service.Port == 080",
            "1:20 (19)",
            "a number cannot have a leading zero; put other values in quotes",
        ),
        ("Node. == a", "1:6 (5)", "no match found, expected: [a-zA-Z]"),
        ("Node.Meta[a] == a", "1:11 (10)", "no match found, expected: string"),
        (r#"Node.Meta["a" == a"#, "1:15 (14)", "no match found, expected: \"]\""),
        (r#"Node.Node == Meta["a"]"#, "1:14 (13)", VALUE),
        (r#"Node.Node == "a"#, "1:14 (13)", "string has no closing quote"),
        (
            r#"Node.Node == "\d""#,
            "1:15 (14)",
            "unknown escape sequence: double the backslash, or use backticks",
        ),
        (r#"Node.Node == "\ud800""#, "1:15 (14)", "the escape is not a valid character"),
        (r#"Node.Node == "\xff""#, "1:15 (14)", "the escape is not a valid character"),
        (r#""a" contains Tags"#, "1:5 (4)", "no match found, expected: \"in\" or \"not\""),
        ("a not in", "1:9 (8)", "no match found, expected: selector"),
        ("a not b", "1:7 (6)", "no match found, expected: \"contains\", \"in\" or \"matches\""),
        ("Tags is nothing", "1:9 (8)", "no match found, expected: \"empty\" or \"not\""),
        ("Tags is not a", "1:13 (12)", "no match found, expected: \"empty\""),
    ];

    #[test]
    fn malformed_token_reports_position() {
        for (text, position, expected) in MALFORMED_FILTERS {
            assert_eq!(error(text), format!("{position}: {expected}"), "{text}");
        }
    }

    #[test]
    fn length_depth_and_condition_count_are_limited() {
        let condition = "Node.Node == n1";
        let nested = |depth| format!("{}{condition}{}", "(".repeat(depth), ")".repeat(depth));
        assert!(filter_matches(&[], &nested(MAX_NESTING)));
        assert!(error(&nested(MAX_NESTING + 1)).ends_with("nested more than 64 deep"));
        let negated = |times| format!("{}{condition}", "not ".repeat(times));
        assert!(filter_matches(&[], &negated(MAX_NESTING)));
        assert!(error(&negated(MAX_NESTING + 1)).ends_with("nested more than 64 deep"));

        let joined = |count| vec![condition; count].join(" or ");
        assert!(filter_matches(&[], &joined(MAX_CONDITIONS)));
        assert!(error(&joined(MAX_CONDITIONS + 1)).ends_with("more than 256 conditions"));

        // Pads the condition with spaces to a length of `bytes`.
        let padded = |bytes: usize| format!("{condition:bytes$}");
        assert!(filter_matches(&[], &padded(MAX_FILTER_BYTES)));
        let expected = "filter has 8193 bytes, at most 8192 are allowed";
        assert_eq!(error(&padded(MAX_FILTER_BYTES + 1)), expected);

        let matching = |count| vec!["Node.Node matches n"; count].join(" and ");
        assert!(filter_matches(&[], &matching(MAX_REGEXES)));
        let expected = "filter has more than 16 regular expressions";
        assert_eq!(error(&matching(MAX_REGEXES + 1)), expected);
    }
}

mod operators {
    use super::*;

    #[test]
    fn strings_support_equality_substring_and_regex() {
        assert_each(&[
            ("Node.Datacenter == dc1", true),
            ("Node.Datacenter == DC1", false),
            ("Node.Datacenter != dc1", false),
            ("Node.Datacenter != dc2", true),
            ("c in Node.Datacenter", true),
            ("x in Node.Datacenter", false),
            ("c not in Node.Datacenter", false),
            ("Node.Datacenter contains c1", true),
            ("Node.Datacenter not contains c1", false),
            ("Node.Datacenter matches `c\\d`", true),
            ("Node.Datacenter matches `^c`", false),
            ("Node.Datacenter not matches `^c`", true),
            ("Service.Kind == \"\"", true),
            ("Checks.Output contains 200", true),
        ]);
    }

    #[test]
    fn addresses_and_ids_compare_as_strings() {
        assert_each(&[
            ("Node.ID == `40e4a748-2192-161a-0510-9bf59fe950b5`", true),
            ("Node.ID matches `^40e4`", true),
            ("Node.Address == `10.0.0.7`", true),
            ("Node.Address contains `10.0.`", true),
            ("Node.TaggedAddresses.lan == `2001:db8::7`", true),
            ("Service.Address contains example", true),
            ("Service.TaggedAddresses[`lan`].Address == `10.1.0.7`", true),
        ]);
    }

    #[test]
    fn numbers_support_equality() {
        assert_each(&[
            ("Service.Port == 8080", true),
            ("Service.Port == \"8080\"", true),
            // 8080 in hexadecimal, then in octal.
            ("Service.Port == \"0x1f90\"", true),
            ("Service.Port == \"017620\"", true),
            ("Service.Port == \"+8080\"", true),
            ("Service.Port == -8080", false),
            ("Service.Port != 8080", false),
            ("Service.Port != 80", true),
            ("Service.Weights.Passing == 5", true),
            ("Service.Weights.Warning == 0", true),
            ("Service.Proxy.LocalServicePort == 0", true),
            ("Service.TaggedAddresses.lan.Port != 8081", false),
        ]);
    }

    #[test]
    fn booleans_support_equality() {
        assert_each(&[
            ("Service.EnableTagOverride == true", true),
            ("Service.EnableTagOverride == T", true),
            ("Service.EnableTagOverride == 1", true),
            ("Service.EnableTagOverride != true", false),
            ("Service.EnableTagOverride == false", false),
            ("Service.Connect.Native == false", true),
        ]);
    }

    #[test]
    fn lists_support_membership() {
        assert_each(&[
            ("v1 in Service.Tags", true),
            ("v in Service.Tags", false),
            ("blue in Service.Tags", false),
            ("v1 not in Service.Tags", false),
            ("v2 not in Service.Tags", true),
            ("Service.Tags contains Blue", true),
            ("Service.Tags not contains Blue", false),
            ("Service.Tags is empty", false),
            ("Service.Tags is not empty", true),
            ("Service.Proxy.Upstreams is empty", true),
        ]);
    }

    #[test]
    fn maps_support_key_membership() {
        assert_each(&[
            ("rack in Node.Meta", true),
            ("Node.Meta contains rack", true),
            ("Rack in Node.Meta", false),
            ("room not in Node.Meta", true),
            ("Node.Meta is empty", false),
            ("Service.Meta is empty", true),
            ("Service.Meta is not empty", false),
            ("lan in Node.TaggedAddresses", true),
            ("Node.TaggedAddresses is not empty", true),
            ("lan in Service.TaggedAddresses", true),
            ("wan in Service.TaggedAddresses", false),
        ]);
    }

    #[test]
    fn missing_key_matches_only_negated_operators() {
        assert_each(&[
            ("Node.Meta.room == 1", false),
            ("Node.Meta.room == \"\"", false),
            ("Node.Meta.room != 1", true),
            ("Node.Meta.room matches `.*`", false),
            ("Node.Meta.room not matches `.*`", true),
            ("a in Node.Meta.room", false),
            ("a not in Node.Meta.room", true),
            ("Node.TaggedAddresses.wan != x", true),
            ("Service.TaggedAddresses.wan.Port == 0", false),
            ("Service.TaggedAddresses.wan.Port != 0", true),
        ]);
    }

    #[test]
    fn condition_on_checks_matches_if_any_check_does() {
        let mixed = [Status::Passing, Status::Critical];
        for (checks, text, expected) in [
            (&mixed[..], "Checks.Status == passing", true),
            (&mixed, "Checks.Status != passing", true),
            (&mixed, "Checks.Status == critical", true),
            (&mixed, "Checks.Status not matches pass", true),
            // This form means that all checks are passing. `mixed[..1]` is only the passing one.
            (&mixed, "not Checks.Status != passing", false),
            (&mixed[..1], "not Checks.Status != passing", true),
            (&mixed[..1], "Checks.Status != passing", false),
            (&mixed, "v1 in Checks.ServiceTags", true),
            (&mixed, "Checks.ServiceTags is empty", false),
            (&mixed, "Checks is empty", false),
            (&mixed, "Checks is not empty", true),
        ] {
            assert_eq!(filter_matches(checks, text), expected, "{text} on {checks:?}");
        }
    }

    #[test]
    fn condition_on_check_fields_is_false_without_checks() {
        for text in [
            "Checks.Status == passing",
            "Checks.Status != passing",
            "Checks.Output not matches x",
            "Checks.ServiceTags is empty",
            "x not in Checks.Name",
        ] {
            assert!(!filter_matches(&[], text), "{text}");
        }
        assert!(filter_matches(&[], "Checks is empty"));
        assert!(!filter_matches(&[], "Checks is not empty"));
    }

    #[test]
    fn node_checks_apply_to_every_instance() {
        let checks = || {
            let node_check = check("serfHealth", Status::Critical, None);
            vec![node_check, check("c", Status::Passing, Some("web-1"))]
        };
        for (text, expected) in [
            ("Checks.CheckID == serfHealth", true),
            // The node's check has no service, so its service tags and name are empty.
            ("Checks.ServiceTags is empty", true),
            ("Checks.ServiceID == `web-1`", true),
            ("Checks.ServiceName == \"\"", true),
            ("not Checks.Node != n1", true),
            ("Checks.Type == http", true),
            ("Checks.ServiceID == `web-2`", false),
        ] {
            assert_eq!(filter_matches_with_checks(checks(), text), expected, "{text}");
        }
    }
}

mod errors {
    use super::*;

    #[test]
    fn unknown_field_is_an_invalid_selector() {
        for (text, selector) in [
            ("Bogus == 1", "Bogus"),
            ("Node.node == n1", "Node.node"),
            ("Node == n1", "Node"),
            ("Service.ModifyIndex == 1", "Service.ModifyIndex"),
            ("Checks.Definition is empty", "Checks.Definition"),
            ("Node.Meta.a.b == 1", "Node.Meta.a.b"),
            ("Service.TaggedAddresses.lan.Host == 1", "Service.TaggedAddresses.lan.Host"),
            ("a in Node.Node.x", "Node.Node.x"),
            // Before `==`, the word `not` is a selector.
            ("not == 1", "not"),
        ] {
            let expected = format!("Selector {selector:?} is not valid");
            assert_eq!(error(text), expected, "{text}");
        }
    }

    #[test]
    fn unsupported_operator_is_reported() {
        for (text, operator, selector) in [
            ("Service.Address is empty", "Is Empty", "Service.Address"),
            ("Service.Address is not empty", "Is Not Empty", "Service.Address"),
            ("Service.Tags == v1", "Equal", "Service.Tags"),
            ("Service.Tags != v1", "Not Equal", "Service.Tags"),
            ("Service.Tags matches v1", "Matches", "Service.Tags"),
            ("Node.Meta == a", "Equal", "Node.Meta"),
            ("Node.Meta not matches a", "Not Matches", "Node.Meta"),
            ("8 in Service.Port", "In", "Service.Port"),
            ("8 not in Service.Port", "Not In", "Service.Port"),
            ("Service.Port contains 8", "In", "Service.Port"),
            ("Service.Port matches 8", "Matches", "Service.Port"),
            ("Service.EnableTagOverride is empty", "Is Empty", "Service.EnableTagOverride"),
            ("Checks == a", "Equal", "Checks"),
            ("a in Checks", "In", "Checks"),
            ("Service.TaggedAddresses.lan == a", "Equal", "Service.TaggedAddresses.lan"),
        ] {
            let expected = format!("Invalid match operator {operator:?} for selector {selector:?}");
            assert_eq!(error(text), expected, "{text}");
        }
    }

    #[test]
    fn malformed_value_is_reported() {
        let port = r#"for selector "Service.Port": strconv.ParseInt"#;
        for (text, expected) in [
            ("Service.Port == abc", format!(r#""abc" {port}: parsing "abc": invalid syntax"#)),
            ("Service.Port == 80.5", format!(r#""80.5" {port}: parsing "80.5": invalid syntax"#)),
            ("Service.Port == \"\"", format!(r#""" {port}: parsing "": invalid syntax"#)),
            ("Service.Port == \"0x\"", format!(r#""0x" {port}: parsing "0x": invalid syntax"#)),
            ("Service.Port == \"-+1\"", format!(r#""-+1" {port}: parsing "-+1": invalid syntax"#)),
            (
                "Service.Port == 9223372036854775808",
                format!(
                    r#""9223372036854775808" {port}: parsing "9223372036854775808": value out of range"#
                ),
            ),
            (
                "Service.EnableTagOverride == yes",
                r#""yes" for selector "Service.EnableTagOverride": strconv.ParseBool: parsing "yes": invalid syntax"#
                    .to_owned(),
            ),
        ] {
            assert_eq!(error(text), format!("Failed to coerce value {expected}"), "{text}");
        }
    }

    #[test]
    fn invalid_or_oversized_regex_is_rejected() {
        let message = error("Node.Node matches `[`");
        let expected = r#"Failed to compile regular expression "[": error parsing regexp: "#;
        assert!(message.starts_with(expected), "{message}");
        assert!(message.len() > expected.len() && !message.contains('\n'), "{message}");
        // A thousand Unicode letters: short to write, but very large when compiled.
        let message = error("Node.Node matches `\\pL{1000}`");
        assert!(
            message.ends_with("the compiled expression needs more than 2097152 bytes"),
            "{message}"
        );
    }

    #[test]
    fn each_kind_of_row_has_its_own_selectors() {
        use RowKind as Rows;
        let catalog = [
            "ID",
            "Node",
            "Address",
            "Datacenter",
            "ServiceKind",
            "ServiceID",
            "ServiceName",
            "ServiceAddress",
            "NodeMeta.a",
            "TaggedAddresses.lan",
            "ServiceMeta.a",
            "ServiceTaggedAddresses.lan.Address",
            "ServiceProxy.DestinationServiceName",
        ];
        let checks = ["Node", "CheckID", "Name", "Status", "Notes", "Output", "ServiceID"];
        let service = ["ID", "Service", "Kind", "Address", "Meta.a", "Proxy.MeshGateway.Mode"];
        let is_known =
            |rows, selector: &str| Filter::parse(&format!("{selector} == a"), rows).is_ok();
        let all_known =
            |rows, selectors: &[&str]| selectors.iter().all(|text| is_known(rows, text));
        assert!(all_known(Rows::Catalog, &catalog));
        assert!(all_known(Rows::Check, &checks));
        assert!(all_known(Rows::Service, &service));
        assert!(all_known(Rows::Node, &["ID", "Node", "Address", "Datacenter", "Meta.a"]));
        for (rows, selector) in [
            (Rows::Catalog, "Meta.a"),
            (Rows::Catalog, "Service"),
            (Rows::Catalog, "ServiceService"),
            (Rows::Catalog, "Service.ID"),
            (Rows::Service, "Node"),
            (Rows::Service, "Service.ID"),
            (Rows::Check, "Service"),
            (Rows::Node, "ServiceID"),
            (Rows::Health, "ID"),
        ] {
            assert!(!is_known(rows, selector), "{selector} of {rows:?}");
        }
    }
}

mod properties {
    use super::*;

    fn word() -> impl Strategy<Value = String> {
        "[a-zA-Z][a-zA-Z0-9_]{0,8}"
    }

    fn condition() -> impl Strategy<Value = Expression> {
        let selector = (word(), proptest::collection::vec(prop_oneof![word(), ".{0,6}"], 0..3));
        let operator = (0..4_usize, ".{0,12}").prop_map(|(choice, value)| match choice {
            0 => Operator::Equal(value),
            1 => Operator::Matches(value),
            2 => Operator::In(value),
            _ => Operator::Empty,
        });
        let parts = (selector, operator, any::<bool>());
        parts.prop_map(|((first, rest), operator, negated)| {
            let selector = Selector(std::iter::once(first).chain(rest).collect());
            Expression::Condition(Condition { selector, operator, negated })
        })
    }

    /// Returns whether the expression can be printed and parsed back. That fails if a selector is
    /// the word `not`, which the parser reads as a negation unless `==` or `!=` follows.
    fn is_printable(expression: &Expression) -> bool {
        match expression {
            Expression::All(parts) | Expression::Any(parts) => parts.iter().all(is_printable),
            Expression::Not(part) => is_printable(part),
            Expression::Condition(condition) => condition.selector.0 != ["not"],
        }
    }

    fn expression() -> impl Strategy<Value = Expression> {
        // At most 5 levels deep, with about 24 nodes in total and 4 children per node.
        let tree = condition().prop_recursive(5, 24, 4, |inner| {
            let children = || proptest::collection::vec(inner.clone(), 2..4);
            prop_oneof![
                children().prop_map(Expression::All),
                children().prop_map(Expression::Any),
                inner.clone().prop_map(|part| Expression::Not(Box::new(part))),
            ]
        });
        tree.prop_filter("`not` cannot be written as a selector", is_printable)
    }

    /// Generates token sequences that are often close to valid filters.
    fn token_sequence() -> impl Strategy<Value = String> {
        let token = proptest::sample::select(vec![
            "Node.Node",
            "Service.Port",
            "Service.Tags",
            "Checks.Status",
            "Node.Meta",
            "[\"a\"]",
            "==",
            "!=",
            "in",
            "not",
            "is",
            "empty",
            "contains",
            "matches",
            "and",
            "or",
            "(",
            ")",
            "80",
            "-1",
            "\"a\"",
            "`[a-z]+`",
            "\"",
            "`",
            ".",
            "[",
            "]",
            "\\",
            "é",
            "'",
            "=",
        ]);
        let parts = proptest::collection::vec((token, any::<bool>()), 0..12);
        parts.prop_map(|parts| {
            let spaced = |(token, spaced): (&str, bool)| {
                let space = if spaced { " " } else { "" };
                format!("{token}{space}")
            };
            parts.into_iter().map(spaced).collect()
        })
    }

    /// Generates valid filters for health rows, of which some match and some do not.
    fn valid_filter() -> impl Strategy<Value = String> {
        let conditions = proptest::sample::select(vec![
            "Node.Node == n1",
            "Node.Node == n2",
            "Service.Port != 8080",
            "v1 in Service.Tags",
            "Service.Tags is empty",
            "Node.Meta.room != 1",
            "Node.Meta.room matches `.*`",
            "Checks.Status != passing",
            "Checks.Status == critical",
        ]);
        let leaf = conditions.prop_map(str::to_owned);
        // At most 3 levels deep, with about 8 nodes in total and 2 children per node.
        leaf.prop_recursive(3, 8, 2, |inner| {
            let pair = || (inner.clone(), inner.clone());
            prop_oneof![
                pair().prop_map(|(left, right)| format!("{left} and {right}")),
                pair().prop_map(|(left, right)| format!("{left} or {right}")),
                inner.clone().prop_map(|part| format!("not ({part})")),
            ]
        })
    }

    proptest! {
        #[test]
        fn printed_expression_round_trips(expression in expression()) {
            let text = expression.to_string();
            prop_assert_eq!(parser::parse(&text), Ok(expression), "{}", text);
        }

        #[test]
        fn arbitrary_input_never_panics(text in prop_oneof![".{0,64}", token_sequence()]) {
            for kind in [RowKind::Health, RowKind::Catalog, RowKind::Check] {
                if let Err(FilterError::Syntax(error)) = Filter::parse(&text, kind) {
                    prop_assert!(error.position.offset <= text.len());
                    prop_assert!(text.is_char_boundary(error.position.offset));
                }
            }
        }

        #[test]
        fn negation_inverts_the_result(valid in valid_filter(), tokens in token_sequence()) {
            let mut expressions = vec![valid];
            if Filter::parse(&tokens, RowKind::Health).is_ok() {
                expressions.push(tokens);
            }
            for expression in expressions {
                let plain = filter_matches(&[Status::Warning], &expression);
                let negated = format!("not ({expression})");
                prop_assert_eq!(filter_matches(&[Status::Warning], &negated), !plain);
            }
        }
    }
}
