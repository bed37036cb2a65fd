//! Tests of the DNS zone's serial and of its journal of changes. Each command is encoded, decoded
//! and applied through a writer.

use herald_types::{Address, Check, CheckType, Index, Node, Service, Status};

use super::*;
use crate::catalog::{self, Deregistration, Registration};
use crate::{Command, Operation, Writer, open_server, snapshot, stored};

/// Returns an operation that sets the zone's settings and proposes `serial` as its serial.
fn publish(serial: u32) -> Operation {
    publish_with(serial, Settings::default())
}

/// Like [`publish`], with settings that leave out instances with a warning.
fn publish_only_passing(serial: u32) -> Operation {
    publish_with(serial, Settings { only_passing: true, ..Settings::default() })
}

fn publish_with(serial: u32, mut settings: Settings) -> Operation {
    // Fill the map, so that the round trips through the encoding cover it.
    settings.service_ttl.insert("w*".to_owned(), 70_000);
    Operation::Zone(Version { serial: Serial(serial), settings: Arc::new(settings) })
}

/// Registers `web` on `n1`, with a check.
fn register(port: u16, status: Status, output: &str) -> Operation {
    let mut service = Service::new("web".parse().unwrap(), "web".parse().unwrap());
    service.port = port;
    let check = Check {
        id: "c".parse().unwrap(),
        name: "c".into(),
        status,
        notes: "".into(),
        output: output.into(),
        service_id: Some(service.id.clone()),
        check_type: CheckType::Ttl,
        definition: None,
        passthrough: None,
    };
    let registration = Registration {
        node: Node::new("n1".parse().unwrap(), Address::from_text("10.0.0.1")),
        skip_node_update: false,
        service: Some(service),
        checks: vec![check],
    };
    catalog::Operation::from(registration).into()
}

fn remove_node() -> Operation {
    catalog::Operation::Deregister(Deregistration::Node("n1".parse().unwrap())).into()
}

/// Returns a command with the timestamp `millis`, after encoding and decoding it.
fn command(operations: Vec<Operation>, millis: u64) -> Command {
    let bytes = stored::encode(&Command::new(0, operations));
    stored::decode(&stored::stamp(bytes, Timestamp(millis))).unwrap()
}

/// Applies one command with the given timestamp and returns the resulting serial.
fn apply(writer: &mut Writer, operations: Vec<Operation>, millis: u64) -> Option<u32> {
    let index = writer.applied().next();
    writer.apply(vec![(index, command(operations, millis))]).unwrap();
    Some(writer.state().zone.version()?.serial.0)
}

/// Returns commands, each with the serial that it should produce.
fn log() -> Vec<(Vec<Operation>, Option<u32>)> {
    use Status::{Critical, Passing, Warning};
    vec![
        // There is no serial until the zone is published.
        (vec![register(1, Passing, "")], None),
        (vec![publish(u32::MAX)], Some(u32::MAX)),
        // The serial wraps around.
        (vec![register(2, Passing, "")], Some(0)),
        (vec![register(2, Passing, "other output")], Some(0)),
        // The zone does not change, because the passing and warning weights are both 1.
        (vec![register(2, Warning, "")], Some(0)),
        (vec![register(2, Critical, "")], Some(1)),
        // A critical instance is not in the zone, so its port does not matter.
        (vec![register(3, Critical, "")], Some(1)),
        // Only the net effect of a command counts, and it increments the serial at most once.
        (vec![register(3, Passing, ""), register(3, Critical, "")], Some(1)),
        (vec![register(3, Passing, ""), register(4, Passing, "")], Some(2)),
        // The proposed serial is behind, so the current one is incremented. From here on, instances
        // with a warning are left out.
        (vec![publish_only_passing(0)], Some(3)),
        (vec![register(4, Warning, "")], Some(4)),
        (vec![remove_node()], Some(5)),
        (vec![publish_only_passing(1_000)], Some(1_000)),
    ]
}

#[test]
fn serial_increments_for_each_command_that_changes_the_zone() {
    let (mut writer, _) = open_server();
    for (step, (operations, serial)) in log().into_iter().enumerate() {
        assert_eq!(apply(&mut writer, operations, 1), serial, "step {step}");
    }
}

#[test]
fn serial_is_independent_of_batching() {
    for length in 1..=log().len() {
        let (mut writer, _) = open_server();
        let entries = (1..).zip(log()).take(length);
        let batch = entries.map(|(index, (operations, _))| (Index(index), command(operations, 1)));
        writer.apply(batch).unwrap();

        let serial = writer.state().zone.version().map(|version| version.serial.0);
        let (_, expected) = log().remove(length - 1);
        assert_eq!(serial, expected);
    }
}

#[test]
fn journal_covers_ten_minutes_and_is_cleared_by_publishing_again() {
    let (mut writer, _) = open_server();
    let serials_in_journal = |writer: &Writer| -> Vec<u32> {
        let state = writer.state();
        (0..20).filter(|serial| state.zone.since(Serial(*serial)).is_some()).collect()
    };
    apply(&mut writer, vec![publish(10)], 1);
    // These commands lead to the serials 11 to 13. At the last, the first is exactly ten minutes
    // old.
    for (port, millis) in [(1, 1), (2, 2), (3, MAX_JOURNAL_AGE_MILLIS + 1)] {
        apply(&mut writer, vec![register(port, Status::Passing, "")], millis);
    }
    assert_eq!(serials_in_journal(&writer), [10, 11, 12, 13]);
    // The change from serial 10 to 11 is now more than ten minutes old.
    apply(&mut writer, vec![remove_node()], MAX_JOURNAL_AGE_MILLIS + 2);
    assert_eq!(serials_in_journal(&writer), [11, 12, 13, 14]);
    apply(&mut writer, vec![publish(0)], MAX_JOURNAL_AGE_MILLIS + 2);
    assert_eq!(serials_in_journal(&writer), [15]);
}

#[test]
fn snapshot_has_serial_and_settings_but_no_journal() {
    let (mut writer, _) = open_server();
    apply(&mut writer, vec![publish_only_passing(10)], 1);
    apply(&mut writer, vec![register(1, Status::Passing, "")], 1);
    let state = writer.state();
    let mut bytes = Vec::new();
    snapshot::write(&state, &mut bytes).unwrap();
    let loaded = snapshot::read(&mut &bytes[..]).unwrap();
    assert_eq!(loaded.zone.version(), state.zone.version());
    assert_eq!(loaded.digest(), state.digest());
    assert!(state.zone.since(Serial(10)).is_some());
    assert!(loaded.zone.since(Serial(10)).is_none());
}
