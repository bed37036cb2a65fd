//! The takeover of a Consul server whose Raft log has the format `wal` instead of BoltDB. The
//! program `tests/peers/wal` has written these logs. They have the 47 entries of the server's
//! BoltDB log and one checkpoint, so they end at the index 48.

use std::fs::{self, File};
use std::path::Path;

use herald_import::LogPosition;
use herald_testkit::Directory;

use super::damage::{assert_says, edit, refusal};
use super::state::{SERVER_FLAGS, assert_rows};
use super::{consul_file, files, unpack};
use crate::support::cluster::{TestCluster, wait_until};

/// A sealed segment, whose first entry has the index 36.
const SEALED: &str = "raft/wal/00000000000000000036-0000000000000002.wal";
/// The list of the log's segments.
const LIST: &str = "raft/wal/wal-meta.db";

/// Adds the log `name` to the server's directory `data`.
fn add_log(name: &str, data: &Path) {
    let logs = Directory::new_in(data);
    let compressed = consul_file("wal_logs.tar.gz");
    tar::Archive::new(flate2::read::GzDecoder::new(&*compressed)).unpack(&logs.0).unwrap();
    fs::rename(logs.0.join(name), data.join("raft/wal")).unwrap();
}

/// Like `add_log`, but also removes the server's BoltDB log.
fn replace_log(name: &str, data: &Path) {
    add_log(name, data);
    fs::remove_file(data.join("raft/raft.db")).unwrap();
}

/// Asserts that a server takes over the state in the log `name`. Some logs have torn or discarded
/// entries, which the server must ignore. Applying those entries would delete all keys.
async fn assert_swap(name: &str) {
    let mut server = TestCluster::empty().prepare("otter", 1, &SERVER_FLAGS);
    let data = server.directory.0.join("data");
    unpack("server", &data);
    replace_log(name, &data);
    let before = files(&data.join("raft"));

    server.start();

    wait_until(async || !server.leader().await.is_empty()).await;
    assert_rows(&server, "server_data.json").await;
    let log = server.log();
    assert!(log.contains("3 tokens at index 48"), "{log}");
    assert!(files(&data.join("raft")) == before);
}

#[tokio::test]
async fn server_takes_over_a_whole_log() {
    assert_swap("whole").await;
}

#[tokio::test]
async fn server_drops_a_torn_write() {
    assert_swap("torn_tail").await;
}

#[tokio::test]
async fn server_ignores_entries_that_raft_has_discarded() {
    assert_swap("truncated_tail").await;
}

#[tokio::test]
async fn server_continues_a_compacted_log_from_the_snapshot() {
    assert_swap("truncated_head").await;
}

#[test]
fn raft_db_is_preferred_as_in_consul() {
    let directory = Directory::new();
    unpack("server", &directory.0);
    add_log("whole", &directory.0);
    let position = || {
        let imported = herald_import::read_server(&directory.0).unwrap();
        imported.unwrap().position
    };

    assert_eq!(position(), LogPosition { term: 2, index: 47 });

    fs::remove_file(directory.0.join("raft/raft.db")).unwrap();
    assert_eq!(position(), LogPosition { term: 2, index: 48 });
}

#[test]
fn compacted_entries_do_not_replace_a_lost_snapshot() {
    let error = refusal("server", |data| {
        replace_log("truncated_head", data);
        fs::remove_dir_all(data.join("raft/snapshots")).unwrap();
    });
    assert_says(&error, LIST, "the entry after 0 is missing");
}

#[test]
fn damaged_or_missing_file_is_refused() {
    let error = refusal("server", |data| {
        replace_log("whole", data);
        edit(&data.join(SEALED), |bytes| bytes[100] ^= 1);
    });
    assert_says(&error, SEALED, "entry 36 is missing");

    for file in [SEALED, LIST] {
        let error = refusal("server", |data| {
            replace_log("whole", data);
            fs::remove_file(data.join(file)).unwrap();
        });
        assert_says(&error, file, "No such file");
    }
}

#[test]
fn segment_that_the_snapshot_covers_may_be_damaged_or_missing() {
    let directory = Directory::new();
    unpack("server", &directory.0);
    replace_log("whole", &directory.0);
    // The first segment has the entries 1 to 16, and the snapshot has the index 34.
    let first = directory.0.join("raft/wal/00000000000000000001-0000000000000000.wal");
    let index = || {
        let imported = herald_import::read_server(&directory.0).unwrap();
        imported.unwrap().position.index
    };

    edit(&first, |bytes| bytes[100] ^= 1);
    assert_eq!(index(), 48);
    fs::remove_file(&first).unwrap();
    assert_eq!(index(), 48);
}

#[test]
fn log_of_a_running_consul_is_refused() {
    let error = refusal("server", |data| {
        replace_log("whole", data);
        let list = File::open(data.join(LIST)).unwrap();
        list.lock().unwrap();
        list
    });
    assert_says(&error, LIST, "Consul is running");
}
