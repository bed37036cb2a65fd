//! The takeover of a data directory in which Consul's files are damaged, or still in use.

use std::fs::{self, File};
use std::path::Path;

use proptest::prelude::*;
use proptest::sample::Index;

use herald_testkit::Directory;

use super::{consul_file, files, unpack};

/// The Raft log in the directory of Consul's server.
const LOG: &str = "raft/raft.db";
/// The state in that server's snapshot, which has the term 2 and the index 34.
const STATE: &str = "raft/snapshots/2-34-1797823868279/state.bin";

// The role in which herald takes over a directory, or rehearses that.
const AS_SERVER: bool = true;
const AS_CLIENT: bool = false;

/// The size of the two meta pages with which the BoltDB file [`LOG`] begins.
const META_PAGES_BYTES: usize = 8_192;

/// Unpacks the data directory of Consul's `server` or `agent`, as `role` says, and applies
/// `damage`. Returns why the takeover then fails, and asserts that the takeover has written
/// nothing.
///
/// `damage` gets the data directory. Its result, such as an open file, lives until the takeover has
/// failed.
pub(super) fn refusal<T>(role: &str, damage: impl FnOnce(&Path) -> T) -> String {
    let directory = Directory::new();
    unpack(role, &directory.0);
    let _held = damage(&directory.0);
    let before = files(&directory.0);

    let consul = herald_import::Directory::detect(&directory.0).unwrap();
    let result = consul.take_over(role == "server");

    assert!(files(&directory.0) == before);
    result.unwrap_err().to_string()
}

pub(super) fn edit(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    change(&mut bytes);
    fs::write(path, bytes).unwrap();
}

/// Asserts that `error` names both `file` and `reason`. An empty `reason` accepts any.
#[track_caller]
pub(super) fn assert_says(error: &str, file: &str, reason: &str) {
    assert!(error.contains(file) && error.contains(reason), "{error}");
}

#[test]
fn damaged_log_is_refused() {
    let error = refusal("server", |data| {
        edit(&data.join(LOG), |bytes| bytes[..META_PAGES_BYTES].fill(7));
    });
    assert_says(&error, LOG, "BoltDB");

    let error = refusal("server", |data| {
        edit(&data.join(LOG), |bytes| bytes.truncate(20_000));
    });
    assert_says(&error, LOG, "");

    let error = refusal("server", |data| {
        edit(&data.join(LOG), |bytes| bytes[META_PAGES_BYTES..].fill(0));
    });
    assert_says(&error, LOG, "page");
}

#[test]
fn damaged_snapshot_is_skipped_if_the_log_has_the_same_writes() {
    let directory = Directory::new();
    unpack("server", &directory.0);
    let read = || herald_import::read_server(&directory.0).unwrap().unwrap();
    let intact = read();

    edit(&directory.0.join(STATE), |bytes| bytes[100] ^= 1);
    let replayed = read();

    assert_eq!(replayed.kept(), intact.kept());
    assert_eq!(replayed.position, intact.position);
}

#[test]
fn start_as_a_client_agent_by_mistake_keeps_the_state_for_the_server() {
    let directory = Directory::new();
    unpack("server", &directory.0);
    let take_over = |is_server| {
        herald_import::Directory::detect(&directory.0).unwrap().take_over(is_server).unwrap()
    };
    assert!(take_over(AS_CLIENT).is_none());
    assert_eq!(take_over(AS_SERVER).unwrap().voters, 1);
}

#[test]
fn log_that_is_no_directory_is_refused() {
    let error = refusal("server", |data| {
        // In Consul's other log format, `raft/wal` is a directory. Here it is a file.
        fs::rename(data.join(LOG), data.join("raft/wal")).unwrap();
    });
    assert_says(&error, "raft/wal", "Not a directory");
}

#[test]
fn damaged_registration_is_left_out_without_quoting_its_token() {
    for folder in ["services", "checks", "checks/state"] {
        for content in [
            r#"{"Token": "secret", "#,
            r#"{"Token": "secret", "Service": "secret"}"#,
            r#""secret""#,
            "{}",
            "",
        ] {
            let directory = Directory::new();
            unpack("agent", &directory.0);
            let path = directory.write(&format!("{folder}/a"), content);
            let consul = herald_import::Directory::detect(&directory.0).unwrap();

            let agent = consul.rehearse(AS_CLIENT).unwrap().agent.unwrap();

            // The service and the two checks that the directory had before are still read.
            assert_eq!(agent.registrations.services.len(), 1);
            assert_eq!(agent.registrations.checks.len(), 2);
            assert_eq!(agent.skipped.len(), 1, "{folder}: {content}");
            assert_eq!(agent.skipped[0].path, path);
            assert!(!agent.skipped[0].reason.to_string().contains("secret"));
            // The rehearsal has not created herald's own directory.
            assert!(!consul.own().exists());
            consul.take_over(AS_CLIENT).unwrap();
        }
    }
}

#[test]
fn rehearsal_fails_where_the_takeover_does() {
    for file in ["serf/local.keyring", "raft/peers.json", LOG] {
        let mut rehearsed = None;
        let error = refusal("server", |data| {
            fs::write(data.join(file), "").unwrap();
            let consul = herald_import::Directory::detect(data).unwrap();
            rehearsed = consul.rehearse(AS_SERVER).err();
        });
        assert_says(&error, file, "");
        assert_eq!(rehearsed.unwrap().to_string(), error);
    }
}

#[test]
fn running_consul_is_found_by_its_file_and_not_by_the_path() {
    let elsewhere = Directory::new();
    let error = refusal("agent", |data| {
        // The test stands in for a running Consul, and opens the file under another path.
        let link = elsewhere.0.join("local.snapshot");
        fs::hard_link(data.join("serf/local.snapshot"), &link).unwrap();
        File::open(link).unwrap()
    });
    assert_says(&error, "serf/local.snapshot", "Consul is running");

    // An open file with the same name that belongs to another directory does not count.
    let directory = Directory::new();
    unpack("agent", &directory.0);
    let _other = File::open(elsewhere.0.join("local.snapshot")).unwrap();
    let consul = herald_import::Directory::detect(&directory.0).unwrap();
    assert!(!consul.is_in_use().unwrap());
}

#[test]
fn directory_of_a_running_consul_is_refused() {
    let error = refusal("server", |data| {
        let log = File::open(data.join(LOG)).unwrap();
        log.lock().unwrap();
        log
    });
    assert_says(&error, LOG, "Consul is running");

    let error = refusal("agent", |data| File::open(data.join("serf/local.snapshot")));
    assert_says(&error, "serf/local.snapshot", "Consul is running");
}

/// Overwrites one byte for each of `changes`. Most of a log is padding, so this chooses only among
/// the bytes that are neither zero nor equal to the byte before.
fn mutate(bytes: &mut [u8], changes: &[(Index, u8)]) {
    let is_padding = |offset: usize| bytes[offset] == 0 || bytes[offset] == bytes[offset - 1];
    let used: Vec<_> = (1..bytes.len()).filter(|&offset| !is_padding(offset)).collect();
    for (position, value) in changes {
        bytes[*position.get(&used)] = *value;
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn no_log_causes_a_panic(changes in prop::collection::vec(any::<(Index, u8)>(), 1..8)) {
        let directory = Directory::new();
        unpack("server", &directory.0);
        // Without the snapshot, the whole log is replayed.
        fs::remove_file(directory.0.join(STATE)).unwrap();
        edit(&directory.0.join(LOG), |bytes| mutate(bytes, &changes));
        drop(herald_import::read_server(&directory.0));
    }

    #[test]
    fn no_snapshot_causes_a_panic(changes in prop::collection::vec(any::<(Index, u8)>(), 1..8)) {
        let max_bytes = 1 << 20;
        let archive = consul_file("archive.snap");
        let mut contents = herald_store::archive::read(&*archive, max_bytes).unwrap();
        mutate(&mut contents.state, &changes);
        drop(herald_import::read_archive(&contents));
    }
}
