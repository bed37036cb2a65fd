//! The takeover of a data directory.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;

use super::assert_contains;
use super::files::{BOLT_LOG, DataDir, MEMBERS, WAL_LIST};
use super::records::{ID_A, has_key, server_with, set_key};
use crate::{Directory, own_directory};

// The values of the parameter `is_server`.
const AS_SERVER: bool = true;
const AS_CLIENT: bool = false;

fn client() -> DataDir {
    let data = DataDir::new();
    data.write(MEMBERS, "members");
    data
}

fn server() -> DataDir {
    let data = server_with(&[set_key("a")]);
    data.write(MEMBERS, "members");
    data
}

#[test]
fn directory_is_consuls_if_it_has_consuls_files_and_none_of_heralds() {
    let cases: [(&[&str], bool); 11] = [
        (&[], false),
        (&["node-id"], false),
        (&[BOLT_LOG], true),
        (&[WAL_LIST], true),
        (&[MEMBERS], true),
        (&["services/any"], true),
        (&["checks/any"], true),
        (&[MEMBERS, "local/any"], false),
        (&[MEMBERS, "secure/any"], false),
        (&[MEMBERS, "raft/segments/any"], false),
        (&["herald/local/any"], true),
    ];
    for (names, is_consuls) in cases {
        let data = DataDir::new();
        for name in names {
            data.write(name, "");
        }
        assert_eq!(Directory::detect(data.root()).is_some(), is_consuls, "{names:?}");
    }
}

#[test]
fn herald_uses_a_subdirectory_only_in_consuls_directory() {
    let data = DataDir::new();
    assert_eq!(own_directory(data.root()), data.root());
    data.write(MEMBERS, "");
    assert_eq!(own_directory(data.root()), data.path("herald"));
    assert_eq!(data.detected().path(), data.root());
}

#[test]
fn node_id_is_consuls_until_the_takeover_unless_it_is_unusable() {
    let data = client();
    let directory = data.detected();
    assert_eq!(directory.node_id_directory(), data.root());
    data.write("node-id", "garbage");
    assert_eq!(directory.node_id_directory(), data.path("herald"));
    data.write("node-id", ID_A);
    assert_eq!(directory.node_id_directory(), data.root());
    fs::create_dir(data.path("herald")).unwrap();
    assert_eq!(directory.node_id_directory(), data.path("herald"));
}

#[test]
fn results_are_current_until_a_reboot_or_the_takeover() {
    let rebooted = client();
    assert!(rebooted.detected().has_current_results());
    rebooted.backdate(MEMBERS);
    assert!(!rebooted.detected().has_current_results());

    let taken_over = client();
    fs::create_dir(taken_over.path("herald")).unwrap();
    assert!(!taken_over.detected().has_current_results());
}

#[test]
fn running_server_allows_a_rehearsal_but_no_takeover() {
    let data = server();
    let directory = data.detected();
    assert!(!directory.is_in_use().unwrap());
    let consul = File::open(data.path(BOLT_LOG)).unwrap();
    consul.lock().unwrap();

    assert!(directory.is_in_use().unwrap());
    assert!(has_key(&directory.rehearse(AS_SERVER).unwrap().imported.unwrap(), "a"));
    assert_contains(&directory.take_over(AS_SERVER).unwrap_err(), "Consul is running");
    assert!(!directory.own().exists());
}

#[test]
fn running_client_is_recognised_by_its_open_file() {
    let data = client();
    let _consul = File::open(data.path(MEMBERS)).unwrap();
    assert!(data.detected().is_in_use().unwrap());
    let reason = format!("Consul is running on it, as process {}:", std::process::id());
    assert_contains(&data.detected().take_over(AS_CLIENT).unwrap_err(), &reason);
}

#[test]
fn open_file_of_another_agent_does_not_count() {
    let other = client();
    let _consul = File::open(other.path(MEMBERS)).unwrap();
    assert!(!client().detected().is_in_use().unwrap());
}

#[test]
fn takeover_creates_a_private_directory_once() {
    let data = client();
    let directory = data.detected();
    assert!(directory.take_over(AS_CLIENT).unwrap().is_none());
    let mode = fs::metadata(directory.own()).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o700);
    assert!(data.path("herald/local").exists());
    assert!(!data.path("herald/import-pending").exists());
    assert!(directory.rehearse(AS_CLIENT).unwrap().agent.is_none());
}

#[test]
fn remains_of_an_interrupted_takeover_are_discarded() {
    let data = client();
    data.write("herald.new/stale", "");
    data.detected().take_over(AS_CLIENT).unwrap();
    assert!(!data.path("herald/stale").exists() && !data.path("herald.new").exists());
}

#[test]
fn state_is_read_at_every_start_until_the_import_has_finished() {
    let data = server();
    let directory = data.detected();
    // Each iteration is one start of the server.
    for _ in 0..2 {
        assert!(has_key(&directory.take_over(AS_SERVER).unwrap().unwrap(), "a"));
    }
    directory.finish_import().unwrap();
    assert!(directory.take_over(AS_SERVER).unwrap().is_none());
}

#[test]
fn server_that_first_started_as_a_client_still_imports_its_state() {
    let data = server();
    assert!(data.detected().take_over(AS_CLIENT).unwrap().is_none());
    assert!(data.detected().take_over(AS_SERVER).unwrap().is_some());
}

#[test]
fn damaged_log_fails_the_rehearsal_and_the_takeover_writes_nothing() {
    let data = server();
    data.write(BOLT_LOG, "garbage");
    let directory = data.detected();
    assert_eq!(directory.rehearse(AS_SERVER).err().unwrap().path, data.path(BOLT_LOG));
    assert_eq!(directory.take_over(AS_SERVER).unwrap_err().path, data.path(BOLT_LOG));
    assert!(!data.path("herald").exists() && !data.path("herald.new").exists());
}

#[test]
fn start_is_refused_after_consul_has_run_again_until_the_operator_decides() {
    let data = client();
    let directory = data.detected();
    directory.take_over(AS_CLIENT).unwrap();
    data.write(MEMBERS, "members and more");

    let error = directory.take_over(AS_CLIENT).unwrap_err();
    assert_contains(&error, "Consul has run since herald took over");

    fs::remove_file(data.path("herald/taken-over")).unwrap();
    directory.take_over(AS_CLIENT).unwrap();
}

#[test]
fn request_for_a_recovery_stops_only_the_takeover_of_a_server() {
    let data = server();
    data.write("raft/peers.json", "[]");
    let directory = data.detected();
    assert_eq!(directory.take_over(AS_SERVER).unwrap_err().path, data.path("raft/peers.json"));
    directory.take_over(AS_CLIENT).unwrap();
    // Once herald's directory exists, the file no longer stops a server either.
    directory.take_over(AS_SERVER).unwrap();
}
