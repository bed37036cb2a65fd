use std::sync::Arc;

use herald_pki::agent_ca::create_request;
use herald_store::cluster::Format;
use herald_store::{Command, LATEST_KIND};
use herald_tls::{Tls, TlsConfig};

use super::*;
use crate::AutoEncrypt;
use crate::methods::fixture::{Fixture, from_msgpack, recorded_calls};
use crate::wire::Map;

fn settings() -> AutoEncrypt {
    let tls = Tls::load(&TlsConfig::default(), "server.dc1.consul").unwrap();
    AutoEncrypt::new(tls, "consul.".to_owned(), true)
}

fn sign_request(node: &str, token: &str) -> Vec<u8> {
    let key = herald_pki::generate_key().unwrap();
    let csr = create_request(&node.parse().unwrap(), &[], &[], &key).unwrap();
    encode(&Map(vec![
        ("CSR".into(), csr),
        ("Datacenter".into(), "dc1".to_owned()),
        ("Token".into(), token.to_owned()),
    ]))
}

#[tokio::test]
async fn agent_gets_certificates_with_rising_indexes_for_its_own_node_only() {
    let mut fixture = Fixture::new().await.with_acls(crate::methods::fixture::RULE_PARSER);
    fixture.service.auto_encrypt = Some(Arc::new(settings()));
    // A cluster can store a CA only in a format that has one.
    let format = Format { kind: LATEST_KIND, release: "test".into() };
    let command = Command::new(1, [Operation::SetFormat(format)]);
    let context = RequestContext::default();
    let raft = &fixture.service.api.server().unwrap().raft;
    raft.propose(&context, command).await.unwrap();
    let rules = r#"node "a" { policy = "write" }"#;
    fixture.grant("agent", rules).await;

    for method in [AUTO_ENCRYPT_SIGN, SIGN] {
        let denied = fixture.call(method, &sign_request("b", "agent")).await;
        assert!(denied.unwrap_err().to_string().contains("node:write"));
    }
    let request = sign_request("a", "agent");
    let response = fixture.call(AUTO_ENCRYPT_SIGN, &request).await.unwrap();
    assert!(!String::from_utf8_lossy(&response).contains("PRIVATE KEY"));
    let first: Enrolment = from_msgpack(&response);
    let second: IssuedCertificate = from_msgpack(&fixture.call(SIGN, &request).await.unwrap());
    assert!(second.modify_index > first.certificate.modify_index);
    let id = format!("spiffe://{}/agent/client/dc/dc1/id/a", first.roots.trust_domain);
    assert_eq!(second.spiffe_id, id);

    // Issuing a certificate must not change the index of the roots, or it would wake every agent
    // that watches them.
    let roots: Roots = from_msgpack(&fixture.call(ROOTS, &request).await.unwrap());
    assert_eq!(roots, first.roots);
}

#[test]
fn root_is_described_as_by_consul() {
    let calls = recorded_calls("agent_connectca.json");
    let recorded: Roots = from_msgpack(&calls[0].response);
    let expected = &recorded.list[0];
    let root = AgentRoot { certificate: expected.certificate.clone(), ..AgentRoot::default() };
    let described =
        Root { name: expected.name.clone(), is_active: true, ..describe_root(&root).unwrap() };
    assert_eq!(&described, expected);
}

#[test]
fn root_without_a_key_is_replaced_and_stays_trusted_for_a_time() {
    let mut imported = update(&AgentCa::default(), Timestamp(1)).unwrap();
    imported.roots[0].key.clear();

    let replaced = update(&imported, Timestamp(1)).unwrap();
    assert!(active_signer(&replaced).is_some());
    assert_eq!(replaced.trust_domain, imported.trust_domain);
    assert_eq!(replaced.roots[1].certificate, imported.roots[0].certificate);

    // The root was replaced at the time 1.
    let end = 1 + REPLACED_ROOT_GRACE_MS;
    assert_eq!(update(&replaced, Timestamp(end - 1)).unwrap(), replaced);
    let pruned = update(&replaced, Timestamp(end)).unwrap();
    assert_eq!(pruned.roots, replaced.roots[..1]);

    // A later end of trust, as from a snapshot, is cut back to the grace period.
    let mut restored = replaced.clone();
    restored.roots[1].trusted_until = Some(Timestamp(u64::MAX));
    assert_eq!(update(&restored, Timestamp(1)).unwrap(), replaced);
}

#[test]
fn replaced_root_is_trusted_until_its_last_certificate_expires() {
    let mut authority = update(&AgentCa::default(), clock::timestamp()).unwrap();
    let key = herald_pki::generate_key().unwrap();
    let csr = create_request(&"a".parse().unwrap(), &[], &[], &key).unwrap();
    let request = SigningRequest::parse(&csr).unwrap();
    let realm = Realm { trust_domain: "trust.consul", datacenter: "dc1", dns_domain: "consul." };
    let signer = active_signer(&authority).unwrap();
    let chain = signer.sign(request, realm).unwrap().chain;
    let not_after = Summary::of(&chain).unwrap().not_after;

    // Without its key, the root gets replaced, and moves to the second position.
    authority.roots[0].key.clear();
    let replaced = update(&authority, clock::timestamp()).unwrap();

    assert!(replaced.roots[1].is_trusted(Timestamp(not_after.0 - 1)));
}
