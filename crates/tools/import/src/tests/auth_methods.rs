//! Auth methods that only the log has.

use serde_json::json;

use herald_acl::object::{AuthMethod, Object as _};

use super::files::{DataDir, Entry, NO_OP_ENTRY};
use super::records::{DELETE_METHOD, METHOD, set_method, snapshot, typed};

/// Returns the method `login`, given a snapshot of `records` at index 3 and a log of `entries`.
fn method(records: &[Vec<u8>], entries: &[Entry]) -> Option<AuthMethod> {
    let data = DataDir::new();
    data.write_snapshot(3, &snapshot(records));
    data.write_log(entries);
    AuthMethod::find(&data.imported().state.acl, "login")
}

fn set(index: u64) -> Entry {
    Entry::command(index, &set_method("Login", "jwt"))
}

#[test]
fn method_has_the_indexes_of_its_first_and_last_write() {
    let found = method(&[], &[set(1), set(2), Entry::no_op(3)]).unwrap();
    assert_eq!([found.create_index, found.modify_index], [1, 2]);
}

#[test]
fn snapshot_is_preferred_to_the_log() {
    let record = typed(METHOD, &json!({"Name": "LOGIN", "Type": "jwt", "Description": "saved"}));
    assert_eq!(method(&[record], &[set(3)]).unwrap().description, "saved");
}

#[test]
fn only_whole_commands_write_a_method() {
    assert!(method(&[], &[set(3)]).is_some());
    assert!(method(&[], &[Entry { kind: NO_OP_ENTRY, ..set(3) }]).is_none());
    // These extensions mark the entry as a part of the large command number 7.
    assert!(method(&[], &[Entry { extensions: vec![0x08, 7], ..set(3) }]).is_none());
}

#[test]
fn unreadable_deletion_may_have_deleted_any_method() {
    // `0x81` announces a map with one entry, which is missing.
    assert!(method(&[], &[set(2), Entry::command(3, &[DELETE_METHOD, 0x81])]).is_none());
}
