//! The account of what is not taken over.

use crate::LeftOut;

#[test]
fn types_have_the_names_of_consuls_features() {
    let names: [(&[u8], &str); 9] = [
        (&[4, 10], "legacy ACL tokens (2)"),
        (&[12], "intentions (1)"),
        (&[22], "config entries (1)"),
        (&[30, 31], "federation states (1), system metadata (1)"),
        (&[32, 33, 43], "virtual IPs (3)"),
        (&[34], "service kinds (1)"),
        (&[35, 36, 37, 38, 39, 40], "cluster peering (6)"),
        (&[42], "resources (1)"),
        (&[99], "records of type 99 (1)"),
    ];
    for (types, expected) in names {
        let mut left_out = LeftOut::default();
        for &number in types {
            left_out.add_type(number);
        }
        assert_eq!(left_out.to_string(), expected);
    }
}

#[test]
fn consuls_own_records_are_no_loss() {
    let mut left_out = LeftOut::default();
    assert!(left_out.is_empty());
    // The types 30 and 31 are Consul's own: federation states and system metadata.
    for number in [30, 12, 31, 22] {
        left_out.add_type(number);
    }
    assert!(!left_out.is_empty());
    assert_eq!(left_out.losses().collect::<Vec<_>>(), ["config entries (1)", "intentions (1)"]);
}

#[test]
fn object_that_was_written_twice_counts_once() {
    let mut left_out = LeftOut::default();
    for name in ["b", "a", "b"] {
        left_out.reject("keys", name, "bad");
    }
    assert_eq!(left_out.to_string(), r#"keys (2, such as "a": bad; "b": bad)"#);
}

#[test]
fn objects_without_a_name_all_count() {
    let mut left_out = LeftOut::default();
    for _ in 0..3 {
        left_out.reject("sessions", "", "bad");
    }
    assert_eq!(left_out.to_string(), r#"sessions (3, such as "": bad)"#);
}

#[test]
fn at_most_20_objects_of_a_kind_are_named() {
    let mut left_out = LeftOut::default();
    for number in 0..22 {
        left_out.reject("keys", &number.to_string(), "bad");
    }
    let text = left_out.to_string();
    assert!(text.starts_with("keys (22, "), "{text}");
    assert_eq!(text.matches("bad").count(), 20);
}

#[test]
fn objects_beyond_the_named_ones_also_count_once() {
    let mut left_out = LeftOut::default();
    for number in (0..22).chain(0..22) {
        left_out.reject("keys", &number.to_string(), "bad");
    }
    let text = left_out.to_string();
    assert!(text.starts_with("keys (22, "), "{text}");
}
