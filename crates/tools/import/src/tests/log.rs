//! The Raft log in both formats.

use std::fs::{self, File};

use serde_json::{Value, json};

use super::assert_contains;
use super::files::{
    BOLT_LOG, DataDir, Entry, WAL_LIST, bolt_file, bucket, inline_bucket, le32, leaf,
};
use super::records::{has_key, set_key};
use crate::ImportError;
use crate::log::Log;

const FIRST: &str = "raft/wal/00000000000000000001-000000000000001a.wal";
const SECOND: &str = "raft/wal/00000000000000000004-000000000000001a.wal";
const SEGMENT_ID: u64 = 0x1a;
const ENTRY_FRAME: u8 = 1;
const INDEX_FRAME: u8 = 2;
const COMMIT_FRAME: u8 = 3;

/// Returns a segment file with one write, which has `entries` and an index frame.
fn segment(entries: &[Entry]) -> Vec<u8> {
    // The header has the magic number, the first index, the ID and the codec.
    let mut bytes = [0x58eb_6b0d, entries[0].index, SEGMENT_ID, 1].map(u64::to_le_bytes).concat();
    for entry in entries {
        add_frame(&mut bytes, ENTRY_FRAME, &entry.to_payload());
    }
    add_frame(&mut bytes, INDEX_FRAME, &vec![0xff; 4 * entries.len()]);
    let checksum = crc32c::crc32c(&bytes);
    bytes.extend([COMMIT_FRAME, 0, 0, 0]);
    bytes.extend(checksum.to_le_bytes());
    bytes
}

fn add_frame(bytes: &mut Vec<u8>, frame_type: u8, payload: &[u8]) {
    bytes.extend([frame_type, 0, 0, 0]);
    bytes.extend(le32(payload.len()));
    bytes.extend(payload);
    bytes.resize(bytes.len().next_multiple_of(8), 0);
}

/// Describes a segment. `last` is 0 unless it is sealed.
fn listed(first: u64, last: u64) -> Value {
    json!({"ID": SEGMENT_ID, "BaseIndex": first, "MinIndex": first, "MaxIndex": last, "Codec": 1})
}

fn write_list_key(data: &DataDir, key: &str, value: &str) {
    let root = leaf(&[inline_bucket("wal-meta", &[(key.into(), value.into())])]);
    data.write(WAL_LIST, bolt_file(&[root]));
}

fn write_list(data: &DataDir, segments: &[Value]) {
    write_list_key(data, "m", &json!({"Segments": segments}).to_string());
}

/// Returns a log with the entries 1 to 3 in a sealed segment, and 4 and 5 in an open one.
fn wal() -> DataDir {
    let data = DataDir::new();
    write_list(&data, &[listed(1, 3), listed(4, 0)]);
    data.write(FIRST, segment(&[1, 2, 3].map(Entry::no_op)));
    data.write(SECOND, segment(&[4, 5].map(Entry::no_op)));
    data
}

/// Returns the indexes of the entries above `after` that [`Log::read`] visits, given a snapshot at
/// `snapshot_index`.
fn indexes(data: &DataDir, after: u64, snapshot_index: u64) -> Result<Vec<u64>, ImportError> {
    let mut found = Vec::new();
    Log::open(data.root())?.unwrap().read(after, snapshot_index, |entry| {
        found.push(entry.index);
        Ok(())
    })?;
    Ok(found)
}

#[test]
fn both_formats_return_the_entries_above_an_index() {
    let bolt = DataDir::new();
    bolt.write_log(&[1, 2, 3, 4, 5].map(Entry::no_op));
    for data in [bolt, wal()] {
        for after in 0..=5 {
            let expected: Vec<u64> = (1..=5).filter(|index| *index > after).collect();
            assert_eq!(indexes(&data, after, 0).unwrap(), expected);
        }
    }
}

#[test]
fn raft_db_is_preferred_to_a_wal() {
    let data = wal();
    data.write_log(&[Entry::no_op(9)]);
    assert_eq!(indexes(&data, 0, 0).unwrap(), [9]);
}

#[test]
fn log_that_consul_has_locked_is_refused_in_both_formats() {
    let bolt = DataDir::new();
    bolt.write_log(&[]);
    for (data, name) in [(bolt, BOLT_LOG), (wal(), WAL_LIST)] {
        let consul = File::open(data.path(name)).unwrap();
        consul.lock().unwrap();
        let error = data.error();
        assert_eq!(error.path, data.path(name));
        assert_contains(&error, "Consul is running on it: stop Consul first");
    }
}

#[test]
fn locked_log_keeps_out_consul_but_not_another_reader() {
    let data = wal();
    let log = Log::open(data.root()).unwrap().unwrap();
    log.lock().unwrap();
    let consul = File::open(data.path(WAL_LIST)).unwrap();

    assert!(consul.try_lock().is_err());
    assert_eq!(data.imported().position.index, 5);
    drop(log);
    consul.try_lock().unwrap();
}

#[test]
fn damaged_element_of_raft_db_is_refused() {
    let key = 7_u64.to_be_bytes().to_vec();
    for (pair, reason) in [
        ((vec![7], Entry::no_op(7).to_msgpack()), "a key of the log is not an index"),
        // `0x81` announces a map with one entry, which is missing.
        ((key.clone(), vec![0x81]), "entry 7 is damaged"),
        ((key, Entry::no_op(8).to_msgpack()), "entry 7 has the index 8"),
    ] {
        let data = DataDir::new();
        data.write(BOLT_LOG, bolt_file(&[bucket("logs", 3), leaf(&[pair])]));
        let error = indexes(&data, 0, 0).unwrap_err();
        assert_eq!(error.path, data.path(BOLT_LOG));
        assert_contains(&error, reason);
    }
}

#[test]
fn commands_in_a_wal_are_replayed() {
    let data = wal();
    let command = Entry { term: 300, ..Entry::command(4, &set_key("a")) };
    data.write(SECOND, segment(&[command]));
    let imported = data.imported();
    assert!(has_key(&imported, "a"));
    assert_eq!(imported.position.to_string(), "300-4");
}

#[test]
fn preallocated_zeros_end_a_segment() {
    let data = wal();
    data.write(SECOND, [segment(&[Entry::no_op(4)]), vec![0; 100]].concat());
    assert_eq!(indexes(&data, 0, 0).unwrap(), [1, 2, 3, 4]);
}

#[test]
fn open_segment_need_not_have_a_file_yet() {
    let data = wal();
    fs::remove_file(data.path(SECOND)).unwrap();
    assert_eq!(indexes(&data, 0, 0).unwrap(), [1, 2, 3]);
}

#[test]
fn unreadable_open_segment_is_refused_whatever_the_snapshot() {
    let data = wal();
    fs::remove_file(data.path(SECOND)).unwrap();
    fs::create_dir(data.path(SECOND)).unwrap();
    assert_eq!(indexes(&data, 0, 9).unwrap_err().path, data.path(SECOND));
}

#[test]
fn sealed_segment_may_be_missing_only_if_it_is_not_needed() {
    let data = wal();
    fs::remove_file(data.path(FIRST)).unwrap();
    // The segment ends at index 3. It is not needed if the snapshot covers that index, or if the
    // read starts after it.
    assert_eq!(indexes(&data, 2, 2).unwrap_err().path, data.path(FIRST));
    assert_eq!(indexes(&data, 0, 3).unwrap(), [4, 5]);
    assert_eq!(indexes(&data, 3, 0).unwrap(), [4, 5]);
}

#[test]
fn sealed_segment_may_be_damaged_only_if_the_snapshot_covers_it() {
    let data = wal();
    data.write(FIRST, segment(&[1, 2].map(Entry::no_op)));
    assert_contains(&indexes(&data, 0, 2).unwrap_err(), "entry 3 is missing");
    assert_eq!(indexes(&data, 0, 3).unwrap(), [4, 5]);
}

#[test]
fn only_the_last_segment_may_be_open() {
    let data = wal();
    write_list(&data, &[listed(1, 0), listed(4, 5)]);
    let error = indexes(&data, 0, 0).unwrap_err();
    assert_contains(&error, "a segment other than the last is not sealed");
}

#[test]
fn list_without_segments_is_an_empty_log() {
    let data = wal();
    for (key, value) in [("m", r#"{"Segments": null}"#), ("other", "not JSON")] {
        write_list_key(&data, key, value);
        assert!(indexes(&data, 0, 0).unwrap().is_empty());
    }
}

#[test]
fn damaged_or_missing_list_is_refused() {
    let data = wal();
    write_list_key(&data, "m", "not JSON");
    assert_eq!(data.error().path, data.path(WAL_LIST));
    fs::remove_file(data.path(WAL_LIST)).unwrap();
    assert_eq!(data.error().path, data.path(WAL_LIST));
}
