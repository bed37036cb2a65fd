//! What a caller cannot do in a closed cluster with only the gossip key, a client's join secret, a
//! client's certificate, or a certificate that is not valid. A closed cluster admits a new agent
//! only if the agent has a join secret.

use rcgen::CertificateParams;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use herald_pki::enrolment::{Credential, enrol};
use herald_pki::{Authority, Store};
use herald_rpc::protocol;

use super::closed::{assert_refused, create, gossip_key, manage, secret, secret_flag};
use super::*;

#[tokio::test]
async fn gossip_key_opens_no_call() {
    let cluster = create(&["-bootstrap"]).await;
    let server = &cluster.servers[0];
    let key = format!("-encrypt={}", gossip_key(server).await);
    let client = cluster.client_with("c", CLIENT_HOST, &[&key]);
    wait_for_log(server, "that agent needs the join secret").await;
    wait_for_log(&client, "c cannot call the server s1").await;
    assert!(client.get("/v1/catalog/nodes").await.is_err());
    assert!(
        manage(server, "rotate gossip-key").await.err.contains("do not get the new keys: dc1/c")
    );
    let anonymous = caller(None);
    assert!(call(server, Some(anonymous.clone()), "Status.Ping").await.is_err());

    // An agent gets its certificate over a connection for enrolment, which therefore needs none. So
    // no other protocol may be spoken over that connection.
    let address = (server.ip, SERVER_PORT).into();
    let refused = r#"herald_rpc_connections_rejected_total{reason="protocol_byte"}"#;
    let inner_protocols = [protocol::RPC, protocol::MUX, protocol::RAFT, protocol::SNAPSHOT];
    for (attempt, inner) in (1..).zip(inner_protocols) {
        let mut socket = TcpStream::connect(address).await.unwrap();
        socket.write_u8(protocol::ENROLMENT).await.unwrap();
        let mut connection = anonymous.connect(socket).await.unwrap();
        connection.write_u8(inner).await.unwrap();
        assert!(connection.read_u8().await.is_err());
        wait_until(async || server.metric(refused).await == Some(attempt)).await;
    }

    // Enrolment itself fails too. `Token(None)` asks anonymously for a certificate of
    // `auto_encrypt`.
    let directory = Directory::new();
    let store = Store::new(directory.0.clone());
    let result = enrol(address, &anonymous, "c", Credential::Token(None), store).await;
    assert!(result.unwrap_err().to_string().contains("auto_encrypt.allow_tls"));
}

#[tokio::test]
async fn secret_for_clients_makes_no_server() {
    let cluster = create(&["-bootstrap"]).await;
    let pki = Pki::empty();
    let server = &cluster.servers[0];
    let client_secret = secret(server, "client");
    // Servers go by the role with which a secret was created.
    let relabelled = secret_flag(&pki.directory, &client_secret.replace(".client.", ".server."));
    let mut applicant = cluster.prepare("applicant", 2, &[&relabelled]);
    applicant.start();
    assert_refused(&mut applicant, "is not valid").await;

    let client =
        cluster.client_with("c", CLIENT_HOST, &[&secret_flag(&pki.directory, &client_secret)]);
    wait_for_write(&client).await;
    let identity = data_file(&client, "secure/agent.pem");
    let tls = caller(Some(identity.clone()));
    call(server, Some(tls.clone()), "Status.Ping").await.unwrap();
    assert_raft_is_refused(server, &tls).await;

    // Start a server with everything that a client agent holds. The settings omit
    // `verify_outgoing`, with which this impostor would refuse its own certificate and not start.
    let key = gossip_key(server).await;
    let settings = json!({"ca_file": data_file(&client, "secure/ca.pem"), "cert_file": identity,
        "key_file": identity, "encrypt": key});
    let mut impostor = cluster.prepare("impostor", 3, &[&pki.config_flag("i", &settings)]);
    impostor.start();
    wait_for_log(server, "impostor is not added").await;
    let configuration = server.get("/v1/operator/raft/configuration").await.unwrap();
    assert_eq!(configuration["Servers"].as_array().unwrap().len(), 1);
    assert_eq!(server.addresses("consul").await, [server.ip.to_string()]);

    // Even with no other server left, the client agent sends the impostor no call, and so no token.
    drop(cluster);
    wait_until(async || {
        let error = client.get("/v1/catalog/nodes?stale&token=t").await.unwrap_err();
        error.to_string().contains("invalid peer certificate")
    })
    .await;
    assert_eq!(impostor.metric("herald_rpc_calls_total").await, Some(0));
}

/// Creates the client certificates `self-signed` and `expired`.
fn create_invalid_certificates(pki: &Pki) {
    let key = herald_pki::generate_key().unwrap();
    let mut params = CertificateParams::new(["client.dc1.consul".to_owned()]).unwrap();
    let self_signed = params.self_signed(&key).unwrap();
    params.not_after = rcgen::date_time_ymd(2_001, 1, 1);
    let authority = Authority::read(&pki.pem(CA), &pki.key(CA)).unwrap();
    let expired = authority.sign(&params, &key).unwrap();
    for (stem, certificate) in [("self-signed", self_signed), ("expired", expired)] {
        std::fs::write(pki.pem(stem), certificate.pem()).unwrap();
        std::fs::write(pki.key(stem), key.serialize_pem()).unwrap();
    }
}

#[tokio::test]
async fn invalid_certificates_are_refused_with_the_reason() {
    let pki = Pki::new().await;
    let other = Pki::new().await;
    let server_flag = pki.config_flag("s", &pki.settings(SERVER, mutual()));
    let cluster = TestCluster::start_with(1, &[&server_flag]).await;
    let server = &cluster.servers[0];
    create_invalid_certificates(&pki);

    // The client agents run without `verify_incoming`, with which most of them would refuse their
    // own certificates.
    let outgoing = || json!({"verify_server_hostname": true});
    // This agent trusts the cluster's CA, but has a certificate from another CA.
    let mut foreign = other.settings(CLIENT, outgoing());
    foreign["ca_file"] = json!(pki.pem(CA));
    let not_trusted = "certificate is signed by an authority that is not trusted here";
    for (host, settings, reason) in [
        (10, pki.settings("expired", outgoing()), "invalid peer certificate: certificate expired"),
        (11, pki.settings("self-signed", outgoing()), not_trusted),
        (12, foreign, not_trusted),
    ] {
        let flag = pki.config_flag("c", &settings);
        let client = cluster.client_with(&format!("c{host}"), host, &[&flag]);
        let refusal = format!("from {}: the TLS handshake failed: {reason}", client.ip);
        wait_for_log(server, &refusal).await;
        assert!(client.get("/v1/catalog/nodes").await.is_err());
        wait_for_log(&client, "peers would reject").await;
    }

    // A client agent in another domain expects another name in the server's certificate.
    let flag = pki.config_flag("c", &pki.settings(CLIENT, mutual()));
    let client = cluster.client_with("c", CLIENT_HOST, &[&flag, "-domain=other"]);
    wait_for_log(&client, r#"certificate not valid for name "server.dc1.other""#).await;

    // A valid client certificate does not admit its holder to Raft.
    let certificate = std::fs::read_to_string(pki.pem(CLIENT)).unwrap();
    let key = std::fs::read_to_string(pki.key(CLIENT)).unwrap();
    let identity = pki.directory.write("both.pem", &format!("{certificate}{key}"));
    assert_raft_is_refused(server, &caller(Some(identity))).await;
    let refusal =
        "may not take part in Raft: invalid peer certificate: certificate not valid for name";
    wait_for_log(server, refusal).await;
}
