//! Tests of the log store, both in memory and on disk: what it stores, what it rejects, and which
//! failures it survives.

mod conformance;
mod faults;
mod golden;
mod model;
mod segments;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::alias::{EntryOf, LogIdOf, VoteOf};
use openraft::impls::leader_id_adv::LeaderId;
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use openraft::{EntryPayload, Membership};

use herald_runtime::task::Tasks;
use herald_store::stored::StoredError;

use super::record::{decode_entry, encode_entry};
use super::{LogStatus, LogStore, OpenError};
use crate::types::{Peer, Proposal, ServerId, Types};

/// A temporary directory, removed on drop.
pub(super) struct TempDir(pub(super) PathBuf);

impl TempDir {
    pub(super) fn new() -> Self {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let count = COUNT.fetch_add(1, Ordering::Relaxed);
        let name = format!("herald-log-{}-{count}", std::process::id());
        Self(std::env::temp_dir().join(name))
    }

    /// Returns the path of the first segment.
    fn file(&self) -> PathBuf {
        self.0.join("segments/0000000001.log")
    }

    /// Returns the size of all segments together.
    fn size(&self) -> u64 {
        let segments = std::fs::read_dir(self.0.join("segments")).unwrap();
        // The writer thread may remove a segment meanwhile.
        let files = segments.filter_map(|segment| segment.ok()?.metadata().ok());
        files.map(|file| file.len()).sum()
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        drop(std::fs::remove_dir_all(&self.0));
    }
}

/// Returns the id of an entry that server 7 wrote as the leader of `term`.
fn make_log_id(term: u64, index: u64) -> LogIdOf<Types> {
    let node_id = ServerId(7);
    LogIdOf::<Types>::new(LeaderId { term, node_id }, index)
}

/// Returns a log entry with a payload of `bytes` bytes, which repeats the entry's index.
fn command(term: u64, index: u64, bytes: usize) -> EntryOf<Types> {
    let payload: Vec<u8> = index.to_be_bytes().into_iter().cycle().take(bytes).collect();
    EntryOf::<Types> {
        log_id: make_log_id(term, index),
        payload: EntryPayload::Normal(Proposal(payload.into())),
    }
}

/// Returns one 100-byte entry of term 1 for each index in `range`.
fn commands(range: std::ops::Range<u64>) -> Vec<EntryOf<Types>> {
    range.map(|index| command(1, index, 100)).collect()
}

/// Returns an entry of term 2 with a joint configuration and one learner.
fn membership(index: u64) -> EntryOf<Types> {
    let peer = |name: &str, address: &str| Peer {
        name: name.to_owned(),
        address: address.parse().unwrap(),
    };
    let peers = BTreeMap::from([
        (ServerId(1), peer("one", "10.0.0.1:8300")),
        (ServerId(2), peer("zwei \u{e4}", "[2001:db8::2]:8300")),
        (ServerId(u128::MAX), peer("learner", "[fe80::1%3]:1")),
    ]);
    let sets = vec![BTreeSet::from([ServerId(1)]), BTreeSet::from([ServerId(1), ServerId(2)])];
    EntryOf::<Types> {
        log_id: make_log_id(2, index),
        payload: EntryPayload::Membership(Membership::new(sets, peers).unwrap()),
    }
}

/// Appends `entries` and waits until they are flushed.
async fn append(log: &mut LogStore, entries: Vec<EntryOf<Types>>) -> io::Result<()> {
    let (sender, flushed) = Types::oneshot();
    log.append(entries, IOFlushed::signal(sender)).await?;
    flushed.await.unwrap()
}

/// Drops the log and waits until its file is closed.
async fn close(log: LogStore) {
    let mut status = log.subscribe_status();
    drop(log);
    let closed = status.wait_for(|status| *status != LogStatus::Open);
    assert_eq!(*closed.await.unwrap(), LogStatus::Closed);
}

fn open(directory: &TempDir, tasks: &Tasks) -> LogStore {
    LogStore::open(Some(&directory.0), tasks).unwrap()
}

async fn read_all(log: &mut LogStore) -> Vec<EntryOf<Types>> {
    log.try_get_log_entries(..).await.unwrap()
}

#[test]
fn entries_round_trip_and_corruption_is_detected() {
    let blank = EntryOf::<Types> { log_id: make_log_id(u64::MAX, 0), payload: EntryPayload::Blank };
    for entry in [blank, command(3, u64::MAX, 0), command(3, 9, 5_000), membership(4)] {
        let bytes = encode_entry(&entry);
        let index = entry.log_id.index;
        assert_eq!(decode_entry(index, &bytes).unwrap(), entry);

        // Flipping any single bit must be detected.
        for bit in 0..bytes.len() * 8 {
            let mut corrupt = bytes.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            let error = decode_entry(index, &corrupt).unwrap_err();
            assert!(matches!(error, StoredError::Checksum { .. }), "{error}");
        }
        for length in 0..bytes.len() {
            assert!(decode_entry(index, &bytes[..length]).is_err());
        }
        let wrong_index = decode_entry(index ^ 1, &bytes);
        assert!(wrong_index.is_err(), "an entry under the wrong index");
    }
}

#[tokio::test]
async fn everything_survives_a_restart() {
    let directory = TempDir::new();
    let tasks = Tasks::new();
    let mut log = open(&directory, &tasks);
    assert!(!log.is_initialized());
    let vote = VoteOf::<Types>::new_committed(2, ServerId(7));
    log.save_vote(&vote).await.unwrap();
    log.set_cluster_id(99).await.unwrap();
    log.set_owner(ServerId(7)).await.unwrap();
    let mut entries = commands(0..20);
    entries.push(membership(20));
    append(&mut log, entries.clone()).await.unwrap();
    log.save_committed(Some(make_log_id(1, 15))).await.unwrap();
    log.purge(make_log_id(1, 4)).await.unwrap();
    close(log).await;

    let mut log = open(&directory, &tasks);
    assert!(log.is_initialized());
    assert_eq!(log.read_vote().await.unwrap(), Some(vote));
    assert_eq!(log.cluster_id(), Some(99));
    assert_eq!(log.owner(), Some(ServerId(7)));
    assert_eq!(log.read_committed().await.unwrap(), Some(make_log_id(1, 15)));
    let state = log.get_log_state().await.unwrap();
    assert_eq!(state.last_purged_log_id, Some(make_log_id(1, 4)));
    assert_eq!(state.last_log_id, Some(make_log_id(2, 20)));
    // The entries up to index 4 were purged.
    assert_eq!(read_all(&mut log).await, entries[5..]);
}

#[tokio::test]
async fn evicted_entries_are_read_from_disk() {
    let directory = TempDir::new();
    let tasks = Tasks::new();
    // A cache of 10,000 bytes holds only the last few dozen of the 1,000 entries.
    let mut log = LogStore::open_with(Some(&directory.0), 10_000, &tasks).unwrap();
    for start in (0..1_000).step_by(100) {
        append(&mut log, commands(start..start + 100)).await.unwrap();
    }

    assert_eq!(read_all(&mut log).await, commands(0..1_000));
    let read = log.try_get_log_entries(3..=990).await.unwrap();
    assert_eq!(read, commands(3..991));

    // After truncation, reads return the replacement entries.
    log.truncate_after(Some(make_log_id(1, 499))).await.unwrap();
    let replaced = vec![command(2, 500, 10), command(2, 501, 10)];
    append(&mut log, replaced.clone()).await.unwrap();
    let read = log.try_get_log_entries(498..2_000).await.unwrap();
    assert_eq!(read, [commands(498..500), replaced].concat());
}

#[tokio::test]
async fn limited_read_returns_at_most_1_mib_but_at_least_one_entry() {
    for on_disk in [false, true] {
        let directory = TempDir::new();
        let tasks = Tasks::new();
        let path = on_disk.then_some(directory.0.as_path());
        // With a cache of 1 byte, the on-disk log serves every read from its file.
        let mut log = LogStore::open_with(path, 1, &tasks).unwrap();
        let entries: Vec<_> = (0..10).map(|index| command(1, index, 400_000)).collect();
        append(&mut log, entries.clone()).await.unwrap();
        // Two entries of 400,000 bytes fit in 1 MiB, but three do not.
        let read = log.limited_get_log_entries(0, 10).await.unwrap();
        assert_eq!(read, entries[..2], "a read is limited to 1 MiB");

        log.truncate_after(None).await.unwrap();
        append(&mut log, vec![command(1, 0, 3_000_000)]).await.unwrap();
        let read = log.limited_get_log_entries(0, 10).await.unwrap();
        assert_eq!(read.len(), 1, "a larger entry is returned alone");
    }
}

#[tokio::test]
async fn non_contiguous_append_changes_nothing() {
    let tasks = Tasks::new();
    let mut log = LogStore::open(None, &tasks).unwrap();
    append(&mut log, commands(0..3)).await.unwrap();

    // A gap after the log, an overlap with the log, and a gap within the batch.
    for entries in [commands(4..5), commands(2..3), vec![command(1, 3, 1), command(1, 5, 1)]] {
        let error = append(&mut log, entries).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidInput, "{error}");
        assert_eq!(read_all(&mut log).await, commands(0..3));
    }
}

#[tokio::test]
async fn commit_index_is_persisted_without_other_writes() {
    let directory = TempDir::new();
    let tasks = Tasks::new();
    let mut log = open(&directory, &tasks);
    append(&mut log, commands(0..3)).await.unwrap();
    log.save_committed(Some(make_log_id(1, 1))).await.unwrap();
    close(log).await;

    let mut log = open(&directory, &tasks);
    assert_eq!(log.read_committed().await.unwrap(), Some(make_log_id(1, 1)));

    // A commit index beyond the end of the log is clamped to it.
    log.save_committed(Some(make_log_id(1, 9))).await.unwrap();
    assert_eq!(log.read_committed().await.unwrap(), Some(make_log_id(1, 2)));
}

#[tokio::test]
async fn log_is_private_and_exclusively_locked() {
    let directory = TempDir::new();
    let tasks = Tasks::new();
    let log = open(&directory, &tasks);
    let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(&directory.0), 0o700);
    assert_eq!(mode(&directory.file()), 0o600);

    let error = LogStore::open(Some(&directory.0), &tasks).unwrap_err();
    assert!(matches!(error, OpenError::InUse { .. }), "{error}");
    let path = directory.0.display().to_string();
    assert!(error.to_string().contains(&path), "{error}");

    // Closing the log releases the lock, so it can be opened again.
    close(log).await;
    open(&directory, &tasks);
}

#[tokio::test]
async fn agent_shutdown_closes_the_log_without_loss() {
    let directory = TempDir::new();
    let tasks = Tasks::new();
    let mut log = open(&directory, &tasks);
    let (sender, flushed) = Types::oneshot();
    log.append(commands(0..500), IOFlushed::signal(sender)).await.unwrap();

    assert!(tasks.stop(Duration::from_secs(10)).await);

    flushed.await.unwrap().unwrap();
    let error = append(&mut log, commands(500..501)).await.unwrap_err();
    assert!(error.to_string().contains("the agent is shutting down"), "{error}");
    let tasks = Tasks::new();
    assert_eq!(read_all(&mut open(&directory, &tasks)).await, commands(0..500));
}

#[tokio::test]
async fn log_stays_bounded_while_old_entries_are_purged() {
    let directory = TempDir::new();
    let tasks = Tasks::new();
    let mut log = open(&directory, &tasks);
    let mut size_after_warmup = 0;

    for round in 0..60 {
        append(&mut log, commands(round * 500..(round + 1) * 500)).await.unwrap();
        // Retain only about the last 1,500 entries.
        if let Some(purge_to) = (round * 500).checked_sub(1_000) {
            log.purge(make_log_id(1, purge_to)).await.unwrap();
        }
        if round == 10 {
            size_after_warmup = directory.size();
        }
    }
    close(log).await;

    let bytes = directory.size();
    assert!(bytes <= 2 * size_after_warmup, "{bytes} bytes, {size_after_warmup} before");
}

#[tokio::test]
async fn commit_index_is_clamped_to_the_end_of_the_log() {
    let directory = TempDir::new();
    let tasks = Tasks::new();
    for (saved_commit, expected) in [
        (make_log_id(2, 900), Some(make_log_id(2, 1))),
        // These commit indexes come from another term than the stored entries. The leader of that
        // term may have replaced the entries, so they do not count as committed.
        (make_log_id(1, 900), None),
        (make_log_id(9, 900), None),
        (make_log_id(9, 1), None),
    ] {
        let mut log = open(&directory, &tasks);
        log.truncate_after(None).await.unwrap();
        // Both entries are from term 2.
        append(&mut log, vec![membership(0), membership(1)]).await.unwrap();
        let last = log.get_log_state().await.unwrap().last_log_id;
        assert_eq!(last, Some(make_log_id(2, 1)));

        log.save_committed(Some(saved_commit)).await.unwrap();
        close(log).await;

        let mut log = open(&directory, &tasks);
        assert_eq!(log.read_committed().await.unwrap(), expected);
        close(log).await;
    }
}

impl LogStore {
    /// Opens the log with a cache that holds up to `max_recent_bytes` of recent entries.
    fn open_with(
        directory: Option<&std::path::Path>,
        max_recent_bytes: usize,
        tasks: &Tasks,
    ) -> Result<Self, OpenError> {
        let dir_lock = directory.map(super::DirLock::acquire).transpose()?;
        Self::open_with_cache_size(dir_lock, max_recent_bytes, tasks)
    }
}
