//! Tests that restoring a snapshot produces the same state as replaying the log, and tests of what
//! readers see when a snapshot is installed.
//!
//! For DNS, each service or node name has a slot. The slot holds the name's current view, which is
//! an immutable copy of the data that answers are built from.

use std::io::{self, Read};
use std::sync::Arc;

use proptest::prelude::*;

use super::model::{any_log, check_views, keys};
use super::*;
use crate::State;
use crate::snapshot::{SnapshotError, read, read_single_threaded, write};

// The layout of a snapshot: a file header, then chunks of a header, a payload and a checksum.
const FILE_HEADER_BYTES: usize = 10;
const CHUNK_HEADER_BYTES: usize = 8;
const CHECKSUM_BYTES: usize = 4;

fn snapshot_bytes(state: &State) -> Vec<u8> {
    let mut bytes = Vec::new();
    write(state, &mut bytes).unwrap();
    bytes
}

/// Decodes a snapshot, and asserts that the single-threaded decoder produces the same state.
fn restored(bytes: &[u8]) -> State {
    let state = read(&mut &bytes[..]).unwrap();
    let single_threaded = read_single_threaded(&mut &bytes[..]).unwrap();
    assert_eq!(state.digest(), single_threaded.digest());
    state
}

fn debug_string(catalog: &TestStore) -> String {
    format!("{:?}", catalog.reader.state())
}

/// Asserts that two catalogs are equal in everything observable.
fn assert_same(one: &TestStore, other: &TestStore) {
    let left = one.reader.state();
    let right = other.reader.state();
    for key in keys() {
        assert_eq!(left.index_of(&key), right.index_of(&key), "{key:?}");
    }
    assert_eq!(one.reader.applied(), other.reader.applied());
    assert_eq!(debug_string(one), debug_string(other));
    assert_eq!(left.digest(), right.digest());
    check_views(other);
}

/// A reader that returns one byte at a time.
struct ByteByByte<'a>(&'a [u8]);

impl Read for ByteByByte<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let end = buffer.len().min(1);
        self.0.read(&mut buffer[..end])
    }
}

fn apply_all(catalog: &mut TestStore, log: &[Vec<Operation>]) {
    for operations in log {
        catalog.apply(operations.clone());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn log_and_snapshot_produce_the_same_state(
        log in any_log(),
        cut in any::<prop::sample::Index>(),
        lag in any::<prop::sample::Index>(),
    ) {
        // The snapshot is taken after `cut` commands. A lagging store has applied only `lag`
        // commands.
        let cut = cut.index(log.len() + 1);
        let lag = lag.index(cut + 1);
        let mut original = TestStore::new();
        apply_all(&mut original, &log[..cut]);
        let written = snapshot_bytes(&original.reader.state());

        // Install once into an empty store, and once into a store that has a prefix of the log.
        for start in [0, lag] {
            let mut other = TestStore::new();
            apply_all(&mut other, &log[..start]);
            other.writer.install(restored(&written)).unwrap();
            assert_same(&original, &other);
            prop_assert_eq!(&snapshot_bytes(&other.reader.state()), &written);

            let mut replayed = TestStore::new();
            apply_all(&mut replayed, &log);
            apply_all(&mut other, &log[cut..]);
            assert_same(&replayed, &other);
        }
    }

    #[test]
    fn recovery_publishes_snapshot_and_log_only_when_finished(
        log in any_log(),
        cut in any::<prop::sample::Index>(),
        batch_len in 1..20_usize,
    ) {
        let cut = cut.index(log.len() + 1);
        let mut original = TestStore::new();
        apply_all(&mut original, &log[..cut]);
        let snapshot = restored(&snapshot_bytes(&original.reader.state()));
        apply_all(&mut original, &log[cut..]);

        let (writer, reader) = open_server();
        let mut recovery = writer.recover(snapshot).unwrap();
        for commands in log[cut..].chunks(batch_len) {
            let mut index = recovery.applied();
            let mut batch = Vec::new();
            for operations in commands {
                index = index.next();
                batch.push((index, Command { request: 0, operations: operations.clone() }));
            }
            recovery.apply(batch).unwrap();
            prop_assert_eq!(reader.applied(), Index::ZERO);
            prop_assert_eq!(reader.catalog().node_count(), 0);
        }

        let mut recovered = TestStore { writer: recovery.finish(), reader };
        assert_same(&original, &recovered);

        // The recovered store keeps working like any other.
        apply_all(&mut original, &log);
        apply_all(&mut recovered, &log);
        assert_same(&original, &recovered);
    }

    #[test]
    fn any_snapshot_can_replace_any_state(before in any_log(), after in any_log()) {
        let mut one = TestStore::new();
        let mut other = TestStore::new();
        apply_all(&mut one, &before);
        apply_all(&mut other, &after);
        // Only a newer snapshot can be installed, so advance the Raft index with empty commands.
        while other.writer.applied() <= one.writer.applied() {
            other.apply(Vec::new());
        }

        one.writer.install(restored(&snapshot_bytes(&other.reader.state()))).unwrap();

        assert_same(&other, &one);
    }

    #[test]
    fn truncated_or_damaged_snapshot_is_an_error(
        log in any_log(),
        positions in prop::collection::vec((any::<prop::sample::Index>(), 0..8_u8), 16),
    ) {
        let mut catalog = TestStore::new();
        apply_all(&mut catalog, &log);
        let mut bytes = snapshot_bytes(&catalog.reader.state());

        for (position, bit) in positions {
            let position = position.index(bytes.len());
            prop_assert!(read(&mut &bytes[..position]).is_err(), "{} bytes", position);
            prop_assert!(read_single_threaded(&mut &bytes[..position]).is_err(), "{} bytes", position);
            bytes[position] ^= 1 << bit;
            prop_assert!(read(&mut &bytes[..]).is_err(), "byte {}", position);
            bytes[position] ^= 1 << bit;
        }
        prop_assert!(read(&mut ByteByByte(&bytes)).is_ok());
    }

    #[test]
    fn corrupted_snapshot_never_panics(
        log in any_log(),
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        let mut catalog = TestStore::new();
        apply_all(&mut catalog, &log);
        let mut changed = snapshot_bytes(&catalog.reader.state());
        for (position, byte) in changes {
            let position = position.index(changed.len());
            changed[position] = byte;
        }
        fix_checksums(&mut changed);

        if let Ok(state) = read(&mut &changed[..]) {
            // A snapshot that is accepted must be consistent.
            let mut other = TestStore::new();
            if state.applied() > Index::ZERO {
                other.writer.install(state).unwrap();
                check_views(&other);
            }
        }
    }
}

/// Recomputes the checksums of all complete chunks.
fn fix_checksums(bytes: &mut [u8]) {
    let mut offset = FILE_HEADER_BYTES;
    while let Some(header) = bytes.get(offset..offset + CHUNK_HEADER_BYTES) {
        let payload_end = offset + CHUNK_HEADER_BYTES + payload_bytes(header);
        let chunk_end = payload_end + CHECKSUM_BYTES;
        if bytes.len() < chunk_end {
            return;
        }
        let checksum = crc32c::crc32c(&bytes[offset..payload_end]).to_le_bytes();
        bytes[payload_end..chunk_end].copy_from_slice(&checksum);
        offset = chunk_end;
    }
}

/// Returns the length of the payload, which is the last field of a chunk's header.
fn payload_bytes(chunk_header: &[u8]) -> usize {
    u32::from_le_bytes(*chunk_header.last_chunk().unwrap()) as usize
}

/// Returns a store with two instances of `Web`: a passing one on n1 and a critical one on n2. Each
/// has its node's name as its ID. The store is at Raft index 2.
fn web() -> TestStore {
    let mut catalog = TestStore::new();
    for (host, status) in [("n1", Status::Passing), ("n2", Status::Critical)] {
        catalog.apply_ok([registration(
            node(host, "10.0.0.1"),
            Some(service(host, "Web", &["t"], "")),
            vec![check("c", Some(host), status)],
        )]);
    }
    catalog
}

#[test]
fn every_truncation_and_changed_byte_is_an_error() {
    let mut bytes = snapshot_bytes(&web().reader.state());
    for position in 0..bytes.len() {
        assert!(read(&mut &bytes[..position]).is_err(), "{position} bytes");
        bytes[position] ^= 1 << (position % 8);
        assert!(read(&mut &bytes[..]).is_err(), "byte {position}");
        bytes[position] ^= 1 << (position % 8);
    }
}

#[test]
fn bytes_after_the_end_are_left_to_the_caller() {
    let mut bytes = snapshot_bytes(&web().reader.state());
    bytes.extend(b"more");

    let mut rest = &bytes[..];
    read(&mut rest).unwrap();

    assert_eq!(rest, b"more");
}

#[test]
fn errors_say_what_is_wrong() {
    let original = snapshot_bytes(&web().reader.state());
    let error = |bytes: &[u8]| read(&mut &bytes[..]).unwrap_err();

    // This is the start of a ZIP file, and is shorter than the snapshot's magic number.
    assert!(matches!(error(b"PK"), SnapshotError::NotASnapshot));
    assert!(matches!(error(&[b'x'; 100]), SnapshotError::NotASnapshot));

    let cut = error(&original[..original.len() - 1]).to_string();
    assert_eq!(cut, format!("the snapshot is cut off after {} bytes", original.len() - 1));
    // Drop the end chunk: an 8-byte header, 5 bytes of payload and a checksum.
    let cut = error(&original[..original.len() - 17]);
    assert!(matches!(cut, SnapshotError::Truncated { .. }), "{cut}");

    // Returns the error after setting one byte. The format is at byte 8. The first chunk has its
    // section at byte 10, its version at byte 12 and its payload from byte 18.
    let change = |position: usize, byte: u8| {
        let mut changed = original.clone();
        changed[position] = byte;
        fix_checksums(&mut changed);
        error(&changed)
    };
    let newer = change(8, 2).to_string();
    assert_eq!(newer, "the snapshot needs a later release of herald: format of the snapshot (2)");
    let newer = change(10, 7).to_string();
    assert_eq!(newer, "the snapshot needs a later release of herald: section of the snapshot (7)");
    let newer = change(12, 2).to_string();
    assert_eq!(newer, "the snapshot needs a later release of herald: version of a section (2)");

    let mut damaged = original.clone();
    // Flip a bit in the first chunk's payload, without fixing the checksum.
    damaged[20] ^= 1;
    let damaged = error(&damaged).to_string();
    assert!(damaged.starts_with("the snapshot is damaged in the chunk at byte 10: "), "{damaged}");

    // The last byte before the checksum is the number of checks, which should be 2.
    let wrong_count = change(original.len() - CHECKSUM_BYTES - 1, 1).to_string();
    assert_eq!(
        wrong_count,
        "the snapshot contradicts itself: its entries do not match the counts at its end"
    );
}

#[test]
fn oversized_chunk_is_rejected_before_it_is_read() {
    let mut bytes = snapshot_bytes(&web().reader.state());
    // Overwrite the length field of the first chunk, which starts at byte 10.
    bytes[14..18].copy_from_slice(&u32::MAX.to_le_bytes());

    let error = read(&mut &bytes[..]).unwrap_err();
    assert!(matches!(error, SnapshotError::Damaged { at: 10, .. }), "{error}");
}

#[test]
fn entries_longer_than_a_chunk_are_split_and_rejoined() {
    let mut catalog = web();
    let mut long = check("long", None, Status::Passing);
    long.output = "0123456789".repeat(300_000).into();
    catalog.apply_ok([register_on("n1", None, vec![long])]);
    let state = catalog.reader.state();
    let bytes = snapshot_bytes(&state);

    // No chunk may have a payload of more than 1 MiB.
    let mut offset = FILE_HEADER_BYTES;
    while offset < bytes.len() {
        let length = payload_bytes(&bytes[offset..offset + CHUNK_HEADER_BYTES]);
        assert!(length <= 1 << 20);
        offset += CHUNK_HEADER_BYTES + length + CHECKSUM_BYTES;
    }

    assert_eq!(restored(&bytes).digest(), state.digest());
    assert_eq!(read(&mut ByteByByte(&bytes)).unwrap().digest(), state.digest());
}

#[test]
fn digest_depends_on_letter_case_and_log_index() {
    let digest = |spelling: &str, advance_index: bool| {
        let mut catalog = TestStore::new();
        catalog.apply_ok([registration(node(spelling, ""), None, Vec::new())]);
        if advance_index {
            catalog.apply_ok([deregister_node("other")]);
        }
        catalog.reader.state().digest()
    };

    assert_eq!(digest("a", false), digest("a", false));
    assert_ne!(digest("a", false), digest("A", false));
    assert_ne!(digest("a", false), digest("a", true));
}

#[test]
fn cached_slots_see_an_installed_snapshot() {
    let mut other = web();
    let old = snapshot_bytes(&other.reader.state());
    other.apply_ok([
        deregister_node("n1"),
        register_on("n2", None, vec![check("c", Some("n2"), Status::Passing)]),
        registration(node("n3", "10.0.0.3"), Some(service("d", "db", &[], "")), Vec::new()),
    ]);
    let new = snapshot_bytes(&other.reader.state());

    let mut catalog = TestStore::new();
    catalog.writer.install(restored(&old)).unwrap();
    let reader = catalog.reader.clone();
    let dns = catalog.reader.dns();
    let slot = dns.service(b"web").unwrap();
    let removed = dns.node(b"n1").unwrap();
    let unchanged = dns.node(b"n2").unwrap();
    let view = unchanged.load().clone().unwrap();

    catalog.writer.install(restored(&new)).unwrap();

    // A DNS lookup of `web` still finds the same slot, and that slot holds the new view.
    assert!(Arc::ptr_eq(&slot, &dns.service(b"web").unwrap()));
    assert!(Arc::ptr_eq(&slot, &reader.catalog().service(&name("web")).unwrap().slot));
    let seen = slot.load().clone().unwrap();
    let only_passing = false;
    let nodes: Vec<_> = seen
        .all
        .eligible(only_passing)
        .instances()
        .iter()
        .map(|instance| instance.node.name.clone())
        .collect();
    assert_eq!(nodes, [name::<NodeName>("n2")]);
    // The slot of a removed name is emptied, and lookups no longer find it. An added name gets a
    // slot.
    assert!(removed.load().is_none());
    assert!(dns.node(b"n1").is_none());
    assert!(dns.service(b"db").unwrap().load().is_some());
    // Unchanged views were not rebuilt.
    assert!(Arc::ptr_eq(&view, unchanged.load().as_ref().unwrap()));
    assert_eq!(reader.applied(), Index(3));
}

#[test]
fn unchanged_service_keeps_its_view() {
    let mut other = web();
    let mut catalog = TestStore::new();
    catalog.writer.install(restored(&snapshot_bytes(&other.reader.state()))).unwrap();
    let slot = catalog.reader.dns().service(b"web").unwrap();
    let view = slot.load().clone().unwrap();

    other.apply_ok([registration(node("n9", ""), Some(service("d", "db", &[], "")), Vec::new())]);
    catalog.writer.install(restored(&snapshot_bytes(&other.reader.state()))).unwrap();

    assert!(Arc::ptr_eq(&view, slot.load().as_ref().unwrap()));
    check_views(&catalog);
}

#[tokio::test]
async fn install_wakes_only_watchers_whose_index_advanced() {
    let mut other = web();
    other.apply_ok([registration(node("n3", ""), Some(service("d", "db", &[], "")), Vec::new())]);
    let mut catalog = TestStore::new();
    catalog.writer.install(restored(&snapshot_bytes(&other.reader.state()))).unwrap();
    other.apply_ok([deregister_node("n1"), deregister_node("n2")]);

    let watch = |key: &Scope| catalog.reader.watch(key);
    let mut vanished = watch(&Scope::Catalog(Key::ServiceHealth(name("web"))));
    // A service that never existed reports the Raft index of the last service removal, so its index
    // advances too.
    let mut missing = watch(&Scope::Catalog(Key::ServiceHealth(name("none"))));
    let mut node = watch(&Scope::Catalog(Key::NodeServices(name("n1"))));
    let mut same = watch(&Scope::Catalog(Key::ServiceHealth(name("db"))));

    catalog.writer.install(restored(&snapshot_bytes(&other.reader.state()))).unwrap();

    vanished.changed().await;
    missing.changed().await;
    node.changed().await;
    // Poll `same` once. It must still be pending, so that the second branch is taken.
    tokio::select! {
        biased;
        () = same.changed() => panic!("woken although its index did not advance"),
        () = std::future::ready(()) => {}
    }
}

#[test]
fn older_or_conflicting_snapshot_is_rejected() {
    // `older` is at a lower Raft index than `catalog`. `different` is at the same index but has
    // other content.
    let mut catalog = web();
    let same = snapshot_bytes(&catalog.reader.state());
    let mut older = TestStore::new();
    older.apply_ok([registration(node("a", ""), None, Vec::new())]);
    let mut different = TestStore::new();
    different.apply_ok([registration(node("a", ""), None, Vec::new())]);
    different.apply_ok([registration(node("b", ""), None, Vec::new())]);
    let before = debug_string(&catalog);

    for other in [older, different] {
        let state = restored(&snapshot_bytes(&other.reader.state()));
        let corrupt = catalog.writer.install(state).unwrap_err();
        assert_eq!(corrupt.index, other.reader.applied());
        assert_eq!(debug_string(&catalog), before);
    }

    // Installing the same state at the same index changes nothing.
    let slot = catalog.reader.dns().service(b"web").unwrap();
    catalog.writer.install(restored(&same)).unwrap();
    assert!(Arc::ptr_eq(&slot, &catalog.reader.dns().service(b"web").unwrap()));
    assert_eq!(debug_string(&catalog), before);
}

#[test]
fn recovery_fails_after_a_state_was_published() {
    let catalog = web();
    let same = restored(&snapshot_bytes(&catalog.reader.state()));
    let corrupt = catalog.writer.recover(same).unwrap_err();
    assert_eq!(corrupt.index, catalog.reader.applied());
}
