use herald_types::{Address, Service};

use super::*;
use crate::catalog::{Deregistration, Operation, Registration};
use crate::{Command, Scope, State, Writer, open_client, open_server};

/// Registers the instance `i1` of `service` on `node`.
fn register(node: &str, service: &str) -> Operation {
    Operation::from(Registration {
        node: Node::new(node.parse().unwrap(), Address::from_text("10.0.0.1")),
        skip_node_update: false,
        service: Some(Service::new("i1".parse().unwrap(), service.parse().unwrap())),
        checks: Vec::new(),
    })
}

fn apply(writer: &mut Writer, operation: Operation) {
    writer.apply([(writer.applied().next(), Command::new(0, vec![operation]))]).unwrap();
}

/// Describes what has changed after `index`, for a reader who may not see the service `Web`.
fn difference_after(state: &State, index: u64) -> Vec<String> {
    let names = state.change_log.instances_after(Index(index)).unwrap();
    let difference = state.catalog.difference(names, |_, service| service.as_str() != "Web");
    let mut lines = Vec::new();
    for (_, instance) in difference.changed {
        lines.push(format!("+{} on {}", instance.service.name, instance.node));
    }
    for name in difference.removed {
        lines.push(format!("-{} on {}", name.service, name.node));
    }
    lines
}

#[test]
fn difference_has_each_changed_instance_once() {
    let (mut writer, _) = open_server();
    for node in ["a", "b", "c"] {
        apply(&mut writer, register(node, "web"));
    }

    apply(&mut writer, Operation::SetUnreachable("a".parse().unwrap(), true));
    apply(&mut writer, Operation::SetUnreachable("a".parse().unwrap(), false));
    apply(&mut writer, Operation::Deregister(Deregistration::Node("b".parse().unwrap())));

    assert_eq!(difference_after(&writer.state(), 3), ["+web on a", "-web on b"]);
}

#[test]
fn instance_that_changes_its_service_is_removed_from_the_old_one() {
    let (mut writer, _) = open_server();
    apply(&mut writer, register("a", "web"));

    apply(&mut writer, register("a", "db"));

    assert_eq!(difference_after(&writer.state(), 1), ["+db on a", "-web on a"]);
}

#[test]
fn instance_that_becomes_hidden_is_removed_and_then_never_named() {
    let (mut writer, _) = open_server();
    apply(&mut writer, register("a", "web"));

    apply(&mut writer, register("a", "Web"));
    assert_eq!(difference_after(&writer.state(), 1), ["-web on a"]);

    apply(&mut writer, Operation::Deregister(Deregistration::Node("a".parse().unwrap())));
    assert_eq!(difference_after(&writer.state(), 2), [""; 0]);
}

#[test]
fn log_of_an_installed_state_begins_at_its_last_change() {
    let (mut leader, _) = open_server();
    apply(&mut leader, register("a", "web"));
    apply(&mut leader, Operation::SetUnreachable("a".parse().unwrap(), true));
    let (mut follower, _) = open_server();

    follower.install(State::from_catalog(Catalog::clone(&leader.catalog()), Index(9))).unwrap();

    let state = follower.state();
    assert_eq!(state.index_of(&Scope::ChangeLog), Index(2));
    assert!(state.change_log.after(Index(1)).is_none());
    assert!(state.change_log.after(Index(2)).is_some());
}

#[test]
fn partial_catalog_keeps_no_log() {
    let (mut writer, _) = open_client();

    apply(&mut writer, register("a", "web"));

    assert_eq!(writer.state().change_log.last_index(), Index::ZERO);
}
