//! `auto_encrypt`: client agents that get their certificates from the servers.

use herald_msgpack::Writer;
use herald_rpc::protocol;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::closed::{create, gossip_key};
use super::*;
use crate::acl;

/// Returns the flag that makes a client agent use `auto_encrypt` and trust `ca_file`.
fn client_flag(pki: &Pki, ca_file: &Path) -> String {
    pki.config_flag("c", &json!({"ca_file": ca_file, "auto_encrypt": {"tls": true}}))
}

#[tokio::test]
async fn certificate_from_one_server_works_with_all_but_only_for_a_client() {
    let pki = Pki::new().await;
    // Create a second server certificate, `dc1-server-consul-1`.
    pki.create("cert create -server").await;
    let mut settings = mutual();
    settings["auto_encrypt"] = json!({"allow_tls": true});
    let mut cluster = TestCluster::empty();
    for (number, stem) in [(1, SERVER), (2, "dc1-server-consul-1")] {
        let flag = pki.config_flag(stem, &pki.settings(stem, settings.clone()));
        cluster.add(number, &["-bootstrap-expect=2", &flag]);
    }

    let client = cluster.client_with("c", CLIENT_HOST, &[&client_flag(&pki, &pki.pem(CA))]);
    wait_for_write(&client).await;

    // With the client agent's certificate, a caller can make ordinary calls at either server, but
    // can neither take part in Raft nor manage the keyring. Without a certificate, it can do
    // nothing.
    let tls = caller(Some(data_file(&client, "auto-encrypt/agent.pem")));
    for server in &cluster.servers {
        call(server, Some(tls.clone()), "Status.Ping").await.unwrap();
        assert_raft_is_refused(server, &tls).await;
        let keys = call(server, Some(tls.clone()), "Internal.KeyringOperation").await;
        assert!(keys.unwrap_err().to_string().contains("verified certificate"));
        assert!(call(server, Some(caller(None)), "Status.Ping").await.is_err());
    }
}

/// Starts a server that signs certificates for client agents.
async fn start_signing_server(pki: &Pki) -> TestCluster {
    let mut settings = pki.settings(SERVER, mutual());
    settings["auto_encrypt"] = json!({"allow_tls": true});
    TestCluster::start_with(1, &[&pki.config_flag(SERVER, &settings)]).await
}

/// Calls `method` as a Consul agent without a certificate does, and returns the response as text.
async fn call_without_certificate(server: &Server, method: &str) -> String {
    let mut socket = TcpStream::connect((server.ip, SERVER_PORT)).await.unwrap();
    socket.write_u8(protocol::AUTO_ENCRYPT).await.unwrap();
    let mut connection = caller(None).connect(socket).await.unwrap();

    // A request is two msgpack maps: a header that names the method, and the method's arguments.
    let mut request = Vec::new();
    let mut writer = Writer::old_dialect(&mut request);
    writer.map(1);
    writer.string("ServiceMethod");
    writer.string(method);
    writer.map(1);
    writer.string("Datacenter");
    writer.string("dc1");
    connection.write_all(&request).await.unwrap();
    connection.flush().await.unwrap();

    // The server closes the connection after one call.
    let mut response = Vec::new();
    connection.read_to_end(&mut response).await.unwrap();
    String::from_utf8_lossy(&response).into_owned()
}

#[tokio::test]
async fn connection_for_consul_agents_without_a_certificate_serves_only_their_enrolment() {
    let pki = Pki::new().await;
    let cluster = start_signing_server(&pki).await;
    let server = &cluster.servers[0];

    for method in ["Status.Ping", "ConnectCA.Roots", "ConnectCA.Sign"] {
        let response = call_without_certificate(server, method).await;
        assert!(response.contains("serves only"), "{response}");
    }
    // This call reaches the method, which rejects it only because it has no certificate request.
    let response = call_without_certificate(server, "AutoEncrypt.Sign").await;
    assert!(response.contains("not a certificate request"), "{response}");
}

/// Waits until `client` has received at least `count` certificates in total.
async fn wait_for_certificates(client: &Server, count: usize) {
    let received = || client.log().matches("received this agent's certificate").count();
    wait_until(async || received() >= count).await;
}

#[tokio::test]
async fn certificate_is_renewed_when_the_ca_changes_and_when_it_is_refused() {
    let pki = Pki::new().await;
    let new = Pki::new().await;
    let mut cluster = start_signing_server(&pki).await;
    let old_ca = std::fs::read_to_string(pki.pem(CA)).unwrap();
    let new_ca = std::fs::read_to_string(new.pem(CA)).unwrap();
    let trusted = pki.directory.write("trusted.pem", &old_ca);
    // Replace the server's files without reloading it. The server must keep signing with the key
    // that it has loaded, or the client agent's first certificate would not work.
    pki.replace_server(&new, SERVER);
    let client = cluster.client_with("c", CLIENT_HOST, &[&client_flag(&pki, &trusted)]);
    wait_for_write(&client).await;

    // A change of the CAs that the client agent trusts makes it request a second certificate.
    std::fs::write(&trusted, old_ca + &new_ca).unwrap();
    client.put("/v1/agent/reload", &Value::Null).await.unwrap();
    wait_for_certificates(&client, 2).await;

    // Restart the server with only the new CA. This closes the connections that the old CA has
    // admitted, so the client agent's certificate is refused and must be renewed.
    cluster.servers[0].kill();
    std::fs::write(pki.pem(CA), new_ca).unwrap();
    cluster.servers[0].start();
    wait_for_write(&client).await;
}

#[tokio::test]
async fn certificate_is_renewed_before_that_of_its_server_expires() {
    let pki = Pki::new().await;
    let cluster = start_signing_server(&pki).await;
    let renew_server = async |valid_seconds| {
        pki.sign_for_period("next", -100, valid_seconds);
        pki.replace_server(&pki, "next");
        cluster.servers[0].put("/v1/agent/reload", &Value::Null).await.unwrap();
    };

    // The client agent's certificate is signed with the server's, which expires in 12 s.
    renew_server(12).await;
    let client = cluster.client_with("c", CLIENT_HOST, &[&client_flag(&pki, &pki.pem(CA))]);
    wait_for_certificates(&client, 1).await;

    // Only a certificate that was signed with the server's new one can last beyond `later`.
    renew_server(10_000).await;
    let expiry = r#"herald_tls_certificate_expiry_timestamp_seconds{protocol="rpc"}"#;
    let later = herald_runtime::clock::since_epoch().as_secs() + 5_000;
    wait_until(async || client.metric(expiry).await > Some(later)).await;
}

#[tokio::test]
async fn server_of_a_closed_cluster_signs_without_sending_its_key() {
    let cluster = create(&["-bootstrap", "-hcl=auto_encrypt { allow_tls = true }"]).await;
    let server = &cluster.servers[0];
    let pki = Pki::empty();
    let key = format!("-encrypt={}", gossip_key(server).await);
    let flag = client_flag(&pki, &data_file(server, "secure/ca.pem"));

    let client = cluster.client_with("c", CLIENT_HOST, &[&flag, &key]);
    wait_for_write(&client).await;

    // The file must hold the client agent's own key, and no other.
    let identity = std::fs::read_to_string(data_file(&client, "auto-encrypt/agent.pem")).unwrap();
    assert_eq!(identity.matches("BEGIN EC PRIVATE KEY").count(), 1);
}

#[tokio::test]
async fn both_logs_explain_why_no_certificate_is_issued() {
    let pki = Pki::new().await;
    let other = Pki::new().await;
    let flag = pki.config_flag("s", &pki.settings(SERVER, mutual()));
    let cluster = TestCluster::start_with(1, &[&flag]).await;
    let client = cluster.client_with("c", CLIENT_HOST, &[&client_flag(&pki, &pki.pem(CA))]);
    wait_for_log(&cluster.servers[0], "neither a join secret nor auto_encrypt.allow_tls").await;
    wait_for_log(&client, "cannot get a certificate, will retry: s1").await;
    drop((cluster, client));

    // The request carries a token, so it must not go to a server that cannot be verified.
    let cluster =
        TestCluster::start_with(1, &[&flag, "-hcl=auto_encrypt { allow_tls = true }"]).await;
    let client = cluster.client_with("c", CLIENT_HOST, &[&client_flag(&pki, &other.pem(CA))]);
    wait_for_log(&client, "s1: certificate is signed by an authority that is not trusted here")
        .await;
}

#[tokio::test]
async fn certificate_needs_a_token_that_may_write_the_node() {
    let pki = Pki::new().await;
    let mut settings = mutual();
    settings["auto_encrypt"] = json!({"allow_tls": true});
    let flag = pki.config_flag(SERVER, &pki.settings(SERVER, settings));
    let cluster = TestCluster::start_with(1, &[&flag, &acl::acl_flag("")]).await;
    let token = acl::grant(&cluster.servers[0], "node:write:c").await;
    let tls_flag = client_flag(&pki, &pki.pem(CA));
    let token_flag = format!(r#"-hcl=acl {{ tokens {{ agent = "{}" }} }}"#, token.secret);

    // Both agents have the same token, which may write only the node `c`.
    let own = cluster.client_with("c", CLIENT_HOST, &[&tls_flag, &token_flag]);
    let other = cluster.client_with("other", 8, &[&tls_flag, &token_flag]);

    wait_for_log(&own, "received this agent's certificate").await;
    wait_for_log(&other, "lacks permission 'node:write' on \"other\"").await;
    assert!(!other.log().contains("received this agent's certificate"));
}
