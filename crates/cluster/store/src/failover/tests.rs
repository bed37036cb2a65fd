//! Tests of the table of failover policies. A policy is the list of datacenters to which queries
//! for a service fail over. Each command is encoded, decoded and applied through a writer.

use herald_types::{Address, Meta, Node, Service, Timestamp};

use super::*;
use crate::catalog::Deregistration;
use crate::{
    Command, LATEST_KIND, Operation as AnyOperation, Writer, catalog, open_server, snapshot, stored,
};

/// Builds a registration of instance `id` of service `name`, with `failover` as the failover policy
/// in its metadata.
fn register(id: &str, name: &str, failover: Option<&str>) -> AnyOperation {
    let mut service = Service::new(id.parse().unwrap(), name.parse().unwrap());
    if let Some(policy) = failover {
        service.meta = Meta::from_pairs([(Failover::KEY.to_owned(), policy.to_owned())]);
    }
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

/// Applies an operation as a server would, with its failover operation and a timestamp.
fn apply(writer: &mut Writer, operation: AnyOperation) {
    // `with_policies` adds an operation on the failover table for each registration that has a
    // policy.
    let command = with_policies(Command::new(0, [operation]));
    let stamped = stored::stamp(stored::encode(&command), Timestamp(1));
    let decoded = stored::decode(&stamped).unwrap();
    let index = writer.applied().next();
    writer.apply(vec![(index, decoded)]).unwrap();
}

/// Returns `service=datacenters` for each service that has failover enabled.
fn enabled_failovers(writer: &Writer) -> Vec<String> {
    let state = writer.state();
    state.failovers.enabled().map(|(name, policy)| format!("{name}={policy}")).collect()
}

#[test]
fn latest_value_wins_and_outlives_the_instances() {
    let (mut writer, _) = open_server();
    // Each row has an operation and the enabled failovers after it.
    for (operation, expected) in [
        (register("a", "Web", Some("dc2")), "web=dc2"),
        (register("b", "web", Some("dc3,dc2")), "web=dc3,dc2"),
        // An agent resends an unchanged instance, which does not count as a new value.
        (register("a", "Web", Some("dc2")), "web=dc3,dc2"),
        (register("c", "web", None), "web=dc3,dc2"),
        // An invalid value is ignored.
        (register("d", "web", Some("no name")), "web=dc3,dc2"),
        // An empty value turns failover off. Resending the unchanged `a` does not turn it on again.
        (register("b", "web", Some("")), ""),
        (register("a", "Web", Some("dc2")), ""),
        (register("a", "Web", Some("dc4")), "web=dc4"),
        (remove_node(), "web=dc4"),
    ] {
        apply(&mut writer, operation);
        assert_eq!(enabled_failovers(&writer).concat(), expected);
    }
    // `stamp` timestamps a command only if its highest kind is one that the history records. In
    // these commands that is the failover operation's kind, so an empty history would mean that
    // adding the operation has cost them their timestamps.
    assert!(writer.state().history.count() > 0, "these commands are timestamped");
    let mut bytes = Vec::new();
    snapshot::write(&writer.state(), &mut bytes).unwrap();
    let read = snapshot::read(&mut &bytes[..]).unwrap();
    assert_eq!(read.failovers.get("web").unwrap().value.to_string(), "dc4");
}

#[test]
fn older_server_gets_only_the_registration() {
    let plain = Command::new(0, [register("a", "web", Some("dc2"))]);
    // `KIND` is the number of the failover operation. `downgrade_to(n)` adapts a command to servers
    // that know only the operations numbered up to `n`.
    assert_eq!(with_policies(plain.clone()).downgrade_to(KIND - 1).unwrap(), plain);
    // A command's kind is the highest among its operations, so `KIND` shows that the failover
    // operation is still there.
    assert_eq!(with_policies(plain).downgrade_to(LATEST_KIND).unwrap().kind(), KIND);
}

#[test]
fn full_table_evicts_services_without_instances_first() {
    let (mut writer, _) = open_server();
    apply(&mut writer, register("kept", "kept", Some("dc2")));
    // These registrations share one instance ID, so each leaves the previous service without
    // instances.
    for number in 0..MAX_ROWS {
        apply(&mut writer, register("x", &format!("s{number}"), Some("dc2")));
    }
    let state = writer.state();
    assert_eq!(state.failovers.count(), MAX_ROWS);
    assert!(state.failovers.get("kept").is_some());
    assert!(state.failovers.get("s0").is_none());
}
