//! A golden log file in the current format, which every later build must be able to read.
//!
//! The file is never overwritten: each new format gets its own golden file in the same directory.
//! If the file is missing, the test writes it and fails.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::read::{GzDecoder, GzEncoder};
use openraft::EntryPayload;
use openraft::alias::{EntryOf, VoteOf};
use openraft::storage::{RaftLogReader, RaftLogStorage};

use super::{LogStore, ServerId, Tasks, TempDir, Types};
use super::{append, close, command, make_log_id, membership, open, read_all};

fn path() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../../tests/vectors/raft-log/3.log.gz")
}

/// Returns the entries that were appended to the golden log.
fn entries() -> Vec<EntryOf<Types>> {
    let blank = EntryOf::<Types> { log_id: make_log_id(2, 11), payload: EntryPayload::Blank };
    let mut entries: Vec<_> = (0..10).map(|index| command(1, index, 40)).collect();
    entries.extend([membership(10), blank, command(3, 12, 9_000)]);
    entries
}

fn vote() -> VoteOf<Types> {
    VoteOf::<Types>::new_committed(3, ServerId(7))
}

async fn write_golden_log(directory: &TempDir) {
    let mut log = open(directory, &Tasks::new());
    log.save_vote(&vote()).await.unwrap();
    log.set_cluster_id(0x0123_4567_89ab_cdef).await.unwrap();
    log.set_owner(ServerId(7)).await.unwrap();
    append(&mut log, entries()).await.unwrap();
    log.save_committed(Some(make_log_id(2, 11))).await.unwrap();
    log.purge(make_log_id(1, 3)).await.unwrap();
    close(log).await;
}

fn compress(from: &Path, to: &Path) {
    let mut bytes = Vec::new();
    let file = File::open(from).unwrap();
    GzEncoder::new(file, Compression::best()).read_to_end(&mut bytes).unwrap();
    fs::write(to, bytes).unwrap();
}

#[tokio::test]
async fn golden_log_is_readable() {
    let directory = TempDir::new();
    if !path().exists() {
        write_golden_log(&directory).await;
        compress(&directory.file(), &path());
        panic!("wrote {}: commit it", path().display());
    }

    fs::create_dir_all(directory.0.join("segments")).unwrap();
    let mut bytes = Vec::new();
    let file = File::open(path()).unwrap();
    GzDecoder::new(file).read_to_end(&mut bytes).unwrap();
    fs::write(directory.file(), bytes).unwrap();

    assert_golden(open(&directory, &Tasks::new())).await;
}

async fn assert_golden(mut log: LogStore) {
    // The entries up to index 3 were purged.
    assert_eq!(read_all(&mut log).await, entries()[4..]);
    assert_eq!(log.read_vote().await.unwrap(), Some(vote()));
    assert_eq!(log.cluster_id(), Some(0x0123_4567_89ab_cdef));
    assert_eq!(log.owner(), Some(ServerId(7)));
    assert_eq!(log.read_committed().await.unwrap(), Some(make_log_id(2, 11)));
    let state = log.get_log_state().await.unwrap();
    assert_eq!(state.last_purged_log_id, Some(make_log_id(1, 3)));
}
