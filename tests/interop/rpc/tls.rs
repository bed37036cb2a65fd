//! TLS and gossip encryption between a Consul client agent and a herald server.
//!
//! `pair_with` starts the herald server `h` (`pair.server`) and the Consul client agent `c`
//! (`pair.agent`), each with extra configuration. It waits until the agent has synced its node
//! metadata, `rack: r1`. `joined_pair` does the same without waiting for that sync.

use std::path::PathBuf;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use serde_json::json;

use herald_testkit::Directory;

use super::{Pair, joined_pair, pair_with, wait_within};

/// A certificate authority that writes its certificates to files.
struct TestCa {
    directory: Directory,
    issuer: CertifiedIssuer<'static, KeyPair>,
}

impl TestCa {
    fn new() -> Self {
        let mut parameters = CertificateParams::default();
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        parameters.distinguished_name.push(DnType::CommonName, "authority of a test");
        let key = KeyPair::generate().unwrap();
        let issuer = CertifiedIssuer::self_signed(parameters, key).unwrap();
        let directory = Directory::new();
        directory.write("ca.pem", &issuer.pem());
        Self { directory, issuer }
    }

    fn ca_file(&self) -> PathBuf {
        self.directory.0.join("ca.pem")
    }

    /// Signs a certificate for `name`, and returns the paths of the certificate and its key.
    fn sign(&self, name: &str) -> [PathBuf; 2] {
        let key = KeyPair::generate().unwrap();
        let parameters = CertificateParams::new([name.to_owned()]).unwrap();
        let certificate = parameters.signed_by(&key, &self.issuer).unwrap();
        [
            self.directory.write(&format!("{name}.pem"), &certificate.pem()),
            self.directory.write(&format!("{name}.key"), &key.serialize_pem()),
        ]
    }
}

/// Asserts that discovery works between the agent and its server.
async fn assert_discovery_works(pair: &Pair) {
    pair.register(json!({"Name": "web", "Port": 80, "Address": "10.1.0.1"})).await;
    pair.wait_for_records("web.service.consul A", &["10.1.0.1"]).await;
    assert_eq!(pair.wait_for_same_response("/v1/health/service/web").await.status, 200);
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn mutual_tls_works() {
    let authority = TestCa::new();
    let [certificate, key] = authority.sign("server.dc1.consul");
    let ca = authority.ca_file();
    let server = json!({"cert_file": certificate, "key_file": key, "ca_file": ca,
        "verify_incoming": true, "verify_outgoing": true});
    let [certificate, key] = authority.sign("c");
    let agent = json!({"cert_file": certificate, "key_file": key, "ca_file": ca,
        "verify_outgoing": true, "verify_server_hostname": true});

    let pair = pair_with(server, agent).await;
    assert_discovery_works(&pair).await;

    let body = pair.agent.get("/v1/agent/members").await.json();
    let members = body.as_array().unwrap();
    let server_member = members.iter().find(|member| member["Name"] == "h").unwrap();
    assert_eq!(server_member["Tags"]["use_tls"], "1");
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn agent_needs_no_certificate_without_verify_incoming() {
    let authority = TestCa::new();
    let [certificate, key] = authority.sign("server.dc1.consul");
    let ca = authority.ca_file();
    let server = json!({"cert_file": certificate, "key_file": key, "ca_file": ca});
    let agent = json!({"ca_file": ca, "verify_outgoing": true});
    let pair = pair_with(server, agent).await;
    assert_discovery_works(&pair).await;
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn key_rotation_on_the_server_reaches_the_agent() {
    let key = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=";
    let encrypted = json!({"encrypt": key});
    let pair = pair_with(encrypted.clone(), encrypted).await;
    assert_discovery_works(&pair).await;

    let new_key = "mP9wcGQXNFzUmqQAYyWnGWDFBxSQOgeAgBJHbbmnjgI=";
    // After each step, `keys` maps each key to the number of members that have it.
    for (flag, argument, keys) in [
        ("-install", new_key, json!({key: 2, new_key: 2})),
        ("-use", new_key, json!({key: 2, new_key: 2})),
        ("-remove", key, json!({new_key: 2})),
    ] {
        let finished = pair.server.run(&["keyring", flag, argument]).await;
        assert_eq!(finished.code, 0, "{flag}: {}{}", finished.out, finished.err);

        let body = pair.server.get("/v1/operator/keyring").await.json();
        let keyrings = body.as_array().unwrap();
        let lan_keyring = keyrings.iter().find(|keyring| keyring["WAN"] == false).unwrap();
        assert_eq!(lan_keyring["NumNodes"], 2);
        assert_eq!(lan_keyring["Keys"], keys);
    }

    // A client agent does not forward keyring operations.
    let rejected = pair.agent.get("/v1/operator/keyring").await;
    let expected = "keyring operations must run against a server node";
    assert_eq!((rejected.status, rejected.text().as_str()), (500, expected));

    // The agent still reaches the server after the rotation.
    pair.put_ok("/v1/agent/service/deregister/web").await;
    pair.wait_for_records("web.service.consul A", &[]).await;
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn plaintext_agent_is_rejected_when_tls_is_required() {
    let authority = TestCa::new();
    let [certificate, key] = authority.sign("server.dc1.consul");
    let ca = authority.ca_file();
    let server = json!({"cert_file": certificate, "key_file": key, "ca_file": ca,
        "verify_incoming": true});
    let pair = joined_pair(server, json!({})).await;

    let reply = pair.agent.get("/v1/catalog/nodes").await;
    assert_eq!(reply.status, 500, "{}", reply.text());
    assert!(reply.text().contains("rpc error"), "{}", reply.text());

    // Gossip needs no TLS, so the agent is still a member, and the server adds a catalog node for
    // it. That node lacks the metadata `rack: r1`, which the agent can sync only over RPC.
    wait_within(10, "the agent is a node", async || pair.server.has_node("c").await).await;
    let node = pair.server.get("/v1/catalog/node/c").await.json();
    assert_ne!(node["Node"]["Meta"]["rack"], "r1");
}
