use super::*;
use crate::fixture::service;

const SYNC_ALL: SyncContext = SyncContext { sync_all: true, is_registered: false };

fn template(annotations: &[(&str, &str)]) -> Arc<Template> {
    Settings::read(&service("web", annotations), SYNC_ALL).template
}

#[test]
fn service_without_annotations_has_the_documented_defaults() {
    let meta = [("external-source", "kubernetes"), ("external-k8s-ns", "shop")];
    let expected = Template {
        name: "web-shop".to_owned(),
        tags: vec!["k8s".to_owned()],
        meta: meta.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
        weight: 1,
    };
    assert_eq!(*template(&[]), expected);
}

#[test]
fn annotations_set_the_name_tags_metadata_and_weight() {
    let found =
        template(&[("name", " ui "), ("tags", r"a,b\,c"), ("meta-team", "x"), ("weight", "65535")]);
    assert_eq!(found.name, "ui");
    assert_eq!(found.tags, ["k8s", "a", "b,c"]);
    assert_eq!(found.meta["team"], "x");
    assert_eq!(found.weight, 65_535);
}

#[test]
fn annotation_cannot_replace_the_metadata_of_the_sync() {
    let found = template(&[("meta-external-source", "other"), ("meta-external-k8s-ns", "other")]);
    assert_eq!(found, template(&[]));
}

#[test]
fn taking_all_leaves_out_the_system_namespace_and_those_that_decline() {
    let mut system = service("dns", &[]);
    system.metadata.namespace = "kube-system".to_owned();
    assert!(Settings::read(&service("web", &[]), SYNC_ALL).is_synced);
    assert!(!Settings::read(&service("web", &[("sync", "false")]), SYNC_ALL).is_synced);
    assert!(!Settings::read(&system, SYNC_ALL).is_synced);
}

#[test]
fn registered_service_that_loses_its_annotation_is_no_longer_synced() {
    let context = SyncContext { sync_all: false, is_registered: true };
    assert!(!Settings::read(&service("web", &[]), context).is_synced);
}

#[test]
fn service_that_is_not_synced_reports_only_a_bad_sync_annotation() {
    let web = service("web", &[("sync", "yes"), ("weight", "0"), ("unknown", "x")]);
    let ignored = |context| -> Vec<String> {
        Settings::read(&web, context).ignored.iter().map(ToString::to_string).collect()
    };
    let sync = r#"consul.hashicorp.com/service-sync is "yes": expected true or false"#;
    let weight = r#"consul.hashicorp.com/service-weight is "0": expected a number from 1 to 65535"#;
    assert_eq!(ignored(SyncContext::default()), [sync]);
    assert_eq!(ignored(SYNC_ALL), [sync, weight]);
}

#[test]
fn weight_is_from_1_to_65535() {
    assert_eq!(parse_weight("1").unwrap(), 1);
    for text in ["0", "65536", "-1", "1.5", ""] {
        assert!(matches!(parse_weight(text), Err(Reason::Weight)), "{text}");
    }
}

#[test]
fn port_number_may_have_the_base_prefixes_of_go() {
    for text in ["80", "0x50", "0X50", "0o120", "0120", "0b1010000"] {
        assert_eq!(parse_go_integer(text), Some(80), "{text}");
    }
    assert_eq!(parse_go_integer("65535"), Some(65_535));
    for text in ["65536", "08", "0x", "http", ""] {
        assert_eq!(parse_go_integer(text), None, "{text}");
    }
}

#[test]
fn port_is_one_of_the_service_or_else_any_positive_number() {
    let web = service("web", &[]);
    // The fixture's port `admin` has the number 81.
    for text in ["admin", "81"] {
        let found = parse_port(&web, text);
        assert!(matches!(found, Ok(MainPort::Declared(port)) if port.name == "admin"), "{text}");
    }
    assert!(matches!(parse_port(&web, "1"), Ok(MainPort::Fixed(1))));
    assert!(matches!(parse_port(&web, "0x0"), Err(Reason::Port)));
}

#[test]
fn invalid_name_falls_back_to_the_default() {
    assert_eq!(service_name(&service("web", &[("name", "ui")])), "ui");
    assert_eq!(service_name(&service("web", &[("name", " ")])), "web-shop");
}
