//! How a server's snapshots and its log make up its state.

use serde_json::json;

use super::assert_contains;
use super::files::{BOLT_LOG, DataDir, Entry, TERM};
use super::records::{KEY, has_key, set_key, snapshot, typed};
use crate::{LogPosition, read_server};

/// Writes a snapshot with one key, and returns the name of its directory.
fn write_snapshot(data: &DataDir, index: u64, key: &str) -> String {
    data.write_snapshot(index, &snapshot(&[typed(KEY, &json!({"Key": key}))]))
}

/// Writes a snapshot that fails its checksum, and returns the name of its `state.bin`.
fn write_damaged_snapshot(data: &DataDir, index: u64) -> String {
    let name = format!("{}/state.bin", write_snapshot(data, index, "damaged"));
    data.write(&name, snapshot(&[]));
    name
}

#[test]
fn position_is_written_as_term_and_index() {
    let position = LogPosition { term: 3, index: 47 };
    assert_eq!(position.to_string(), "3-47");
    assert_eq!("3-47".parse(), Ok(position));
    for text in ["", "3", "3-", "-47", "3-47-1", "a-1"] {
        assert!(text.parse::<LogPosition>().is_err(), "{text}");
    }
}

#[test]
fn later_term_outranks_a_longer_log() {
    assert!(LogPosition { term: 3, index: 1 } > LogPosition { term: 2, index: 9 });
}

#[test]
fn directory_without_entries_has_no_state() {
    let data = DataDir::new();
    assert!(read_server(data.root()).unwrap().is_none());
    data.write_log(&[]);
    assert!(read_server(data.root()).unwrap().is_none());
}

#[test]
fn snapshot_alone_gives_the_position_and_the_voters() {
    let data = DataDir::new();
    data.write_log(&[]);
    write_snapshot(&data, 7, "a");
    let imported = data.imported();
    assert!(has_key(&imported, "a"));
    assert_eq!(imported.position, LogPosition { term: TERM, index: 7 });
    assert_eq!(imported.voters, 2);
}

#[test]
fn only_entries_after_the_snapshot_are_replayed() {
    let data = DataDir::new();
    write_snapshot(&data, 7, "a");
    let later = Entry { term: 3, ..Entry::command(8, &set_key("after")) };
    data.write_log(&[Entry::command(7, &set_key("before")), later]);

    let imported = data.imported();
    assert!(has_key(&imported, "a") && has_key(&imported, "after"));
    assert!(!has_key(&imported, "before"));
    assert_eq!(imported.position, LogPosition { term: 3, index: 8 });
}

#[test]
fn gap_in_the_log_is_refused() {
    for (indexes, last) in [([2, 3], 0), ([1, 3], 1)] {
        let data = DataDir::new();
        data.write_log(&indexes.map(Entry::no_op));
        let expected = format!(
            "cannot take over from Consul: {}: the entry after {last} is missing, and no snapshot \
             holds it",
            data.path(BOLT_LOG).display()
        );
        assert_eq!(data.error().to_string(), expected);
    }
}

#[test]
fn newest_finished_snapshot_is_loaded() {
    let data = DataDir::new();
    data.write_log(&[]);
    write_snapshot(&data, 9, "old");
    write_snapshot(&data, 10, "new");
    data.write("raft/snapshots/2-11-1700000000000.tmp/state.bin", "");

    let imported = data.imported();
    assert_eq!(imported.position.index, 10);
    assert!(has_key(&imported, "new") && !has_key(&imported, "old"));
}

#[test]
fn log_that_reaches_a_damaged_snapshot_replaces_it() {
    let data = DataDir::new();
    write_snapshot(&data, 2, "old");
    write_damaged_snapshot(&data, 4);
    data.write_log(&[3, 4].map(Entry::no_op));
    assert_eq!(data.imported().position.index, 4);

    data.write_log(&[3, 4, 5].map(Entry::no_op));
    assert!(has_key(&data.imported(), "old"));
}

#[test]
fn newest_damaged_snapshot_is_blamed_if_the_log_cannot_replace_it() {
    let data = DataDir::new();
    write_damaged_snapshot(&data, 2);
    let newest = write_damaged_snapshot(&data, 3);
    // These logs end before the newest snapshot, lack their start, and have a later gap.
    for indexes in [vec![1, 2], vec![3, 4], vec![1, 2, 3, 5]] {
        let entries: Vec<Entry> = indexes.into_iter().map(Entry::no_op).collect();
        data.write_log(&entries);
        let error = data.error();
        assert_eq!(error.path, data.path(&newest));
        assert_contains(&error, "it does not match its checksum");
    }
}

#[test]
fn damaged_meta_file_is_named() {
    let data = DataDir::new();
    data.write_log(&[]);
    let name = format!("{}/meta.json", write_snapshot(&data, 2, "a"));
    data.write(&name, "{");
    assert_eq!(data.error().path, data.path(&name));
}

#[test]
fn intact_snapshot_in_an_unknown_format_is_not_skipped() {
    let data = DataDir::new();
    data.write_log(&[1, 2].map(Entry::no_op));
    let name = data.write_snapshot(2, b"unknown");
    assert_eq!(data.error().path, data.path(&name).join("state.bin"));
}

#[test]
fn snapshots_that_cannot_be_listed_are_an_error() {
    let data = DataDir::new();
    data.write_log(&[Entry::no_op(1)]);
    data.write("raft/snapshots", "");
    assert_eq!(data.error().path, data.path("raft/snapshots"));
}
