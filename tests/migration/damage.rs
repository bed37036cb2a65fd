//! Consul's files are damaged, or in use.

use std::fs::{self, File};
use std::path::Path;

use proptest::prelude::*;
use proptest::sample::Index;

use herald_testkit::Directory;

use super::{consul_file, files, unpack};

const LOG: &str = "raft/raft.db";
const STATE: &str = "raft/snapshots/2-34-1797823868279/state.bin";

/// Returns why the takeover fails after `damage`, and asserts that it has written nothing.
fn refusal<T>(role: &str, damage: impl FnOnce(&Path) -> T) -> String {
    let directory = Directory::new();
    unpack(role, &directory.0);
    let _held = damage(&directory.0);
    let before = files(&directory.0);
    let result = herald_import::Directory::detect(&directory.0)
        .unwrap()
        .take_over(role == "server");
    assert!(files(&directory.0) == before);
    result.unwrap_err().to_string()
}

fn edit(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    change(&mut bytes);
    fs::write(path, bytes).unwrap();
}

#[track_caller]
fn assert_says(error: &str, file: &str, reason: &str) {
    assert!(error.contains(file) && error.contains(reason), "{error}");
}

#[test]
fn damaged_log_is_refused() {
    assert_says(
        &refusal("server", |it| edit(&it.join(LOG), |it| it[..8_192].fill(7))),
        LOG,
        "BoltDB",
    );
    assert_says(
        &refusal("server", |it| edit(&it.join(LOG), |it| it.truncate(20_000))),
        LOG,
        "",
    );
    assert_says(
        &refusal("server", |it| edit(&it.join(LOG), |it| it[8_192..].fill(0))),
        LOG,
        "page",
    );
}

#[test]
fn damaged_snapshot_is_skipped_if_the_log_has_the_same_writes() {
    let directory = Directory::new();
    unpack("server", &directory.0);
    let read = || herald_import::read_server(&directory.0).unwrap().unwrap();
    let intact = read();
    edit(&directory.0.join(STATE), |it| it[100] ^= 1);
    let replayed = read();
    assert_eq!(
        (replayed.kept(), replayed.position),
        (intact.kept(), intact.position)
    );
}

#[test]
fn start_as_a_client_agent_by_mistake_keeps_the_state_for_the_server() {
    let directory = Directory::new();
    unpack("server", &directory.0);
    let take_over = |is_server| {
        herald_import::Directory::detect(&directory.0)
            .unwrap()
            .take_over(is_server)
            .unwrap()
    };
    assert!(take_over(false).is_none());
    assert_eq!(take_over(true).unwrap().voters, 1);
}

#[test]
fn log_in_the_newer_format_is_refused() {
    let error = refusal("server", |it| {
        fs::rename(it.join(LOG), it.join("raft/wal")).unwrap();
    });
    assert_says(&error, "raft/wal", "consul snapshot save");
}

#[test]
fn damaged_registration_is_refused_without_quoting_its_token() {
    for folder in ["services", "checks"] {
        for content in [
            r#"{"Token": "secret", "#,
            r#"{"Token": "secret", "Service": "secret"}"#,
            "{}",
        ] {
            let error = refusal("agent", |it| {
                fs::write(it.join(folder).join("a"), content).unwrap();
            });
            assert_says(&error, &format!("{folder}/a"), "");
            assert!(!error.contains("secret"), "{error}");
        }
    }
}

#[test]
fn directory_of_a_running_consul_is_refused() {
    let lock = |directory: &Path| File::open(directory.join(LOG)).inspect(|it| it.lock().unwrap());
    assert_says(&refusal("server", lock), LOG, "Consul is running");
    let error = refusal("agent", |it| File::open(it.join("serf/local.snapshot")));
    assert_says(&error, "serf/local.snapshot", "Consul is running");
}

/// Replaces bytes that are not zero, since most of a log is padding.
fn mutate(bytes: &mut [u8], changes: &[(Index, u8)]) {
    let used: Vec<_> = (0..bytes.len())
        .filter(|it| bytes[*it] != 0 && bytes[*it] != bytes[it.saturating_sub(1)])
        .collect();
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
        fs::remove_file(directory.0.join(STATE)).unwrap();
        edit(&directory.0.join(LOG), |it| mutate(it, &changes));
        drop(herald_import::read_server(&directory.0));
    }

    #[test]
    fn no_snapshot_causes_a_panic(changes in prop::collection::vec(any::<(Index, u8)>(), 1..8)) {
        let mut contents = herald_archive::read(&*consul_file("archive.snap"), 1 << 20).unwrap();
        mutate(&mut contents.state, &changes);
        drop(herald_import::read_archive(&contents));
    }
}
