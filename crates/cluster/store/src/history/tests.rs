//! Tests of the history of catalog changes. Each command is encoded, decoded and applied through a
//! writer.

use futures_util::FutureExt as _;

use herald_types::{Address, Check, CheckType, Node, SERF_HEALTH, Service, Status};

use super::*;
use crate::catalog::{self, Deregistration, Registration};
use crate::{Command, Operation, Outcome, Reader, Writer, open_server, snapshot, stored};

const NO_ENTRIES: [&str; 0] = [];

struct TestStore {
    writer: Writer,
    reader: Reader,
    /// The ID of the last entry that the test has seen.
    seen: u64,
}

impl TestStore {
    fn new() -> Self {
        let (writer, reader) = open_server();
        Self { writer, reader, seen: 0 }
    }

    /// Applies a command whose timestamp is its index times 1,000.
    fn apply(&mut self, operations: impl IntoIterator<Item = Operation>) -> Outcome {
        let index = self.writer.applied().next();
        let bytes = stored::encode(&Command::new(0, operations));
        let command = stored::decode(&stored::stamp(bytes, Timestamp(index.0 * 1_000))).unwrap();
        self.writer.apply(vec![(index, command)]).unwrap().remove(0)
    }

    /// Applies an operation and returns the entries that it added.
    fn new_entries(&mut self, operation: Operation) -> Vec<String> {
        self.apply([operation]);
        let state = self.reader.state();
        let new = state.history.newest_first().take_while(|entry| entry.id > self.seen);
        let mut lines: Vec<_> = new.map(line).collect();
        lines.reverse();
        self.seen += lines.len() as u64;
        lines
    }

    /// Returns the timestamp at which check `id` last changed its status.
    fn since(&self, id: &str) -> u64 {
        let catalog = self.reader.catalog();
        let node = catalog.node(&name("n")).unwrap();
        node.check(&name(id)).unwrap().since.0
    }
}

/// Formats an entry as `kind node/service/instance from>to output`.
fn line(entry: &Entry) -> String {
    let kind: &str = entry.kind.into();
    let instance = match &entry.instance {
        Some((service, id)) => format!("/{service}/{id}"),
        None => String::new(),
    };
    let Entry { node, from, to, output, .. } = entry;
    format!("{kind} {node}{instance} {from}>{to} {output}").trim_end().to_owned()
}

fn name<N: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> N {
    text.parse().unwrap()
}

fn check(id: &str, service: Option<&str>, status: Status, output: &str) -> Check {
    Check {
        id: name(id),
        name: "".into(),
        status,
        notes: "notes".into(),
        output: output.into(),
        service_id: service.map(name),
        check_type: CheckType::Unknown,
        definition: None,
        passthrough: None,
    }
}

/// Builds a registration on node `n`. `service` is the name and port of an instance with ID `w`.
fn put(service: Option<(&str, u16)>, checks: impl Into<Vec<Check>>) -> Operation {
    let service =
        service.map(|(service, port)| Service { port, ..Service::new(name("w"), name(service)) });
    Operation::Catalog(catalog::Operation::from(Registration {
        node: Node::new(name("n"), Address::from_text("10.0.0.1")),
        skip_node_update: false,
        service,
        checks: checks.into(),
    }))
}

/// Builds an update of check `c` on instance `w`.
fn report(status: Status, output: &str) -> Operation {
    put(None, [check("c", Some("w"), status, output)])
}

fn remove(entry: Deregistration) -> Operation {
    catalog::Operation::Deregister(entry).into()
}

#[test]
fn instance_lifecycle_is_recorded_without_no_ops() {
    let mut log = TestStore::new();
    let first = put(Some(("web", 80)), [check("c", Some("w"), Status::Critical, "")]);
    let registered = ["registration n >10.0.0.1", "registration n/web/w >10.0.0.1:80"];
    assert_eq!(log.new_entries(first.clone()), registered);
    assert_eq!(log.new_entries(first), NO_ENTRIES);
    assert_eq!(
        log.new_entries(report(Status::Passing, "fine\n")),
        ["status n/web/w critical>passing fine"]
    );
    assert_eq!(log.new_entries(report(Status::Passing, "still fine")), NO_ENTRIES);
    // The status last changed with the third command. New output alone does not count.
    assert_eq!(log.since("c"), 3_000);

    let id = "_service_maintenance:w";
    let maintenance = put(None, [check(id, Some("w"), Status::Critical, "")]);
    // A maintenance check is recorded with its notes instead of its output.
    assert_eq!(log.new_entries(maintenance), ["status n/web/w >maintenance notes"]);
    let end = remove(Deregistration::Check(name("n"), name(id)));
    assert_eq!(log.new_entries(end), ["status n/web/w maintenance>"]);

    let moved = "registration n/web/w 10.0.0.1:80>10.0.0.1:81";
    assert_eq!(log.new_entries(put(Some(("web", 81)), [])), [moved]);
    let renamed = ["deregistration n/web/w 10.0.0.1:81>", "registration n/api/w >10.0.0.1:81"];
    assert_eq!(log.new_entries(put(Some(("api", 81)), [])), renamed);
}

#[test]
fn member_lifecycle_is_recorded() {
    let mut log = TestStore::new();
    let health = |status| put(None, [check(SERF_HEALTH, None, status, "")]);
    let set_unreachable =
        |unreachable| Operation::from(catalog::Operation::SetUnreachable(name("n"), unreachable));
    log.new_entries(put(Some(("web", 80)), []));
    for (operation, expected) in [
        (health(Status::Passing), &["membership n >alive"][..]),
        (set_unreachable(true), &["membership n reachable>unreachable"]),
        (health(Status::Critical), &["membership n alive>failed"]),
        // Clearing the unreachable mark of a failed node is not recorded.
        (set_unreachable(false), &[]),
        (
            put(None, [check("_node_maintenance", None, Status::Critical, "")]),
            &["status n >maintenance notes"],
        ),
        (
            remove(Deregistration::Node(name("n"))),
            &[
                "deregistration n/web/w 10.0.0.1:80>",
                "membership n failed>left",
                "deregistration n 10.0.0.1>",
            ],
        ),
        (Operation::RecordLeader(name("a"), 1), &["leadership a >a term 1"]),
        (Operation::RecordLeader(name("a"), 1), &[]),
        (Operation::RecordLeader(name("b"), 2), &["leadership b a>b term 2"]),
        (Operation::RecordRestore("2-17".into()), &["restore b > 2-17"]),
    ] {
        assert_eq!(log.new_entries(operation), expected);
    }
}

#[test]
fn rejected_command_adds_no_entry_and_wakes_no_watcher() {
    let mut log = TestStore::new();
    let mut watcher = log.reader.watch(&History::scope().into());
    // The check names an instance that does not exist, so the whole command is rejected.
    let orphan = put(None, [check("c", Some("missing"), Status::Critical, "")]);
    let outcome = log.apply([put(Some(("web", 80)), []), orphan]);
    assert!(matches!(outcome, Outcome::Refused(_)));
    assert!(watcher.changed().now_or_never().is_none());
    assert_eq!(log.new_entries(put(None, [])), ["registration n >10.0.0.1"]);
    assert!(watcher.changed().now_or_never().is_some());
}

#[test]
fn command_does_not_inherit_previous_timestamp() {
    let mut log = TestStore::new();
    let timed = [Operation::Time(Timestamp(7)), put(Some(("web", 80)), [])];
    let batch = vec![
        (Index(1), Command::new(0, timed)),
        (Index(2), Command::new(0, [report(Status::Critical, "x")])),
    ];
    log.writer.apply(batch).unwrap();
    // The second command has no timestamp, so it leaves no entry and its check's `since` is 0. The
    // two entries are the node and the instance of the first command.
    assert_eq!(log.reader.state().history.count(), 2);
    assert_eq!(log.since("c"), 0);
}

#[test]
fn commands_that_history_does_not_record_get_no_timestamp() {
    let kv_command = stored::encode(&Command::new(0, [Operation::ExpireLockDelays(Vec::new())]));
    for bytes in [kv_command, Bytes::from_static(b"no command")] {
        assert_eq!(stored::stamp(bytes.clone(), Timestamp(1)), bytes);
    }
}

#[test]
fn history_is_bounded_and_survives_a_snapshot() {
    let mut log = TestStore::new();
    log.apply([Operation::RecordLeader(name("a"), 1), put(Some(("web", 80)), [])]);
    let output = "é".repeat(2_000);
    let statuses = [Status::Warning, Status::Critical].into_iter().cycle();
    log.apply(statuses.take(MAX_ENTRIES).map(|status| report(status, &output)));
    let state = log.reader.state();
    let ids: Vec<_> = state.history.newest_first().map(|entry| entry.id).collect();
    // The first command added three entries, which have been evicted.
    assert!(ids.into_iter().eq((4..=10_003).rev()));
    // The output is cut to 256 bytes, including the mark.
    let expected = "é".repeat(126) + "…";
    assert!(state.history.newest_first().all(|entry| *entry.output == *expected));

    let mut bytes = Vec::new();
    snapshot::write(&state, &mut bytes).unwrap();
    let mut other = TestStore::new();
    other.writer.install(snapshot::read(&mut &*bytes).unwrap()).unwrap();
    assert!(other.reader.state().history.newest_first().eq(state.history.newest_first()));
    // The second command changed the status last.
    assert_eq!(other.since("c"), 2_000);
    // The entry about the previous leader was evicted, but the history still knows that leader's
    // name.
    other.seen = 10_003;
    assert_eq!(
        other.new_entries(Operation::RecordLeader(name("b"), 2)),
        ["leadership b a>b term 2"]
    );
}
