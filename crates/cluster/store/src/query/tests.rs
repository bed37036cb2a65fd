//! Tests of prepared queries through the writer: names, sessions, snapshots and the stored
//! encoding.

use std::time::Duration;

use herald_types::{Address, Node};

use super::*;
use crate::catalog::Registration;
use crate::session::{self, Session};
use crate::{
    self as store, Command, Outcome, State, Writer, catalog, open_server, snapshot, stored,
};

fn query(id: &str, name: &str) -> Query {
    Query {
        id: id.into(),
        name: name.into(),
        // An empty MessagePack map. The store does not decode the definition.
        definition: [0x80].into(),
        ..Query::default()
    }
}

fn template(id: &str, prefix: &str) -> Query {
    Query { is_template: true, ..query(id, prefix) }
}

/// Returns an operation that creates `query`, with a limit of five queries in total.
fn create(query: Query) -> Operation {
    Operation::Create(query, 5)
}

/// Applies an operation and returns its error message, or an empty string.
fn apply(writer: &mut Writer, operation: impl Into<store::Operation>) -> String {
    let index = Index(writer.applied().0 + 1);
    match &writer.apply(vec![(index, Command::new(0, [operation]))]).unwrap()[0] {
        Outcome::Applied { .. } => String::new(),
        Outcome::Refused(error) => error.to_string(),
    }
}

/// Returns a store with three templates (IDs 1 to 3) and one plain query (ID 4).
fn store_with_queries() -> Writer {
    let (mut writer, _) = open_server();
    for query in
        [template("1", ""), template("2", "Geo-"), template("3", "geo-eu-"), query("4", "geo-db")]
    {
        assert_eq!(apply(&mut writer, create(query)), "");
    }
    writer
}

/// Returns the ID of the query that `name` resolves to, or an empty string.
fn id_of<'a>(state: &'a State, name: &str) -> &'a str {
    state.queries.find_by_name(name).map_or("", |row| &row.value.content.id)
}

#[test]
fn exact_name_wins_over_longest_template_prefix() {
    let state = store_with_queries().state();
    let too_long = "a".repeat(513);
    for (name, expected_id) in [
        ("GEO-db", "4"),
        // The plain query `geo-db` does not match as a prefix, so the template `Geo-` does.
        ("geo-db2", "2"),
        ("geo-EU-db", "3"),
        ("geo-", "2"),
        // Only the template with the empty prefix matches these.
        ("geo", "1"),
        ("é", "1"),
        // One byte longer than `MAX_NAME_BYTES`.
        (too_long.as_str(), ""),
    ] {
        assert_eq!(id_of(&state, name), expected_id, "{name}");
    }
}

#[test]
fn rejected_operation_changes_nothing() {
    let mut writer = store_with_queries();
    let before = format!("{:?}", writer.state().queries);
    for (operation, text) in [
        (create(query("5", "GEO-DB")), "name 'GEO-DB' aliases an existing query name"),
        (Operation::Update(query("4", "geo-")), "aliases an existing query name"),
        (create(query("5", "3")), "name '3' aliases an existing query ID"),
        (create(template("5", "")), "an empty name already exists"),
        (Operation::Create(query("5", "a"), 4), "there are 4 prepared queries"),
        (Operation::Update(query("5", "a")), "non-existent prepared query: '5'"),
        (Operation::Delete("geo-db".into()), "non-existent"),
    ] {
        let error = apply(&mut writer, operation);
        assert!(error.contains(text), "{error:?} does not contain {text:?}");
    }
    assert_eq!(format!("{:?}", writer.state().queries), before);
}

#[test]
fn update_frees_old_name_and_advances_index_only_on_change() {
    let mut writer = store_with_queries();
    // The second update is identical and must change nothing.
    for _ in 0..2 {
        assert_eq!(apply(&mut writer, Operation::Update(query("4", "db"))), "");
    }
    let state = writer.state();
    let row = state.queries.find("4").unwrap();
    // The query was created at index 4. The updates had the indexes 5 and 6.
    assert_eq!(row.value.create_index, Index(4));
    assert_eq!(row.modify_index, Index(5));
    assert_eq!(state.index_of(&Queries::scope().into()), Index(5));
    assert_eq!([id_of(&state, "db"), id_of(&state, "geo-db")], ["4", "2"]);
}

#[test]
fn query_requires_its_session_and_is_deleted_with_it() {
    let mut writer = store_with_queries();
    let id = SessionId::random();
    let bound = Query { session: Some(id), ..query("5", "mine") };
    assert_eq!(apply(&mut writer, create(bound.clone())), format!("invalid session \"{id}\""));

    let node = Node::new("n1".parse().unwrap(), Address::from_text("10.0.0.1"));
    let session = Session {
        id,
        node: node.name.clone(),
        name: "".into(),
        lock_delay: Duration::ZERO,
        behavior: session::Behavior::Release,
        ttl: Default::default(),
        checks: Vec::new(),
        node_checks: Vec::new(),
        service_checks: Vec::new(),
        has_empty_node_checks: false,
        has_empty_service_checks: false,
    };
    let registration =
        Registration { node, skip_node_update: false, service: None, checks: Vec::new() };
    apply(&mut writer, catalog::Operation::from(registration));
    apply(&mut writer, session::Operation::Create(session.into()));
    assert_eq!(apply(&mut writer, create(bound)), "");

    apply(&mut writer, session::Operation::Invalidate(id));
    let state = writer.state();
    assert_eq!(state.queries.count(), 4);
    // With the query gone, its name resolves to the template with the empty prefix, which matches
    // every name.
    assert_eq!(id_of(&state, "mine"), "1");
}

#[test]
fn queries_survive_a_snapshot() {
    let mut writer = store_with_queries();
    apply(&mut writer, Operation::Delete("3".into()));
    let state = writer.state();

    let mut bytes = Vec::new();
    snapshot::write(&state, &mut bytes).unwrap();
    let read = snapshot::read(&mut &bytes[..]).unwrap();

    assert_eq!(format!("{:?}", read.queries), format!("{:?}", state.queries));
    assert_eq!(id_of(&read, "geo-eu-db"), "2");
}

#[test]
fn operation_encoding_is_stable() {
    // Each encoding starts with the operation's kind (the number of its type) and length. A query
    // follows as its length, ID, definition, name and template flag; trailing fields with default
    // values are omitted. A creation ends with `Some(5)`, the maximum number of queries.
    for (operation, expected) in [
        (create(template("1", "a")), &[20, 10, 7, 1, b'1', 1, 0x80, 1, b'a', 1, 1, 5][..]),
        (Operation::Update(query("1", "")), &[20, 5, 4, 1, b'1', 1, 0x80]),
        (Operation::Delete("1".into()), &[21, 2, 1, b'1']),
    ] {
        let command = Command::new(0, [operation]);
        let bytes = stored::encode(&command);
        // The header (8 bytes) and the request ID (16) precede the operation, and the checksum (4)
        // follows it.
        assert_eq!(&bytes[24..bytes.len() - 4], expected);
        assert_eq!(stored::decode(&bytes), Ok(command));
    }
}
