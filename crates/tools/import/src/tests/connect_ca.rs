//! The records and commands of the Connect CA.

use serde_json::{Value, json};

use herald_store::cluster::AgentCa;

use super::records::{CA, CA_PROVIDER, load, replay, typed};
use crate::Imported;

fn root(certificate: &str, is_active: bool) -> Value {
    json!({"RootCert": certificate, "IntermediateCerts": ["own"], "Active": is_active})
}

fn set_roots(verb: &str, roots: &[Value]) -> Vec<u8> {
    typed(CA, &json!({"Op": verb, "Index": 0, "Roots": roots}))
}

/// Returns a command for the provider `id`, whose key is for the root `certificate`.
fn provider(verb: &str, id: &str, certificate: &str) -> Vec<u8> {
    let state = json!({"ID": id, "PrivateKey": format!("key {id}"), "RootCert": certificate});
    typed(CA, &json!({"Op": verb, "ProviderState": state}))
}

fn authority(imported: &Imported) -> &AgentCa {
    &imported.state.cluster.agent_ca().unwrap().value
}

#[test]
fn roots_apply_only_if_exactly_one_is_active() {
    for verb in ["set-roots", "set-roots-config"] {
        for (first, second, applies) in
            [(true, false, true), (true, true, false), (false, false, false)]
        {
            let imported = replay(&[set_roots(verb, &[root("a", first), root("b", second)])]);
            assert_eq!(imported.state.cluster.agent_ca().is_some(), applies);
        }
    }
}

#[test]
fn provider_is_replaced_or_deleted_by_its_id() {
    // Columns: a change, and the key that the root `a` then has. The last provider for `a` wins.
    for (change, key) in [
        (provider("set-provider-state", "3", "b"), "key 2"),
        (provider("set-provider-state", "2", "b"), "key 1"),
        (provider("delete-provider-state", "2", ""), "key 1"),
        (provider("increment-provider-serial", "2", ""), "key 2"),
    ] {
        let imported = replay(&[
            set_roots("set-roots", &[root("a", true)]),
            provider("set-provider-state", "1", "a"),
            provider("set-provider-state", "2", "a"),
            change,
        ]);
        assert_eq!(authority(&imported).roots[0].key, key);
        assert!(imported.left_out.is_empty());
    }
}

#[test]
fn key_of_an_intermediate_is_taken_only_if_the_root_lists_that() {
    for (intermediate, key) in [("own\n", "key"), ("other", "")] {
        let state = json!({"PrivateKey": "key", "RootCert": "a", "IntermediateCert": intermediate});
        let imported = load(&[typed(CA, &root("a", true)), typed(CA_PROVIDER, &state)]);
        assert_eq!(authority(&imported).roots[0].key, key);
    }
}

#[test]
fn root_without_a_key_stays_trusted_and_is_reported() {
    let imported = load(&[typed(CA, &root("a", true))]);
    let found = authority(&imported);
    assert_eq!(found.roots[0].certificate, "a");
    assert_eq!(found.roots[0].intermediates, ["own"]);
    assert_eq!(found.trust_domain, "");
    assert_eq!(imported.left_out.to_string(), "mesh CA keys in an external provider (1)");
}
