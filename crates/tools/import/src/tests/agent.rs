//! An agent's own files.

use std::fs;
use std::time::Duration;

use data_encoding::BASE64;
use serde_json::{Value, json};

use herald_local::CheckKind;
use herald_types::Status;

use super::assert_contains;
use super::files::{DataDir, MEMBERS};
use super::records::ID_A;
use crate::AgentFiles;

const LAN_KEYRING: &str = "serf/local.keyring";
const WAN_KEYRING: &str = "serf/remote.keyring";

/// Returns the directory of an agent that has the file `name`.
fn agent_with(name: &str, content: &str) -> DataDir {
    let data = DataDir::new();
    data.write(MEMBERS, "members");
    data.write(name, content);
    data
}

fn read(data: &DataDir) -> AgentFiles {
    let is_server = false;
    data.detected().rehearse(is_server).unwrap().agent.unwrap()
}

fn read_json(name: &str, content: &Value) -> AgentFiles {
    read(&agent_with(name, &content.to_string()))
}

#[test]
fn service_keeps_its_definition_and_its_token() {
    for (token, expected) in [("secret", Some("secret")), ("", None)] {
        let service = json!({"ID": "web-1", "Service": "web", "Port": 80});
        let files = read_json("services/any", &json!({"Token": token, "Service": service}));
        let definition = &files.registrations.services[0];
        assert_eq!(definition.service.id.as_str(), "web-1");
        assert_eq!(definition.service.name.as_str(), "web");
        assert_eq!(definition.service.port, 80);
        assert_eq!(definition.token.as_deref(), expected);
    }
}

#[test]
fn check_is_named_by_its_row_and_forgets_its_initial_status() {
    let file = json!({
        "Check": {"CheckID": "alive", "Name": "Alive", "Notes": "note", "ServiceID": "web"},
        "ChkType": {"TTL": 30_000_000_000_u64, "Status": "passing"},
        "Token": "secret",
    });
    let files = read_json("checks/any", &file);
    let (id, definition) = &files.registrations.checks[0];
    assert_eq!(id.as_str(), "alive");
    assert_eq!([&*definition.name, &*definition.notes], ["Alive", "note"]);
    assert_eq!(definition.service_id, Some("web".parse().unwrap()));
    assert_eq!(definition.status, None);
    assert_eq!(definition.token.as_deref(), Some("secret"));
}

#[test]
fn field_of_another_type_counts_as_missing() {
    let file = json!({
        "Check": {"CheckID": "alive", "Name": "Alive", "Notes": 7, "ServiceID": null},
        "ChkType": {"TTL": 30_000_000_000_u64},
        "Token": ["secret"],
    });
    let files = read_json("checks/any", &file);
    let (_, definition) = &files.registrations.checks[0];
    assert_eq!([&*definition.name, &*definition.notes], ["Alive", ""]);
    assert_eq!(definition.service_id, None);
    assert_eq!(definition.token.as_deref(), None);
}

#[test]
fn maintenance_needs_no_definition_and_stays_critical() {
    for id in ["_node_maintenance", "_service_maintenance:web"] {
        let files = read_json("checks/any", &json!({"Check": {"CheckID": id}, "ChkType": null}));
        let (_, definition) = &files.registrations.checks[0];
        assert_eq!(definition.kind, CheckKind::Maintenance);
        assert_eq!(definition.status, Some(Status::Critical));
    }
}

#[test]
fn result_of_a_ttl_check_counts_until_the_machine_reboots() {
    let file = json!({"CheckID": "alive", "Status": "warning", "Output": "slow", "Expires": 1_234});
    let data = agent_with("checks/state/any", &file.to_string());
    let files = read(&data);
    let result = &files.registrations.results[0];
    assert_eq!(result.id.as_str(), "alive");
    assert_eq!(result.report.status, Status::Warning);
    assert_eq!(&*result.report.output, "slow");
    assert_eq!(result.until, Duration::from_secs(1_234));

    data.backdate("checks/state/any");
    assert!(read(&data).registrations.results.is_empty());
}

#[test]
fn unusable_file_is_skipped_with_the_reason() {
    for (name, content, reason) in [
        ("services/any", "", "any: it is empty"),
        ("services/any", "{\n\"Token\": hunter2}", "any: it is not valid JSON at line 2"),
        ("services/any", "{}", "any: it has no service"),
        ("services/any", r#"{"Service": {"ID": "web"}}"#, "\"web\": it has no service"),
        ("checks/any", r#"{"Check": {"CheckID": "c"}}"#, "\"c\": the check has no definition"),
        ("checks/state/any", r#"{"CheckID": "c", "Status": "odd"}"#, "any: \"c\": "),
        ("node-id", "hunter2", "it is not a UUID"),
        ("acl-tokens.json", "\"hunter2\"", "it is not a JSON object of strings"),
    ] {
        let data = agent_with(name, content);
        let files = read(&data);
        assert_eq!(files.skipped.len(), 1, "{content}");
        let error = &files.skipped[0];
        assert_eq!(error.path, data.path(name));
        assert_contains(error, reason);
        assert!(!error.to_string().contains("hunter2"));
    }
}

#[test]
fn temporary_files_and_directories_are_ignored() {
    for name in ["services/any.tmp", "services/folder/any"] {
        let files = read(&agent_with(name, "{"));
        assert!(files.skipped.is_empty() && files.registrations.services.is_empty());
    }
}

#[test]
fn file_that_cannot_be_read_is_an_error() {
    // This makes `node-id` a directory.
    let data = agent_with("node-id/any", "");
    let is_server = false;
    let error = data.detected().rehearse(is_server).err().unwrap();
    assert_eq!(error.path, data.path("node-id"));
}

#[test]
fn damaged_keyring_is_an_error_if_the_agent_uses_it() {
    for (name, is_server, fails) in [
        (LAN_KEYRING, false, true),
        (LAN_KEYRING, true, true),
        (WAN_KEYRING, false, false),
        (WAN_KEYRING, true, true),
    ] {
        let data = agent_with(name, "[]");
        let result = data.detected().rehearse(is_server);
        assert_eq!(result.is_err(), fails, "{name}, server: {is_server}");
    }
}

#[test]
fn files_that_both_programs_use_are_copied() {
    let keyring = json!([BASE64.encode(&[7; 16])]).to_string();
    let node_id = format!("{ID_A}\n");
    let files = [
        ("node-id", node_id.as_str()),
        ("acl-tokens.json", r#"{"default": "secret"}"#),
        (MEMBERS, "LAN members"),
        ("serf/remote.snapshot", "WAN members"),
        (LAN_KEYRING, keyring.as_str()),
        (WAN_KEYRING, keyring.as_str()),
    ];
    let data = DataDir::new();
    for (name, content) in files {
        data.write(name, content);
    }

    let is_server = true;
    data.detected().take_over(is_server).unwrap();

    for (name, content) in files {
        assert_eq!(fs::read_to_string(data.path("herald").join(name)).unwrap(), content);
        assert_eq!(fs::read_to_string(data.path(name)).unwrap(), content);
    }
}

#[test]
fn unusable_node_id_is_not_copied() {
    let data = agent_with("node-id", "garbage");
    let is_server = false;
    data.detected().take_over(is_server).unwrap();
    assert!(!data.path("herald/node-id").exists());
}
