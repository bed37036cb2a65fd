//! Tests of the table through a writer, with each command encoded and decoded.

use herald_types::{Address, Meta, Node, Service, Timestamp};

use super::*;
use crate::catalog::Deregistration;
use crate::{KIND_NEWEST, Writer, open_server, snapshot, stored};

fn register(id: &str, name: &str, failover: Option<&str>) -> AnyOperation {
    let mut service = Service::new(id.parse().unwrap(), name.parse().unwrap());
    service.meta = Meta::from_pairs(failover.map(|it| (Failover::KEY.to_owned(), it.to_owned())));
    let registration = Registration {
        node: Node::new("n1".parse().unwrap(), Address::from_text("10.0.0.1")),
        skip_node_update: false,
        service: Some(service),
        checks: Vec::new(),
    };
    catalog::Operation::from(registration).into()
}

fn remove_node() -> AnyOperation {
    catalog::Operation::Deregister(Deregistration::Node("n1".parse().unwrap())).into()
}

fn apply(writer: &mut Writer, operation: AnyOperation) {
    let command = with_policies(Command::new(0, [operation]));
    let command = stored::decode(&stored::stamp(stored::encode(&command), Timestamp(1))).unwrap();
    let index = writer.applied().next();
    writer.apply(vec![(index, command)]).unwrap();
}

fn in_force(writer: &Writer) -> Vec<String> {
    let state = writer.state();
    state
        .failovers
        .in_force()
        .map(|(name, it)| format!("{name}={it}"))
        .collect()
}

#[test]
fn the_newest_value_counts_and_outlives_the_instances() {
    let (mut writer, _) = open_server();
    for (operation, expected) in [
        (register("a", "Web", Some("dc2")), "web=dc2"),
        (register("b", "web", Some("dc3,dc2")), "web=dc3,dc2"),
        // An agent resends its instance.
        (register("a", "Web", Some("dc2")), "web=dc3,dc2"),
        (register("c", "web", None), "web=dc3,dc2"),
        (register("d", "web", Some("no name")), "web=dc3,dc2"),
        (register("b", "web", Some("")), ""),
        (register("a", "Web", Some("dc2")), ""),
        (register("a", "Web", Some("dc4")), "web=dc4"),
        (remove_node(), "web=dc4"),
    ] {
        apply(&mut writer, operation);
        assert_eq!(in_force(&writer).concat(), expected);
    }
    assert!(
        writer.state().history.count() > 0,
        "such commands have a time"
    );
    let mut octets = Vec::new();
    snapshot::write(&writer.state(), &mut octets).unwrap();
    let read = snapshot::read(&mut &octets[..]).unwrap();
    assert_eq!(read.failovers.get("web").unwrap().value.to_string(), "dc4");
}

#[test]
fn an_older_server_gets_the_registration_alone() {
    let plain = Command::new(0, [register("a", "web", Some("dc2"))]);
    assert_eq!(with_policies(plain.clone()).fit(KIND - 1).unwrap(), plain);
    assert_eq!(with_policies(plain).fit(KIND_NEWEST).unwrap().kind(), KIND);
}

#[test]
fn a_full_table_drops_a_name_without_instances_first() {
    let (mut writer, _) = open_server();
    apply(&mut writer, register("kept", "kept", Some("dc2")));
    // All use one ID, so each registration replaces the previous service's instance.
    for number in 0..ROWS_MAX {
        apply(
            &mut writer,
            register("x", &format!("s{number}"), Some("dc2")),
        );
    }
    let state = writer.state();
    assert_eq!(state.failovers.count(), ROWS_MAX);
    assert!(state.failovers.get("kept").is_some() && state.failovers.get("s0").is_none());
}
