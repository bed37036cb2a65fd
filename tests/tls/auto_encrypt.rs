//! `auto_encrypt`: client agents that get their certificates from the servers.

use super::closed::{create, join_secret};
use super::*;
use crate::acl;

fn client_flag(pki: &Pki, ca_file: &std::path::Path) -> String {
    pki.config_flag(
        "c",
        &json!({"ca_file": ca_file, "auto_encrypt": {"tls": true}}),
    )
}

#[tokio::test]
async fn certificate_from_one_server_works_with_all_but_only_for_a_client() {
    let pki = Pki::new().await;
    pki.create("cert create -server").await;
    let mut settings = mutual();
    settings["auto_encrypt"] = json!({"allow_tls": true});
    let mut cluster = TestCluster::empty();
    for (number, stem) in [(1, SERVER), (2, "dc1-server-consul-1")] {
        let flag = pki.config_flag(stem, &pki.settings(stem, settings.clone()));
        cluster.add(number, &["-bootstrap-expect=2", &flag]);
    }
    let client = cluster.client_with("c", 9, &[&client_flag(&pki, &pki.pem(CA))]);
    wait_for_write(&client).await;
    let tls = caller(Some(data_file(&client, "auto-encrypt/agent.pem")));
    for server in &cluster.servers {
        call(server, Some(tls.clone()), "Status.Ping")
            .await
            .unwrap();
        assert_raft_is_refused(server, &tls).await;
        let keys = call(server, Some(tls.clone()), "Internal.KeyringOperation").await;
        assert!(
            keys.unwrap_err()
                .to_string()
                .contains("verified certificate")
        );
        assert!(
            call(server, Some(caller(None)), "Status.Ping")
                .await
                .is_err()
        );
    }
}

#[tokio::test]
async fn server_of_a_closed_cluster_signs_without_sending_its_key() {
    let cluster = create(&["-bootstrap", "-hcl=auto_encrypt { allow_tls = true }"]).await;
    let (server, pki) = (&cluster.servers[0], Pki(Directory::new()));
    let key = format!(
        "-encrypt={}",
        join_secret(server, &["-gossip-key"]).await.out.trim()
    );
    let flag = client_flag(&pki, &data_file(server, "secure/ca.pem"));
    let client = cluster.client_with("c", 9, &[&flag, &key]);
    wait_for_write(&client).await;
    let identity = std::fs::read_to_string(data_file(&client, "auto-encrypt/agent.pem")).unwrap();
    assert_eq!(identity.matches("BEGIN EC PRIVATE KEY").count(), 1);
}

#[tokio::test]
async fn both_logs_explain_why_no_certificate_is_issued() {
    let (pki, other) = (Pki::new().await, Pki::new().await);
    let flag = pki.config_flag("s", &pki.settings(SERVER, mutual()));
    let cluster = TestCluster::start_with(1, &[&flag]).await;
    let client = cluster.client_with("c", 9, &[&client_flag(&pki, &pki.pem(CA))]);
    wait_for_log(
        &cluster.servers[0],
        "neither a join secret nor auto_encrypt.allow_tls",
    )
    .await;
    wait_for_log(&client, "cannot get a certificate, will retry: s1").await;
    drop((cluster, client));

    // The request carries a token, so it must not go to a server that cannot be verified.
    let cluster =
        TestCluster::start_with(1, &[&flag, "-hcl=auto_encrypt { allow_tls = true }"]).await;
    let client = cluster.client_with("c", 9, &[&client_flag(&pki, &other.pem(CA))]);
    wait_for_log(
        &client,
        "s1: certificate is signed by an authority that is not trusted here",
    )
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
    let flags = [
        client_flag(&pki, &pki.pem(CA)),
        format!(r#"-hcl=acl {{ tokens {{ agent = "{}" }} }}"#, token.secret),
    ];
    let start = |name, number| cluster.client_with(name, number, &[&flags[0], &flags[1]]);
    let (own, other) = (start("c", 9), start("other", 8));
    wait_for_log(&own, "received this agent's certificate").await;
    wait_for_log(&other, "lacks permission 'node:write' on \"other\"").await;
    assert!(!other.log().contains("received this agent's certificate"));
}
