//! Servers that lose their Raft log, and recoveries from a lost quorum. The cluster is closed, so
//! agents need a join secret, and its ACLs deny by default.

use std::fs;

use super::closed::{create, secret, secret_flag};
use super::*;
use crate::acl::{ROOT, acl_flag};
use crate::cli::herald_with;

/// Three servers and a client agent.
struct Agents {
    cluster: TestCluster,
    client: Server,
    /// Holds the files with the join secrets, which the agents' flags name.
    secrets: Directory,
}

/// Starts the agents, and writes `old` to the key `cluster`.
async fn start() -> Agents {
    let acl = acl_flag("");
    let mut cluster = create(&["-bootstrap-expect=3", &acl]).await;
    let secrets = Directory::new();
    let server_secret = secret_flag(&secrets, &secret(&cluster.servers[0], "server"));
    let client_secret = secret_flag(&secrets, &secret(&cluster.servers[0], "client"));
    for number in [2, 3] {
        cluster.add(number, &["-bootstrap-expect=3", &acl, &server_secret]);
    }
    let client = cluster.client_with("c1", CLIENT_HOST, &[&acl, &client_secret]);

    write(&client, "old").await;
    for server in &cluster.servers {
        wait_for_output(server, "kv get -stale cluster", "old").await;
    }
    Agents { cluster, client, secrets }
}

/// Runs a command against `agent`. An empty `token` makes the request anonymous.
async fn cli(agent: &Server, token: &str, line: &str) -> Finished {
    let address = format!("{}:8500", agent.client);
    let environment = [("CONSUL_HTTP_ADDR", &*address), ("CONSUL_HTTP_TOKEN", token)];
    let arguments: Vec<_> = line.split_whitespace().collect();
    herald_with(&environment, &arguments).await
}

/// Writes `value` to the key `cluster`, retrying until the write succeeds.
async fn write(agent: &Server, value: &str) {
    let line = format!("kv put cluster {value}");
    wait_until(async || cli(agent, ROOT, &line).await.code == 0).await;
}

async fn wait_for_output(agent: &Server, line: &str, text: &str) {
    wait_until(async || cli(agent, ROOT, line).await.out.contains(text)).await;
}

#[tokio::test]
async fn server_that_lost_its_log_counts_only_after_a_majority_has_admitted_it() {
    // `_secrets` keeps the files that the agents read when they restart.
    let Agents { mut cluster, client, secrets: _secrets } = start().await;
    cluster.servers[1].kill();
    cluster.servers[2].kill();
    fs::remove_dir_all(data_file(&cluster.servers[2], "raft")).unwrap();

    cluster.servers[2].start();

    // s1 and s3 are running, but s3 has lost its log and does not count towards the quorum.
    assert_ne!(cli(&client, ROOT, "kv put cluster lost").await.code, 0);

    // s1 and s2 are a majority, which admits s3 again.
    cluster.servers[1].start();
    write(&client, "admitted").await;
    wait_for_output(&cluster.servers[2], "kv get -stale cluster", "admitted").await;

    // Now s1 and s3 form a quorum.
    cluster.servers[1].kill();
    write(&client, "new").await;
}

#[tokio::test]
async fn majority_that_a_recovery_has_left_out_stands_down() {
    let Agents { mut cluster, client, secrets: _secrets } = start().await;
    cluster.servers.iter_mut().for_each(Server::kill);
    let mut left_out = cluster.servers.split_off(1);

    // Recover the cluster from s1 alone, by listing only s1 in `peers.json`.
    let survivor = &mut cluster.servers[0];
    let id = fs::read_to_string(data_file(survivor, "node-id")).unwrap();
    let peers = json!([{"id": id.trim(), "address": format!("{}:8300", survivor.ip)}]);
    fs::write(data_file(survivor, "raft/peers.json"), peers.to_string()).unwrap();
    survivor.start();
    write(&client, "new").await;

    // s2 and s3 are a majority of the old cluster. They must stand down, which means that they stop
    // Raft, so that no read returns the old value.
    left_out.iter_mut().for_each(Server::start);

    for server in &left_out {
        wait_for_log(server, "To undo the recovery").await;
    }
    wait_for_output(&client, "status", "Left out:").await;
    let without_token = cli(&client, "", "status").await;
    assert!(!without_token.out.contains("Left out:"), "{without_token:?}");
    for mode in ["", "-stale"].repeat(5) {
        let read = cli(&client, ROOT, &format!("kv get {mode} cluster")).await;
        assert_eq!(read.out, "new\n");
    }
}
