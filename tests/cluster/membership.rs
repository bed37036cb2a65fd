//! Membership changes: servers that are removed, change address, or are rebuilt.

use std::net::Ipv4Addr;

use serde_json::{Value, json};

use herald_http_client::Method;

use super::FAILED;
use crate::support::cluster::{Server, TestCluster, wait_until};
use crate::support::load::Load;
use crate::support::loopback;

const WEB: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);

/// Returns the ID of the server called `name` in the Raft configuration that `server` reports, or
/// `None` unless exactly one server has that name.
async fn id_of(server: &Server, name: &str) -> Option<String> {
    let configuration = server.get("/v1/operator/raft/configuration").await.ok()?;
    let servers = configuration["Servers"].as_array()?;
    let named: Vec<_> = servers.iter().filter(|server| server["Node"] == name).collect();
    let [only] = named[..] else {
        return None;
    };
    only["ID"].as_str().map(str::to_owned)
}

#[tokio::test]
async fn rebuilt_server_replaces_its_old_identity() {
    let mut cluster = TestCluster::start(3).await;
    // `Load` writes and reads in the background, and checks in `finish` that nothing was lost.
    // `wait_for_progress` waits until the servers at the given positions in `cluster.servers` have
    // acknowledged more writes.
    let load = Load::start(&cluster).await;
    cluster.servers[0].register("web", WEB).await.unwrap();
    cluster.wait_for_voters(&["s1", "s2", "s3"]).await;
    let old_id = id_of(&cluster.servers[0], "s3").await;
    let old_service = json!({"Name": "old", "Port": 80});
    let path = "/v1/agent/service/register";
    cluster.servers[2].put(path, &old_service).await.unwrap();
    let ip = cluster.servers[2].ip;
    cluster.wait_for_addresses("old", &[ip]).await;

    let mut lost = cluster.servers.pop().expect("the cluster has three servers");
    lost.kill();
    // Start a replacement with the same name and address, but an empty disk.
    cluster.add(3, &["-bootstrap-expect=3"]);
    wait_until(async || {
        let current_id = id_of(&cluster.servers[0], "s3").await;
        current_id.is_some() && current_id != old_id
    })
    .await;
    cluster.wait_for_voters(&["s1", "s2", "s3"]).await;
    cluster.wait_for_addresses("web", &[WEB]).await;

    // The old machine's services are gone, and the new one can register its own.
    cluster.wait_for_addresses("old", &[]).await;
    let new_service = json!({"Name": "new", "Port": 80});
    cluster.servers[2].put(path, &new_service).await.unwrap();
    cluster.wait_for_addresses("new", &[ip]).await;
    cluster.wait_for_leader().await;
    load.wait_for_progress(&[0, 1]).await;

    // The new server's vote counts: the cluster survives the loss of another server.
    cluster.servers[0].kill();
    let leader = cluster.wait_for_leader().await;
    cluster.servers[leader].register("more", WEB).await.unwrap();
    cluster.wait_for_addresses("more", &[WEB]).await;
    load.wait_for_progress(&[1]).await;
    load.finish(&cluster).await;
}

#[tokio::test]
async fn cluster_survives_a_failure_after_replacing_a_server() {
    let mut cluster = TestCluster::start(3).await;
    cluster.servers[0].register("web", WEB).await.unwrap();
    cluster.wait_for_voters(&["s1", "s2", "s3"]).await;

    cluster.servers[2].kill();
    cluster.add(4, &[]);
    // The dead server is removed from the Raft configuration when the new one is promoted to voter.
    cluster.wait_for_voters(&["s1", "s2", "s4"]).await;

    cluster.servers[0].kill();
    let leader = cluster.wait_for_leader().await;
    cluster.servers[leader].register("more", WEB).await.unwrap();
    cluster.wait_for_addresses("web", &[WEB]).await;
    cluster.wait_for_addresses("more", &[WEB]).await;
}

#[tokio::test]
async fn five_servers_survive_three_successive_failures() {
    let mut cluster = TestCluster::start(5).await;
    cluster.wait_for_voters(&["s1", "s2", "s3", "s4", "s5"]).await;
    let mut voters: Vec<_> = (1..=5).map(|number| format!("s{number}")).collect();
    for death in 1..=3 {
        // Kill the leader, which is the hardest case.
        let leader = cluster.wait_for_leader().await;
        cluster.servers[leader].kill();
        let name = cluster.servers[leader].name.clone();
        if death == 2 {
            // The number of voters stays odd. So the first dead server remains a voter, and is
            // removed together with the second. The third dead server remains a voter again.
            let running = cluster.running().map(|server| server.name.clone());
            voters = running.collect();
        }

        let names: Vec<_> = voters.iter().map(String::as_str).collect();
        cluster.wait_for_leader().await;
        cluster.wait_for_voters(&names).await;

        let leader = cluster.wait_for_leader().await;
        let service = format!("without-{name}");
        cluster.servers[leader].register(&service, WEB).await.unwrap();
        cluster.wait_for_addresses(&service, &[WEB]).await;
    }
}

/// Runs `herald operator raft recover` on the server's data directory, with a `-keep` flag for each
/// ID in `keep`. Returns the command's stdout followed by its stderr.
fn recover(server: &Server, keep: &[&str]) -> String {
    let data = server.directory.0.join("data");
    let output = std::process::Command::new(env!("CARGO_BIN_EXE_herald"))
        .args(["operator", "raft", "recover", "-data-dir"])
        .arg(data)
        .args(keep.iter().map(|id| format!("-keep={id}")))
        .output()
        .unwrap();
    let text = [output.stdout, output.stderr].concat();
    String::from_utf8(text).unwrap()
}

#[tokio::test]
async fn cluster_without_quorum_recovers_from_one_server() {
    let mut cluster = TestCluster::start(3).await;
    cluster.servers[0].register("web", WEB).await.unwrap();
    cluster.wait_for_addresses("web", &[WEB]).await;
    let survivor_id = id_of(&cluster.servers[0], "s1").await.unwrap();
    let output = recover(&cluster.servers[0], &[&survivor_id]);
    assert!(output.contains("is running: stop it first"), "{output}");

    for server in &mut cluster.servers {
        server.kill();
    }
    // The third server never comes back.
    cluster.servers.pop();
    let survivor_output = recover(&cluster.servers[0], &[&survivor_id]);
    assert!(survivor_output.contains("s1 will continue alone"), "{survivor_output}");
    let joiner_output = recover(&cluster.servers[1], &[&survivor_id]);
    assert!(joiner_output.contains("will join the cluster of"), "{joiner_output}");

    for server in &mut cluster.servers {
        server.start();
    }
    cluster.wait_for_leader().await;
    cluster.servers[0].register("more", WEB).await.unwrap();
    cluster.wait_for_addresses("web", &[WEB]).await;
    cluster.wait_for_addresses("more", &[WEB]).await;

    cluster.add(4, &[]);
    cluster.wait_for_voters(&["s1", "s2", "s4"]).await;
}

#[tokio::test]
async fn recovery_changes_nothing_if_the_server_to_keep_is_unknown_or_several_are_given() {
    let mut cluster = TestCluster::start(1).await;
    cluster.servers[0].register("web", WEB).await.unwrap();
    let own_id = id_of(&cluster.servers[0], "s1").await.unwrap();
    cluster.servers[0].kill();

    let unknown = "11111111-2222-3333-4444-555555555555";
    let rejected = recover(&cluster.servers[0], &[unknown]);
    let text = format!("no server {unknown} is in this server's cluster: nothing was changed");
    assert!(rejected.contains(&text), "{rejected}");
    let rejected = recover(&cluster.servers[0], &[&own_id, unknown]);
    assert!(rejected.contains("-keep takes one server"), "{rejected}");

    // The server restarts as if no recovery had been attempted.
    cluster.servers[0].start();
    cluster.wait_for_leader().await;
    cluster.wait_for_addresses("web", &[WEB]).await;
}

#[tokio::test]
async fn server_that_changes_address_is_updated_in_raft() {
    let mut cluster = TestCluster::start(3).await;
    let load = Load::start(&cluster).await;
    cluster.servers[0].register("web", WEB).await.unwrap();

    cluster.servers[2].kill();
    let new_ip = loopback(33);
    cluster.servers[2].start_at(new_ip);

    let moved = ("s3".to_owned(), format!("{new_ip}:8300"));
    wait_until(async || {
        for server in &cluster.servers {
            if !server.voters().await.contains(&moved) {
                return false;
            }
        }
        true
    })
    .await;
    cluster.wait_for_leader().await;
    cluster.servers[2].register("moved", WEB).await.unwrap();
    cluster.wait_for_addresses("web", &[WEB]).await;
    cluster.wait_for_addresses("moved", &[WEB]).await;
    // The load generator still uses the third server's old address, so only the first two make
    // progress.
    load.wait_for_progress(&[0, 1]).await;
    load.finish(&cluster).await;
}

#[tokio::test]
async fn servers_that_all_return_at_other_addresses_find_each_other() {
    let mut cluster = TestCluster::start(3).await;
    cluster.servers[0].register("web", WEB).await.unwrap();
    cluster.wait_for_addresses("web", &[WEB]).await;

    for server in &mut cluster.servers {
        server.kill();
    }
    // The Raft log has none of the new addresses, and there is no leader that could record them.
    let new_ips: Vec<_> = (31..=33).map(loopback).collect();
    for (server, ip) in cluster.servers.iter_mut().zip(&new_ips) {
        server.set_retry_join(&new_ips);
        server.start_at(*ip);
    }

    let moved = |server: &Server| (server.name.clone(), format!("{}:8300", server.ip));
    let expected: Vec<_> = cluster.servers.iter().map(moved).collect();
    wait_until(async || cluster.servers[0].voters().await == expected).await;
    let leader = cluster.wait_for_leader().await;
    cluster.servers[leader].register("more", WEB).await.unwrap();
    cluster.wait_for_addresses("web", &[WEB]).await;
    cluster.wait_for_addresses("more", &[WEB]).await;
}

#[tokio::test]
async fn leaving_server_stops_being_a_voter_even_if_it_leads() {
    // Leaving the WAN pool would add three seconds to each leave.
    let flags = "-hcl=ports { serf_wan = -1 } performance { leave_drain_time = \"1s\" }";
    let mut cluster = TestCluster::start_with(3, &[flags]).await;
    let load = Load::start(&cluster).await;

    // `load` identifies each server by its original position in `cluster.servers`. `targets` holds
    // the original positions of the servers that have not left yet.
    let mut targets = vec![0, 1, 2];
    // Each service is named after the number of servers that remain.
    for service in ["two", "one"] {
        let leader = cluster.wait_for_leader().await;
        let mut server = cluster.servers.remove(leader);
        targets.remove(leader);
        // Tell `load` that this server is expected to stop answering.
        server.mark_down();
        server.put("/v1/agent/leave", &Value::Null).await.unwrap();
        server.wait_for_exit().await;

        let names: Vec<_> =
            cluster.servers.iter().map(|remaining| remaining.name.as_str()).collect();
        cluster.wait_for_voters(&names).await;
        cluster.wait_for_leader().await;
        cluster.servers[0].register(service, WEB).await.unwrap();
        cluster.wait_for_addresses(service, &[WEB]).await;
        load.wait_for_progress(&targets).await;
    }
    load.finish(&cluster).await;
}

#[tokio::test]
async fn leaving_learner_does_not_log_a_missing_leader() {
    let mut cluster = TestCluster::start(1).await;
    cluster.servers[0].register("web", WEB).await.unwrap();
    // The second server stays a learner (a non-voting Raft member), which keeps the number of
    // voters odd.
    cluster.add(2, &[]);
    cluster.wait_for_addresses("web", &[WEB]).await;

    let mut learner = cluster.servers.remove(1);
    learner.put("/v1/agent/leave", &Value::Null).await.unwrap();
    learner.wait_for_exit().await;

    let log = learner.log();
    assert!(!log.contains("no leader in term"), "{log}");
}

#[tokio::test]
async fn failed_server_stays_a_voter_until_an_operator_removes_it() {
    let mut cluster = TestCluster::start(3).await;
    let load = Load::start(&cluster).await;
    cluster.servers[2].kill();
    let leader = cluster.wait_for_leader().await;
    let s3_has_failed = async || {
        let http = cluster.servers[leader].http();
        let members: Vec<Value> = http.get("/v1/agent/members").await.unwrap();
        members.iter().any(|member| member["Name"] == "s3" && member["Status"] == FAILED)
    };
    wait_until(s3_has_failed).await;
    cluster.wait_for_voters(&["s1", "s2", "s3"]).await;

    let address = format!("{}:8300", cluster.servers[2].ip);
    let path = format!("/v1/operator/raft/peer?address={address}");
    // Whether an earlier attempt may have begun the removal without reporting success.
    let mut interrupted = false;
    wait_until(async || {
        // Only two voters are running, so the leader briefly loses its quorum if either of them
        // stalls. Retry in that case.
        let leader = &cluster.servers[cluster.wait_for_leader().await];
        let Err(error) = leader.http().send_json(Method::DELETE, &path, &json!(null)).await else {
            return true;
        };
        let text = error.to_string();
        // With the tests' timers, gossip can notice the failure before Raft does. Until Raft has
        // noticed it too, the leader refuses the removal.
        if text.contains("s3 is alive") {
            return false;
        }
        if text.contains("is not the leader") || text.contains("in progress") {
            interrupted = true;
            return false;
        }
        // The next leader may complete an interrupted removal, in which case the retry gets "not
        // found".
        assert!(interrupted && text.contains("not found"), "{text}");
        true
    })
    .await;

    cluster.wait_for_voters(&["s1", "s2"]).await;
    load.wait_for_progress(&[0, 1]).await;
    load.finish(&cluster).await;
}
