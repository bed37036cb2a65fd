//! The commands of a log.

use serde_json::{Value, json};

use herald_store::acl::Kind;
use herald_types::{Index, NodeId};

use super::assert_contains;
use super::files::{CONFIGURATION_ENTRY, DataDir, Entry, TERM};
use super::records::{
    AUTOPILOT, BOOTSTRAP, CONFIG_ENTRY, DELETE_METHOD, DELETE_POLICY, DELETE_ROLE, DELETE_RULE,
    DELETE_TOKEN, DEREGISTER, ID_A, ID_B, KEY, LEGACY_TOKEN, PARTS, POLICY, QUERY, ROLE, RULE,
    SESSION, TOKEN, TRANSACTION, acl_ids, has_key, msgpack, node, register, replay, server_with,
    set_key, set_method, snapshot, typed,
};
use crate::Imported;

/// The bit of a type byte that marks a command which a server may ignore.
const MAY_IGNORE: u8 = 128;

fn replay_entries(entries: &[Entry]) -> Imported {
    let data = DataDir::new();
    data.write_log(entries);
    data.imported()
}

/// Returns an entry with one of the two parts of the command number 7.
fn part(index: u64, position: u8, data: &[u8]) -> Entry {
    // These are the protobuf fields 1 to 3: the command, the position and the count of parts.
    let extensions = vec![0x08, 7, 0x10, position, 0x18, 2];
    Entry { extensions, ..Entry::command(index, data) }
}

/// Registers the node `n1` with the ID `ID_A`, a service and a passing node check.
fn register_n1(check: &str) -> Vec<u8> {
    let more = json!({
        "ID": ID_A,
        "Service": {"ID": "web", "Service": "web"},
        "Checks": [{"Node": "N1", "CheckID": check, "Status": "passing"}],
    });
    register("n1", &more)
}

fn node_id(imported: &Imported, name: &str) -> NodeId {
    node(imported, name).node.id.unwrap()
}

fn set_token(accessor: &str, method: &str) -> Vec<u8> {
    let secret = format!("secret of {accessor}");
    let token = json!({"AccessorID": accessor, "SecretID": secret, "AuthMethod": method});
    typed(TOKEN, &json!({"Tokens": [token]}))
}

fn key_step(verb: &str, key: &str) -> Value {
    json!({"KV": {"Verb": verb, "DirEnt": {"Key": key}}})
}

#[test]
fn last_configuration_gives_the_number_of_voters() {
    let configuration = |index: u64, suffrages: &[u8]| {
        let servers: Vec<Value> = suffrages.iter().map(|code| json!({"Suffrage": code})).collect();
        let body = msgpack(&json!({"Servers": servers}));
        Entry { kind: CONFIGURATION_ENTRY, ..Entry::command(index, &body) }
    };
    // A suffrage of 0 is a voter.
    let entries = [configuration(1, &[0]), configuration(2, &[0, 1, 0, 2, 0]), Entry::no_op(3)];
    assert_eq!(replay_entries(&entries).voters, 3);
}

#[test]
fn checkpoint_is_not_a_command() {
    // The first eight bytes mark a checkpoint. The rest is arbitrary.
    let extensions = vec![0x03, 0xa5, 0x92, 0x03, 0xd6, 0xf9, 0xd1, 0xaf, 1, 2, 3];
    let imported = replay_entries(&[Entry { extensions, ..Entry::command(1, &set_key("a")) }]);
    assert!(!has_key(&imported, "a"));
}

#[test]
fn large_command_is_applied_at_its_last_part() {
    let command = set_key("a");
    let (head, tail) = command.split_at(9);
    assert!(!has_key(&replay_entries(&[part(1, 0, head)]), "a"));
    let imported = replay_entries(&[part(1, 1, tail), Entry::no_op(2), part(3, 0, head)]);
    assert_eq!(imported.state.kv.entries.get("a").unwrap().modify_index, Index(3));
}

#[test]
fn parts_from_different_terms_are_not_joined() {
    let command = set_key("a");
    let (head, tail) = command.split_at(9);
    let imported = replay_entries(&[part(1, 0, head), Entry { term: 3, ..part(2, 1, tail) }]);
    assert!(!has_key(&imported, "a"));
}

#[test]
fn large_command_may_begin_in_the_snapshot() {
    // The snapshot has the type byte of the command, and the log has the rest.
    let type_byte = char::from(KEY).to_string();
    let head = json!({"OpNum": 7, "SequenceNum": 0, "Term": TERM, "Data": type_byte});
    let data = DataDir::new();
    data.write_snapshot(4, &snapshot(&[typed(PARTS, &json!({"ChunkMap": {"7": [head, null]}}))]));
    data.write_log(&[part(5, 1, &set_key("a")[1..])]);
    assert!(has_key(&data.imported(), "a"));
}

#[test]
fn unusable_command_stops_the_import() {
    for (command, reason) in [
        (Vec::new(), "entry 1: the command is empty"),
        // `0x81` announces a map with one entry, which is missing.
        (vec![KEY, 0x81], "entry 1: the command of type 2 is damaged"),
        (typed(99, &json!({})), "entry 1: commands of type 99 are unknown"),
    ] {
        assert_contains(&server_with(&[command]).error(), reason);
    }
}

#[test]
fn command_without_a_table_is_counted_if_it_is_known_or_may_be_ignored() {
    let imported = replay(&[CONFIG_ENTRY, MAY_IGNORE + 99].map(|number| typed(number, &json!({}))));
    assert_eq!(imported.left_out.to_string(), "config entries (1), records of type 99 (1)");
}

#[test]
fn known_command_is_applied_even_if_it_may_be_ignored() {
    let mut command = set_key("a");
    command[0] += MAY_IGNORE;
    assert!(has_key(&replay(&[command]), "a"));
}

#[test]
fn tombstones_round_trip_times_and_leaf_indexes_are_dropped_silently() {
    let imported = replay(&[5, 6, 21].map(|number| typed(number, &json!({}))));
    assert!(imported.left_out.is_empty());
}

#[test]
fn registration_with_a_check_of_another_node_has_no_effect() {
    let check = json!({"Node": "n2", "CheckID": "disk"});
    for more in [json!({"Check": check}), json!({"Checks": [check]})] {
        assert_eq!(replay(&[register("n1", &more)]).state.catalog.node_count(), 0);
    }
}

#[test]
fn repeated_registration_keeps_the_services_of_the_node() {
    let imported = replay(&[register_n1("disk"), register("n1", &json!({"ID": ID_A}))]);
    assert_eq!(imported.state.catalog.instance_count(), 1);
}

#[test]
fn renamed_node_loses_its_services() {
    for skip in [false, true] {
        let rename = register("n2", &json!({"ID": ID_A, "SkipNodeUpdate": skip}));
        let imported = replay(&[register_n1("disk"), rename]);
        assert_eq!(imported.state.catalog.node_count(), 1);
        assert_eq!(node(&imported, "n2").instances().count(), 0);
    }
}

#[test]
fn skipped_update_of_an_existing_node_renames_nothing() {
    let imported = replay(&[
        register_n1("disk"),
        register("n2", &json!({"ID": ID_B})),
        register("n2", &json!({"ID": ID_A, "SkipNodeUpdate": true})),
    ]);
    assert_eq!(node_id(&imported, "n1").to_string(), ID_A);
    assert_eq!(node_id(&imported, "n2").to_string(), ID_B);
}

#[test]
fn only_a_node_with_an_agent_reserves_its_name() {
    for (check, owner) in [("serfHealth", ID_A), ("disk", ID_B)] {
        let imported = replay(&[register_n1(check), register("n1", &json!({"ID": ID_B}))]);
        assert_eq!(node_id(&imported, "n1").to_string(), owner, "{check}");
    }
}

#[test]
fn deregistration_removes_its_target_unless_that_is_a_peers() {
    for (target, nodes, instances) in [
        (json!({"Node": "n1"}), 0, 0),
        (json!({"Node": "n1", "ServiceID": "web"}), 1, 0),
        (json!({"Node": "n1", "PeerName": "other"}), 1, 1),
    ] {
        let imported = replay(&[register_n1("disk"), typed(DEREGISTER, &target)]);
        assert_eq!(imported.state.catalog.node_count(), nodes, "{target}");
        assert_eq!(imported.state.catalog.instance_count(), instances, "{target}");
        assert!(imported.left_out.is_empty());
    }
}

#[test]
fn check_and_set_of_a_key_is_decided_as_in_consul() {
    // The key is first written at index 1. The check-and-set is at index 2, if it succeeds.
    for (expected_index, modified) in [(1, 2), (9, 1)] {
        let write = json!({"Key": "a", "Value": "new", "ModifyIndex": expected_index});
        let imported = replay(&[set_key("a"), typed(KEY, &json!({"Op": "cas", "DirEnt": write}))]);
        assert_eq!(imported.state.kv.entries.get("a").unwrap().modify_index, Index(modified));
        assert!(imported.left_out.is_empty());
    }
}

#[test]
fn session_is_created_with_its_id_and_destroyed() {
    let session = json!({"ID": ID_B, "Node": "n1"});
    let command = |verb: &str| typed(SESSION, &json!({"Op": verb, "Session": session}));
    let commands = [register_n1("disk"), command("create"), command("destroy")];
    assert!(replay(&commands[..2]).state.sessions.find(ID_B.parse().unwrap()).is_some());
    assert_eq!(replay(&commands).state.sessions.count(), 0);
}

#[test]
fn prepared_query_is_created_updated_and_deleted() {
    let command = |verb: &str, name: &str| {
        let query = json!({"ID": ID_A.to_uppercase(), "Name": name, "Service": {"Service": "web"}});
        typed(QUERY, &json!({"Op": verb, "Query": query}))
    };
    let commands = [command("create", "old"), command("update", "new"), command("delete", "new")];

    let updated = replay(&commands[..2]);
    let row = updated.state.queries.find(ID_A).unwrap();
    assert_eq!(&*row.value.content.name, "new");
    assert_eq!(row.value.create_index, Index(1));
    assert_eq!(replay(&commands).state.queries.count(), 0);
}

#[test]
fn transaction_is_applied_without_its_intentions() {
    let steps = json!({"Ops": [key_step("set", "a"), {"Intention": {}}, key_step("set", "b")]});
    let imported = replay(&[typed(TRANSACTION, &steps)]);
    assert!(has_key(&imported, "a") && has_key(&imported, "b"));
}

#[test]
fn transaction_with_an_unknown_step_is_left_out_whole() {
    let steps = json!({"Ops": [key_step("set", "a"), key_step("juggle", "b")]});
    let imported = replay(&[typed(TRANSACTION, &steps)]);
    assert!(!has_key(&imported, "a"));
    assert_contains(&imported.left_out, "transactions (1, ");
}

#[test]
fn autopilot_ignores_only_a_check_and_set_with_another_index() {
    let settings = |quorum: u16, index: u64| json!({"MinQuorum": quorum, "ModifyIndex": index});
    let first = typed(AUTOPILOT, &json!({"CAS": false, "Config": settings(3, 0)}));
    // The first command is at index 1. Columns: whether the second is a check-and-set, the index
    // that it expects, and the resulting quorum.
    for (is_checked, index, quorum) in [(false, 9, 5), (true, 1, 5), (true, 9, 3)] {
        let second = typed(AUTOPILOT, &json!({"CAS": is_checked, "Config": settings(5, index)}));
        let imported = replay(&[first.clone(), second]);
        assert_eq!(imported.state.cluster.autopilot().unwrap().value.content.min_quorum, quorum);
    }
}

#[test]
fn second_bootstrap_needs_the_reset_index() {
    let command = |id: &str, reset: u64| {
        typed(BOOTSTRAP, &json!({"Token": {"AccessorID": id, "SecretID": id}, "ResetIndex": reset}))
    };
    let refused = replay(&[command(ID_A, 0), command(ID_B, 0)]);
    assert_eq!(acl_ids(&refused, Kind::Token), [ID_A]);

    // The reset index is that of the first bootstrap.
    let reset = replay(&[command(ID_A, 0), command(ID_B, 1)]);
    assert_eq!(acl_ids(&reset, Kind::Token), [ID_A, ID_B]);
    assert_eq!(reset.state.acl.bootstrap_index(), Some(Index(2)));
}

#[test]
fn acl_objects_are_written_and_deleted_in_batches() {
    let object = |id: &str| json!({"ID": id, "AccessorID": id, "Name": id, "AuthMethod": "login"});
    // Columns: the kind, the type of its write and the field with the objects, then the type of its
    // deletion and the field with the IDs.
    for (kind, set, objects, delete, ids) in [
        (Kind::Token, TOKEN, "Tokens", DELETE_TOKEN, "TokenIDs"),
        (Kind::Policy, POLICY, "Policies", DELETE_POLICY, "PolicyIDs"),
        (Kind::Role, ROLE, "Roles", DELETE_ROLE, "RoleIDs"),
        (Kind::BindingRule, RULE, "BindingRules", DELETE_RULE, "BindingRuleIDs"),
    ] {
        let imported = replay(&[
            set_method("login", "jwt"),
            typed(set, &json!({objects: [object(ID_A), object(ID_B)]})),
            typed(delete, &json!({ids: [ID_A.to_uppercase()]})),
        ]);
        assert_eq!(acl_ids(&imported, kind), [ID_B], "{kind:?}");
    }
}

#[test]
fn deleted_method_takes_its_tokens_along_even_if_it_was_left_out() {
    for method_type in ["jwt", "kubernetes"] {
        let imported = replay(&[
            set_method("login", method_type),
            set_token(ID_A, "login"),
            set_token(ID_B, ""),
            typed(DELETE_METHOD, &json!({"AuthMethodNames": ["LOGIN"]})),
        ]);
        assert_eq!(acl_ids(&imported, Kind::Token), [ID_B], "{method_type}");
        assert!(acl_ids(&imported, Kind::AuthMethod).is_empty());
    }
}

#[test]
fn legacy_write_or_deletion_revokes_the_token_with_that_secret() {
    for (verb, left_out) in [("delete", ""), ("set", "writes of legacy ACL tokens (1)")] {
        let legacy = json!({"Op": verb, "ACL": {"ID": format!("secret of {ID_A}")}});
        let imported =
            replay(&[set_token(ID_A, ""), set_token(ID_B, ""), typed(LEGACY_TOKEN, &legacy)]);
        assert_eq!(acl_ids(&imported, Kind::Token), [ID_B]);
        assert_eq!(imported.state.acl.bootstrap_index(), None);
        assert_eq!(imported.left_out.to_string(), left_out);
    }
}

#[test]
fn legacy_bootstrap_uses_up_the_bootstrap() {
    let imported = replay(&[typed(LEGACY_TOKEN, &json!({"Op": "bootstrap-now", "ACL": {}}))]);
    assert_eq!(imported.state.acl.bootstrap_index(), Some(Index(1)));
}
