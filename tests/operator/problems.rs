//! The problems of one agent, each with a real cause, as `herald status` shows them at another.
//! `tests/acl/problems.rs` has those of tokens.

use std::fs;

use serde_json::json;

use herald_testkit::Signal;

use super::*;
use crate::cli::{command, finish, program};
use crate::cluster::clock::{set_clock_offset, start_with_fake_clock};
use crate::support::cluster::TestCluster;

async fn wait_for_problem(observer: &Server, text: &str) {
    let status = wait_for_output(observer, "status", text).await;
    assert!(status.code >= 2 && status.out.contains("Fix: "), "{status:?}");
}

async fn wait_until_resolved(observer: &Server, text: &str) {
    wait_until(async || {
        let status = cli(observer, "status").await;
        status.code != 1 && !status.out.contains(text)
    })
    .await;
}

#[tokio::test]
async fn service_that_a_full_catalog_rejects_is_reported_even_without_a_leader() {
    let limit = "-hcl=limits { catalog_max_bytes = 20000 }";
    let mut cluster = TestCluster::start_with(2, &[limit]).await;
    let client = cluster.client("c1", 9);
    let tags: Vec<_> = (0..200).map(|number| format!("{number:0200}")).collect();
    let service = json!({"Name": "large", "Tags": tags});
    wait_until(async || client.put("/v1/agent/service/register", &service).await.is_ok()).await;

    let expected = "c1: the servers refuse service large";
    wait_for_problem(&cluster.servers[0], expected).await;
    wait_for_output(&cluster.servers[0], "explain large.service.consul", expected).await;

    cluster.servers[1].kill();
    wait_for_output(&cluster.servers[0], "status", "No leader").await;
    wait_for_problem(&cluster.servers[0], expected).await;
}

#[tokio::test]
async fn agent_whose_name_is_taken_is_reported() {
    let cluster = TestCluster::start(1).await;
    let owner = cluster.client("c1", 9);
    register_at(&owner, &json!({"Name": "web"})).await;

    let _namesake = cluster.client_with("c1", 10, &["-hcl=gossip = false"]);

    wait_for_problem(&owner, "c1: the servers refuse all its entries").await;
}

#[tokio::test]
async fn failing_backup_is_reported_until_one_succeeds() {
    let mut cluster = TestCluster::empty();
    let schedule = r#"-hcl=snapshots { dir = "backups" interval = "500ms" }"#;
    let mut server = cluster.prepare("s1", 1, &["-bootstrap", schedule]);
    let obstacle = server.directory.write("backups", "");
    server.start();
    cluster.servers.push(server);
    let client = cluster.client("c1", 9);

    wait_for_problem(&client, "s1: cannot save a snapshot").await;
    fs::remove_file(obstacle).unwrap();
    wait_until_resolved(&client, "s1: cannot save a snapshot").await;
}

#[tokio::test]
#[ignore = "needs libfaketime"]
async fn clock_and_certificate_of_a_client_agent_are_reported() {
    let cluster = TestCluster::start(1).await;
    let server = &cluster.servers[0];
    let tls = r#"-hcl=ports { https = 8501 } tls { https { cert_file = "dc1-client-consul-0.pem" key_file = "dc1-client-consul-0-key.pem" } }"#;
    let mut client = cluster.client("c1", 9);
    client.kill();
    client.add_flag(tls);
    for arguments in
        [&["tls", "ca", "create"][..], &["tls", "cert", "create", "-client", "-days=5"]]
    {
        let mut create = command(program(), arguments);
        create.current_dir(&client.directory.0);
        assert_eq!(finish(create).await.code, 0);
    }
    start_with_fake_clock(&mut client);
    // The next comparison of clocks that agree is minutes away, so start with the offset.
    client.kill();
    set_clock_offset(&client, "+60");
    client.start();

    let status = wait_for_output(server, "status", "c1: its clock is 60 s ahead of").await;
    // A short life alone is no problem.
    assert!(!status.out.contains("certificate"), "{status:?}");

    set_clock_offset(&client, "+115h");
    wait_for_problem(server, "c1: its certificate for https expires at ").await;
    set_clock_offset(&client, "+6d");
    wait_for_problem(server, "c1: its certificate for https has expired").await;
    set_clock_offset(&client, "+0");
    wait_until_resolved(server, "c1: ").await;

    let key_file = file(&client, "dc1-client-consul-0-key.pem");
    let key = fs::read(&key_file).unwrap();
    fs::write(&key_file, "").unwrap();
    wait_for_problem(server, "c1: cannot load the changed TLS files for https").await;
    fs::write(&key_file, key).unwrap();
    wait_until_resolved(server, "c1: ").await;
}

#[tokio::test]
async fn server_that_does_not_respond_is_not_taken_for_one_without_problems() {
    let cluster = TestCluster::with_slow_suspicion().await;
    let leader = cluster.wait_for_leader().await;

    cluster.servers[(leader + 1) % 3].signal(Signal::SIGSTOP);

    let status =
        wait_for_output(&cluster.servers[leader], "status", "problems may be missing").await;
    assert!(status.code >= 2, "{status:?}");
}
