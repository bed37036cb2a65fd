//! The records of a snapshot.

use std::time::Duration;

use serde_json::json;

use herald_acl::object::{AuthMethod, Object as _, Token};
use herald_store::acl::Kind;
use herald_store::cluster::Autopilot;
use herald_types::{Index, Status};

use super::assert_contains;
use super::files::TERM;
use super::records::{
    AUTOPILOT, CONFIG_ENTRY, ID_A, ID_B, KEY, METHOD, POLICY, QUERY, ROLE, RULE, SESSION,
    TABLE_INDEX, TOKEN, acl_ids, archive, load, msgpack, node, register, snapshot, typed,
};
use crate::{LogPosition, convert_for_restore, read_archive};

#[test]
fn archive_has_the_position_of_its_meta_file_and_no_voters() {
    let imported = load(&[]);
    assert_eq!(imported.position, LogPosition { term: TERM, index: 100 });
    assert_eq!(imported.voters, 0);
}

#[test]
fn state_without_consuls_header_is_refused() {
    for state in [Vec::new(), b"text".to_vec(), msgpack(&json!({"Other": 1}))] {
        let error = read_archive(&archive(state)).unwrap_err();
        assert_contains(&error, "state.bin: it is not a snapshot of Consul or of herald");
    }
}

#[test]
fn type_of_a_record_is_at_most_127() {
    let highest = typed(127, &json!({}));
    let state = snapshot(&[highest.clone(), typed(128, &json!({}))]);
    assert_eq!(load(&[highest]).left_out.to_string(), "records of type 127 (1)");
    let error = read_archive(&archive(state)).unwrap_err();
    // The header has 12 bytes, and the first record 2.
    assert_contains(&error, "the byte at offset 14 is not a type of record");
}

#[test]
fn damaged_record_is_located_but_not_quoted() {
    let state = snapshot(&[typed(TOKEN, &json!({"SecretID": "hunter2", "Local": "hunter2"}))]);
    let error = read_archive(&archive(state)).unwrap_err();
    assert_contains(&error, "the record of type 17 at offset 12 is damaged");
    assert!(!error.to_string().contains("hunter2"));
}

#[test]
fn restore_gets_the_state_or_the_reason() {
    let contents = archive(snapshot(&[register("n1", &json!({}))]));
    assert_eq!(convert_for_restore(&contents).unwrap().catalog.node_count(), 1);
    let error = convert_for_restore(&archive(Vec::new())).unwrap_err();
    assert_contains(&error, "it is not a snapshot of Consul");
}

#[test]
fn summary_counts_what_is_kept_and_what_is_not() {
    let mut records = vec![
        register("n1", &json!({"Service": {"ID": "web", "Service": "web"}})),
        register("n2", &json!({})),
    ];
    let kept = "2 nodes, 1 instances, 0 keys, 0 sessions, 0 prepared queries and 0 tokens";
    assert_eq!(load(&records).to_string(), format!("{kept} at index 100"));
    records.push(typed(CONFIG_ENTRY, &json!({})));
    let expected = format!("{kept} at index 100; left out: config entries (1)");
    assert_eq!(load(&records).to_string(), expected);
}

#[test]
fn tombstones_round_trip_times_and_ca_settings_are_dropped_silently() {
    let imported = load(&[5, 6, 15].map(|number| typed(number, &json!({"Key": "a"}))));
    assert!(imported.left_out.is_empty());
    assert_eq!(imported.state.kv.entries.count(), 0);
}

#[test]
fn catalog_rows_keep_their_own_indexes() {
    let service = json!({"ID": "web", "Service": "web", "CreateIndex": 5, "ModifyIndex": 6});
    let check = json!({"CheckID": "disk", "Status": "passing", "CreateIndex": 7, "ModifyIndex": 8});
    let imported = load(&[
        register("n1", &json!({"CreateIndex": 3, "ModifyIndex": 4})),
        register("n1", &json!({"Service": service})),
        register("n1", &json!({"Check": check})),
    ]);

    let entry = node(&imported, "n1");
    assert_eq!([entry.create_index, entry.modify_index], [Index(3), Index(4)]);
    let instance = entry.instances().next().unwrap();
    assert_eq!([instance.create_index, instance.modify_index], [Index(5), Index(6)]);
    let row = entry.checks().next().unwrap();
    assert_eq!([row.create_index, row.modify_index], [Index(7), Index(8)]);
    assert_eq!(row.check.status, Status::Passing);
}

#[test]
fn node_keeps_all_its_fields() {
    let fields = json!({
        "ID": ID_A,
        "TaggedAddresses": {"wan": "192.0.2.1"},
        "NodeMeta": {"rack": "7"},
        "Locality": {"Region": "west", "Zone": "west-1"},
    });
    let imported = load(&[register("n1", &fields)]);
    let expected = herald_types::Node {
        id: Some(ID_A.parse().unwrap()),
        name: "n1".parse().unwrap(),
        address: herald_types::Address::from_text("10.0.0.1"),
        tagged_addresses: [("wan".into(), herald_types::Address::from_text("192.0.2.1"))].into(),
        meta: herald_types::Meta::from_pairs([("rack".to_owned(), "7".to_owned())]),
        locality: Some(Box::new(herald_types::Locality::new("west", "west-1").unwrap())),
    };
    assert_eq!(*node(&imported, "n1").node, expected);
}

#[test]
fn second_node_with_an_id_loses_the_id() {
    let imported = load(&["n1", "n2"].map(|name| register(name, &json!({"ID": ID_A}))));
    assert_eq!(node(&imported, "n1").node.id, Some(ID_A.parse().unwrap()));
    assert_eq!(node(&imported, "n2").node.id, None);
}

#[test]
fn only_the_instance_of_consuls_servers_is_dropped() {
    for (id, name, count) in [("consul", "consul", 0), ("consul", "web", 1), ("x", "consul", 1)] {
        let imported = load(&[register("n1", &json!({"Service": {"ID": id, "Service": name}}))]);
        assert_eq!(node(&imported, "n1").instances().count(), count, "{id} of {name}");
        assert!(imported.left_out.is_empty());
    }
}

#[test]
fn service_with_a_reserved_name_is_left_out_but_its_node_is_not() {
    let imported = load(&[register("n1", &json!({"Service": {"Service": "wpad"}}))]);
    assert_eq!(node(&imported, "n1").instances().count(), 0);
    assert_contains(&imported.left_out, "services (1, such as \"wpad\": ");
}

#[test]
fn unknown_status_becomes_critical() {
    let imported = load(&[register("n1", &json!({"Check": {"CheckID": "c", "Status": "odd"}}))]);
    assert_eq!(node(&imported, "n1").checks().next().unwrap().check.status, Status::Critical);
}

#[test]
fn node_of_a_peer_is_left_out() {
    let imported = load(&[register("n1", &json!({"PeerName": "other"}))]);
    assert_eq!(imported.state.catalog.node_count(), 0);
    assert_eq!(imported.left_out.to_string(), "catalog entries of peered clusters (1)");
}

#[test]
fn row_whose_owner_is_missing_is_named() {
    let imported = load(&[
        register("n1", &json!({"Check": {"CheckID": "alive", "ServiceID": "gone"}})),
        typed(SESSION, &json!({"ID": ID_A, "Name": "lease", "Node": "gone"})),
    ]);
    assert_contains(&imported.left_out, "checks (1, such as \"alive\": ");
    assert_contains(&imported.left_out, "sessions (1, such as \"lease\": ");
}

#[test]
fn locked_key_keeps_its_session_and_its_indexes() {
    let key = json!({
        "Key": "lock", "Value": "held", "Flags": 42, "LockIndex": 3, "Session": ID_A,
        "CreateIndex": 5, "ModifyIndex": 6,
    });
    let imported = load(&[
        register("n1", &json!({})),
        typed(SESSION, &json!({"ID": ID_A, "Node": "n1", "CreateIndex": 4, "ModifyIndex": 4})),
        typed(KEY, &key),
    ]);

    let row = imported.state.kv.entries.get("lock").unwrap();
    let expected = herald_store::kv::Entry {
        create_index: Index(5),
        value: b"held".as_slice().into(),
        flags: 42,
        lock_index: 3,
        session: Some(ID_A.parse().unwrap()),
    };
    assert_eq!(row.value, expected);
    assert_eq!(row.modify_index, Index(6));
    assert_eq!(imported.state.sessions.all().next().unwrap().modify_index, Index(4));
}

#[test]
fn prepared_query_keeps_its_indexes() {
    let query = json!({
        "ID": ID_A, "Name": "near", "Service": {"Service": "web"},
        "CreateIndex": 5, "ModifyIndex": 6,
    });
    let imported = load(&[typed(QUERY, &query)]);
    let row = imported.state.queries.find(ID_A).unwrap();
    assert_eq!([row.value.create_index, row.modify_index], [Index(5), Index(6)]);
}

#[test]
fn autopilot_keeps_every_setting() {
    let settings = json!({
        "CleanupDeadServers": true, "LastContactThreshold": 300_000_000, "MaxTrailingLogs": 70,
        "MinQuorum": 3, "ServerStabilizationTime": -1, "RedundancyZoneTag": "zone",
        "DisableUpgradeMigration": true, "UpgradeVersionTag": "build",
        "CreateIndex": 5, "ModifyIndex": 6,
    });
    let imported = load(&[typed(AUTOPILOT, &settings)]);

    let expected = Autopilot {
        // The negative duration becomes zero.
        stabilization_time: Duration::ZERO,
        cleanup_dead_servers: true,
        min_quorum: 3,
        last_contact_threshold: Duration::from_millis(300),
        max_trailing_logs: 70,
        redundancy_zone_tag: "zone".to_owned(),
        disable_upgrade_migration: true,
        upgrade_version_tag: "build".to_owned(),
    };
    let row = imported.state.cluster.autopilot().unwrap();
    assert_eq!(row.value.content, expected);
    assert_eq!(row.value.create_index, Index(5));
    assert_eq!(row.modify_index, Index(6));
}

#[test]
fn bootstrap_stays_used_up() {
    for (table, expected) in [("acl-token-bootstrap", Some(Index(9))), ("nodes", None)] {
        let imported = load(&[typed(TABLE_INDEX, &json!({"Key": table, "Value": 9}))]);
        assert_eq!(imported.state.acl.bootstrap_index(), expected);
        assert!(imported.left_out.is_empty());
    }
}

#[test]
fn acl_objects_keep_their_indexes_although_their_method_comes_last() {
    let object = json!({
        "ID": ID_A, "AccessorID": ID_A, "Name": "name", "AuthMethod": "Login",
        "CreateIndex": 5, "ModifyIndex": 6,
    });
    let mut records = [TOKEN, POLICY, ROLE, RULE].map(|number| typed(number, &object)).to_vec();
    records.push(typed(METHOD, &json!({"Name": "Login", "Type": "jwt"})));
    let imported = load(&records);

    let acl = &imported.state.acl;
    for kind in [Kind::Token, Kind::Policy, Kind::Role, Kind::BindingRule] {
        let row = acl.find(kind, ID_A).unwrap();
        assert_eq!([row.value.create_index, row.modify_index], [Index(5), Index(6)], "{kind:?}");
    }
    assert_eq!(&*acl.find(Kind::Token, ID_A).unwrap().value.content.auth_method, "login");
}

#[test]
fn token_outlives_an_unsupported_method_but_its_binding_rule_does_not() {
    let imported = load(&[
        typed(TOKEN, &json!({"AccessorID": ID_A, "AuthMethod": "pods"})),
        typed(RULE, &json!({"ID": ID_B, "AuthMethod": "pods"})),
        typed(METHOD, &json!({"Name": "pods", "Type": "kubernetes"})),
    ]);
    assert_eq!(acl_ids(&imported, Kind::Token), [ID_A]);
    let losses: Vec<String> = imported.left_out.losses().collect();
    let method = r#"auth methods (1, such as "pods": only the type jwt is supported)"#.to_owned();
    let rule = format!(r#"binding rules (1, such as "{ID_B}": its auth method "pods" is missing)"#);
    assert_eq!(losses, [method, rule]);
}

#[test]
fn jwt_method_with_unusable_settings_is_kept_and_named() {
    let imported = load(&[typed(METHOD, &json!({"Name": "login", "Type": "jwt"}))]);
    assert!(AuthMethod::find(&imported.state.acl, "login").is_some());
    assert_contains(&imported.left_out, "logins through auth methods (1, such as \"login\": ");
}

#[test]
fn token_with_legacy_rules_is_left_out() {
    let imported = load(&[typed(TOKEN, &json!({"AccessorID": ID_A, "Rules": "key {}"}))]);
    assert!(acl_ids(&imported, Kind::Token).is_empty());
    assert_contains(&imported.left_out, "link it to a policy instead of Rules");
}

#[test]
fn token_keeps_its_secret_but_not_the_requested_ttl() {
    let record = json!({"AccessorID": ID_A, "SecretID": ID_B, "ExpirationTTL": 5});
    let imported = load(&[typed(TOKEN, &record)]);
    let token = Token::find(&imported.state.acl, ID_A).unwrap();
    assert_eq!(token.secret, ID_B);
    assert_eq!(token.ttl, 0);
}
