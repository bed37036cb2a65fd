//! TLS between agents: turning it on, renewing certificates, and settings that do not fit together.

use super::*;
use crate::support::cluster::SLOW_ELECTIONS;
use crate::support::load::Load;

/// Follows the steps of "Enabling TLS in a running cluster" in `docs/tls.md`. No lookup and no
/// write may fail. A client may retry a write at another agent only while its own is restarting.
#[tokio::test(flavor = "multi_thread")]
async fn three_rolling_restarts_enable_tls_under_load() {
    let pki = Pki::new().await;
    let flag = pki.config_flag("tls", &json!({}));
    let mut cluster = TestCluster::start_with(3, &[&flag, SLOW_ELECTIONS]).await;
    let load = Load::start_for_restarts(&cluster).await;

    let outgoing = json!({"verify_outgoing": true, "verify_server_hostname": true});
    // The three steps add the certificates, use TLS for outgoing connections, and require it for
    // incoming ones. `roll` restarts the agents one after the other.
    for step in [json!({}), outgoing, mutual()] {
        pki.config_flag("tls", &pki.settings(SERVER, step));
        load.roll(&mut cluster).await;
    }

    load.finish(&cluster).await;
    for server in &cluster.servers {
        assert!(!server.log().contains("cannot call the server"), "{}", server.log());
    }
}

/// Follows the steps of "Closing a running cluster" in `docs/closed-cluster.md`, with load on three
/// servers and a client agent. No lookup and no write may fail. A client may retry a write at
/// another agent only while its own is restarting.
#[tokio::test(flavor = "multi_thread")]
async fn open_cluster_is_closed_under_load() {
    let pki = Pki::new().await;
    let key = pki.directory.write("gossip.key", &herald(&["keygen"]).await.out);
    let flag = pki.config_flag(SERVER, &json!({}));
    let mut cluster = TestCluster::start_with(3, &[&flag, SLOW_ELECTIONS]).await;
    let client = cluster.client_with("c", CLIENT_HOST, &[&pki.config_flag(CLIENT, &json!({}))]);
    wait_for_write(&client).await;
    // Add the client agent to `servers`, at position 3, so that `load` uses and restarts it too.
    cluster.servers.push(client);
    let load = Load::start_for_restarts(&cluster).await;

    // The three steps add the gossip key and the certificates, use them for outgoing traffic, and
    // require them for incoming traffic.
    for mut step in [
        json!({"encrypt_verify_incoming": false, "encrypt_verify_outgoing": false}),
        json!({"encrypt_verify_incoming": false, "verify_server_hostname": true}),
        json!({"verify_server_hostname": true, "verify_incoming": true}),
    ] {
        assert!(run_at(&cluster.servers[3], "members").await.err.contains("This cluster is open"));
        step["encrypt"] = json!(format!("@{}", key.display()));
        for role in [SERVER, CLIENT] {
            pki.config_flag(role, &pki.settings(role, step.clone()));
        }
        load.roll(&mut cluster).await;
    }

    // `finish` compares the catalogs of all `servers`, and a client agent has none.
    let client = cluster.servers.pop().unwrap();
    load.finish(&cluster).await;
    wait_until(async || run_at(&client, "members").await.err.is_empty()).await;
    assert!(call(&cluster.servers[0], None, "Status.Ping").await.is_err());

    // An agent without the gossip key can no longer join.
    let stranger = cluster.client("stranger", 10);
    let join = format!("/v1/agent/join/{}", client.ip);
    wait_until(async || stranger.get("/v1/agent/self").await.is_ok()).await;
    assert!(stranger.put(&join, &Value::Null).await.is_err());
}

/// Follows the steps of "Replacing the CA" in `docs/tls.md`.
#[tokio::test(flavor = "multi_thread")]
async fn ca_and_certificates_are_replaced_under_load() {
    let pki = Pki::new().await;
    let new = Pki::new().await;
    let flag = pki.config_flag("tls", &pki.settings(SERVER, mutual()));
    let cluster = TestCluster::start_with(3, &[&flag]).await;
    let load = Load::start(&cluster).await;

    let read = |path| std::fs::read(path).unwrap();
    // The three steps trust both CAs, switch to the new certificate, and trust only the new CA.
    for files in [
        vec![(pki.pem(CA), [read(pki.pem(CA)), read(new.pem(CA))].concat())],
        vec![(pki.pem(SERVER), read(new.pem(SERVER))), (pki.key(SERVER), read(new.key(SERVER)))],
        vec![(pki.pem(CA), read(new.pem(CA)))],
    ] {
        for (path, content) in files {
            std::fs::write(path, content).unwrap();
        }
        for server in &cluster.servers {
            server.put("/v1/agent/reload", &Value::Null).await.unwrap();
        }
        load.wait_for_progress(&[0, 1, 2]).await;
    }
    assert_eq!(load.rejected(), 0);
    load.finish(&cluster).await;

    // Open connections keep working in any case, so only a new agent shows which files are in use.
    let new_flag = new.config_flag("c", &new.settings(CLIENT, mutual()));
    let client = cluster.client_with("c", CLIENT_HOST, &[&new_flag]);
    wait_for_write(&client).await;
}

#[tokio::test]
async fn both_logs_and_status_explain_a_mismatch() {
    let pki = Pki::new().await;
    let strict_server = pki.settings(SERVER, mutual());
    let strict_client = pki.settings(CLIENT, mutual());
    // The columns are the settings of the server and of the client agent, and what each then logs.
    for (server_settings, client_settings, server_says, client_says) in [
        (
            strict_server,
            json!({}),
            "it does not use TLS, which verify_incoming requires",
            "c cannot call the server s1: s1 requires TLS with a client certificate",
        ),
        (
            json!({}),
            strict_client,
            "it requests TLS, but this server has no cert_file and key_file",
            "c cannot call the server s1: c requires TLS (verify_outgoing), so s1 needs cert_file",
        ),
    ] {
        let cluster = TestCluster::start_with(1, &[&pki.config_flag("s", &server_settings)]).await;
        let client =
            cluster.client_with("c", CLIENT_HOST, &[&pki.config_flag("c", &client_settings)]);

        wait_for_log(&cluster.servers[0], server_says).await;
        wait_for_log(&client, client_says).await;
        // `herald status` exits with 2 (degraded) at the server, and with 1 at the client agent,
        // which cannot query a server.
        for (agent, code) in [(&cluster.servers[0], 2), (&client, 1)] {
            let finished = run_at(agent, "status").await;
            assert!(finished.code == code && finished.err.contains(client_says), "{finished:?}");
        }
    }
}
