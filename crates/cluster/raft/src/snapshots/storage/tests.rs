use std::fs;
use std::io::Write;

use super::*;
use crate::snapshots::header::tests::meta;
use crate::snapshots::write;

/// The arguments of `begin_receive`. Only the leader can preempt another transfer.
const FROM_LEADER: bool = true;
const FROM_OTHER_SERVER: bool = false;

/// A temporary directory, removed on drop.
struct TempDir(PathBuf);

impl TempDir {
    fn new() -> Self {
        let path =
            std::env::temp_dir().join(format!("herald-snapshots-{:x}", rand::random::<u64>()));
        fs::create_dir(&path).unwrap();
        Self(path)
    }

    /// Returns the sorted names of the files in the snapshot directory.
    fn names(&self) -> Vec<String> {
        let entries = fs::read_dir(self.0.join("snapshots")).unwrap();
        let mut names: Vec<_> =
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    fn open(&self) -> (SnapshotStore, Option<LoadedSnapshot>) {
        SnapshotStore::open(Some(&self.0)).unwrap()
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Writes and persists an empty snapshot at `index` in term 3, as `3-<index>.snapshot`.
fn write_snapshot(store: &SnapshotStore, index: u64) -> SnapshotImage {
    let out = store.begin_write().unwrap();
    let image = write(&meta(index), &State::default(), out).unwrap();
    store.persist(&meta(index), image).unwrap()
}

#[test]
fn two_snapshots_are_retained_and_the_latest_is_loaded() {
    let directory = TempDir::new();
    let (store, loaded) = directory.open();
    assert!(loaded.is_none());

    for index in [8, 9, 10] {
        write_snapshot(&store, index);
    }
    assert_eq!(directory.names(), ["3-10.snapshot", "3-9.snapshot"]);

    let (store, loaded) = directory.open();
    assert_eq!(loaded.unwrap().meta, meta(10));
    assert_eq!(store.latest().unwrap().0, meta(10));
}

#[test]
fn persist_can_be_retried_after_its_rename() {
    let directory = TempDir::new();
    let (store, _) = directory.open();
    let image = write(&meta(8), &State::default(), store.begin_write().unwrap()).unwrap();

    // The second call finds that the temporary file has already been renamed.
    for _ in 0..2 {
        store.persist(&meta(8), image.clone()).unwrap();
    }

    assert_eq!(directory.names(), ["3-8.snapshot"]);
}

#[test]
fn truncated_snapshot_is_skipped() {
    for length in [0, 3, 40, 100] {
        let directory = TempDir::new();
        let (store, _) = directory.open();
        write_snapshot(&store, 8);
        let SnapshotImage::Disk(path) = write_snapshot(&store, 9) else {
            panic!("the snapshot is not on disk");
        };
        let whole = fs::read(path.as_path()).unwrap();
        fs::write(path.as_path(), &whole[..length.min(whole.len() - 1)]).unwrap();

        let (store, loaded) = directory.open();
        assert_eq!(loaded.unwrap().meta, meta(8));
        assert_eq!(store.latest().unwrap().0, meta(8));
    }
}

#[test]
fn unfinished_snapshot_leaves_nothing_behind() {
    let directory = TempDir::new();
    let (store, _) = directory.open();
    let mut incoming = store.begin_receive(FROM_OTHER_SERVER).unwrap();
    incoming.write_all(b"half").unwrap();
    assert!(store.begin_receive(FROM_OTHER_SERVER).is_err(), "only one transfer may run at a time");
    drop(incoming);
    assert!(directory.names().is_empty());

    // If the process is killed mid-write, the file stays until the next start.
    fs::write(directory.0.join("snapshots/7.partial"), b"half").unwrap();
    let (store, loaded) = directory.open();
    assert!(loaded.is_none());
    assert!(directory.names().is_empty());
    assert!(store.begin_receive(FROM_OTHER_SERVER).is_ok());
}

#[test]
fn replaced_snapshot_stays_while_it_is_being_sent() {
    let directory = TempDir::new();
    let (store, _) = directory.open();
    let sent = write_snapshot(&store, 8);
    write_snapshot(&store, 9);
    write_snapshot(&store, 10);
    assert!(sent.open().is_ok());

    drop(sent);
    write_snapshot(&store, 11);
    assert_eq!(directory.names(), ["3-10.snapshot", "3-11.snapshot"]);
}

#[test]
fn transfer_from_the_leader_preempts_another_transfer() {
    let directory = TempDir::new();
    for directory in [Some(directory.0.as_path()), None] {
        let (store, _) = SnapshotStore::open(directory).unwrap();
        let mut first = store.begin_receive(FROM_OTHER_SERVER).unwrap();
        first.write_all(b"half").unwrap();

        let mut second = store.begin_receive(FROM_LEADER).unwrap();
        assert!(
            store.begin_receive(FROM_OTHER_SERVER).is_err(),
            "only one transfer may run at a time"
        );
        assert!(first.write_all(b"more").is_err());
        assert!(first.finish().is_err());

        second.write_all(b"whole").unwrap();
        let image = second.finish().unwrap();
        assert_eq!(image.size().unwrap(), 5);
        assert!(store.begin_receive(FROM_OTHER_SERVER).is_ok());
        SnapshotStore::discard(&image);
    }
    assert!(directory.names().is_empty());
}

#[test]
fn received_snapshot_has_a_size_limit() {
    let directory = TempDir::new();
    // The limit is 4 GiB on disk and 1 GiB in memory.
    for (directory, max_bytes) in [(Some(directory.0.as_path()), 4 << 30), (None, 1 << 30)] {
        let (store, _) = SnapshotStore::open(directory).unwrap();
        let mut incoming = store.begin_receive(FROM_OTHER_SERVER).unwrap();
        assert_eq!(incoming.max_bytes, max_bytes);

        // Lower the limit to exactly the length of the first write.
        incoming.max_bytes = 10;
        incoming.write_all(b"half of it").unwrap();
        let error = incoming.write_all(b"x").unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::FileTooLarge);
        drop(incoming);
        assert!(store.begin_receive(FROM_OTHER_SERVER).is_ok());
    }
}

#[test]
fn verified_snapshot_is_cached_for_one_installation() {
    let (store, _) = SnapshotStore::open(None).unwrap();
    let image =
        |index| write(&meta(index), &State::default(), store.begin_write().unwrap()).unwrap();

    assert!(store.verify(&meta(9), &image(9)).is_ok());
    // Asking for a different snapshot returns nothing, but still empties the cache.
    assert!(store.take_verified(&meta(8)).is_none());

    store.verify(&meta(9), &image(9)).unwrap();
    assert_eq!(store.take_verified(&meta(9)).unwrap().meta, meta(9));
    assert!(store.take_verified(&meta(9)).is_none(), "it can be taken only once");

    let other = store.verify(&meta(9), &image(8));
    assert!(matches!(other, Err(SnapshotError::Mismatch)), "{other:?}");
    let garbage = SnapshotImage::Memory(b"none".as_slice().into());
    assert!(store.verify(&meta(9), &garbage).is_err());
    assert!(store.take_verified(&meta(9)).is_none());
}
