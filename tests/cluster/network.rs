//! Network partitions between servers, including one-way partitions.

use std::net::Ipv4Addr;

use hickory_proto::op::ResponseCode;
use serde_json::json;

use super::{ALIVE, FAILED};
use crate::support::cluster::{Server, TestCluster, wait_until};
use crate::support::load::Load;
use crate::support::network::{Network, Partition, run};

/// Extended DNS error "Stale Answer" (RFC 8914 §4.4).
const STALE: u16 = 3;
/// Extended DNS error "Not Ready" (RFC 8914 §4.15).
const NOT_READY: u16 = 14;
const WEB: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);

/// Returns the positions in `cluster.servers` of all servers except the one at `index`.
fn others(cluster: &TestCluster, index: usize) -> Vec<usize> {
    (0..cluster.servers.len()).filter(|other| *other != index).collect()
}

/// Waits until every server other than `cluster.servers[old]` reports a leader, and that leader is
/// not the old one.
async fn wait_for_new_leader(cluster: &TestCluster, old: usize) {
    let address = format!("{}:8300", cluster.servers[old].ip);
    wait_until(async || {
        for index in others(cluster, old) {
            let leader = cluster.servers[index].leader().await;
            if leader.is_empty() || leader == address {
                return false;
            }
        }
        true
    })
    .await;
}

async fn term(cluster: &TestCluster, index: usize) -> u64 {
    let term = cluster.servers[index].metric("herald_raft_term").await;
    term.expect("servers export their term")
}

/// Returns the number of LAN members that have this status, as `server` sees them.
async fn count_members(server: &Server, status: u64) -> usize {
    let members = server.get("/v1/agent/members").await.unwrap();
    members.as_array().unwrap().iter().filter(|member| member["Status"] == status).count()
}

/// Asserts that the server at index `partitioned` accepts no writes, while the other servers keep
/// accepting them.
async fn assert_only_others_progress(cluster: &TestCluster, load: &Load, partitioned: usize) {
    wait_until(async || cluster.servers[partitioned].leader().await.is_empty()).await;
    let initial_count = load.acknowledged_by(partitioned);
    load.wait_for_progress(&others(cluster, partitioned)).await;
    assert_eq!(
        load.acknowledged_by(partitioned),
        initial_count,
        "a partitioned server must not acknowledge writes"
    );
}

#[tokio::test]
#[ignore = "needs root, ip and nft"]
async fn leader_without_quorum_rejects_writes_and_marks_dns_answers_stale() {
    // Create a private network of three machines. Its name only keeps it apart from the networks of
    // other tests.
    let network = Network::new("minority", 3);
    let cluster = network.cluster().await;
    // `Load` registers the service `steady`, writes and reads in the background, and checks in
    // `finish` that nothing was lost. `wait_for_progress` waits until the servers at the given
    // positions in `cluster.servers` have acknowledged more writes.
    let load = Load::start(&cluster).await;
    let old_leader = cluster.wait_for_leader().await;
    load.wait_for_progress(&[0, 1, 2]).await;

    network.partition(old_leader, Partition::Full);
    wait_for_new_leader(&cluster, old_leader).await;
    assert_only_others_progress(&cluster, &load, old_leader).await;
    let isolated = &cluster.servers[old_leader];
    wait_until(async || isolated.extended_errors("steady").await == [STALE]).await;
    for index in others(&cluster, old_leader) {
        let errors = cluster.servers[index].extended_errors("steady").await;
        assert_eq!(errors, [] as [u16; 0]);
    }

    network.heal(old_leader);
    cluster.wait_for_leader().await;
    load.wait_for_progress(&[0, 1, 2]).await;
    wait_until(async || isolated.extended_errors("steady").await.is_empty()).await;
    cluster.wait_for_voters(&["s1", "s2", "s3"]).await;
    load.finish(&cluster).await;
}

#[tokio::test]
#[ignore = "needs root, ip and nft"]
async fn leader_that_can_send_but_not_receive_is_replaced() {
    let network = Network::new("deaf-leader", 3);
    let cluster = network.cluster().await;
    let load = Load::start(&cluster).await;
    let old_leader = cluster.wait_for_leader().await;
    load.wait_for_progress(&[0, 1, 2]).await;

    network.partition(old_leader, Partition::Inbound);
    wait_for_new_leader(&cluster, old_leader).await;
    assert_only_others_progress(&cluster, &load, old_leader).await;
    let index = others(&cluster, old_leader)[0];
    let settled_term = term(&cluster, index).await;
    load.wait_for_progress(&others(&cluster, old_leader)).await;

    network.heal(old_leader);
    cluster.wait_for_leader().await;
    load.wait_for_progress(&[0, 1, 2]).await;
    assert!(term(&cluster, index).await <= settled_term + 2, "the term must not keep rising");
    load.finish(&cluster).await;
}

#[tokio::test]
#[ignore = "needs root, ip and nft"]
async fn leader_partitioned_only_from_gossip_marks_no_node_as_failed() {
    let network = Network::new("gossip", 3);
    // Use a long suspicion timeout, so that the partition alone does not cause a member to be
    // declared dead.
    let slow_suspicion = "-hcl=gossip_lan { suspicion_mult = 15 }";
    let cluster = network.cluster_with(3, &[slow_suspicion]).await;
    let all: Vec<_> = cluster.servers.iter().map(|server| server.ip).collect();
    cluster.wait_for_addresses("consul", &all).await;
    let leader = cluster.wait_for_leader().await;

    network.partition(leader, Partition::Gossip);
    let partitioned = &cluster.servers[leader];
    wait_until(async || count_members(partitioned, FAILED).await == 2).await;
    wait_until(async || partitioned.log().contains("hears no member of the LAN pool")).await;

    // The partitioned server is still the leader, and has not removed the other servers from DNS.
    partitioned.register("later", WEB).await.unwrap();
    cluster.wait_for_addresses("later", &[WEB]).await;
    let assert_all_in_dns = async || {
        for server in &cluster.servers {
            assert_eq!(server.addresses("consul").await.len(), 3, "{}", server.name);
        }
    };
    assert_all_in_dns().await;

    network.heal(leader);
    wait_until(async || {
        assert_all_in_dns().await;
        count_members(partitioned, ALIVE).await == 3
    })
    .await;
    assert_all_in_dns().await;
}

#[tokio::test]
#[ignore = "needs root, ip and nft"]
async fn follower_that_cannot_receive_does_not_disrupt_the_others() {
    let network = Network::new("deaf-follower", 3);
    let cluster = network.cluster().await;
    let load = Load::start(&cluster).await;
    let leader = cluster.wait_for_leader().await;
    load.wait_for_progress(&[0, 1, 2]).await;
    let initial_term = term(&cluster, leader).await;
    let follower = others(&cluster, leader)[0];

    network.partition(follower, Partition::Inbound);
    assert_only_others_progress(&cluster, &load, follower).await;
    let isolated = &cluster.servers[follower];
    wait_until(async || isolated.extended_errors("steady").await == [STALE]).await;
    // By now the follower's election timeout has fired several times.
    load.wait_for_progress(&others(&cluster, follower)).await;
    for index in others(&cluster, follower) {
        let reported_leader = cluster.servers[index].leader().await;
        assert_eq!(reported_leader, format!("{}:8300", cluster.servers[leader].ip));
    }
    // Each election raises the Raft term, so the follower's timeouts must not have raised it
    // repeatedly.
    assert!(term(&cluster, leader).await <= initial_term + 1);

    network.heal(follower);
    cluster.wait_for_leader().await;
    load.wait_for_progress(&[0, 1, 2]).await;
    assert!(term(&cluster, leader).await <= initial_term + 1);
    load.finish(&cluster).await;
}

#[tokio::test]
#[ignore = "needs root, ip and nft"]
async fn client_does_not_trust_negative_answers_from_a_leaderless_server() {
    // Machines 1 to 3 run the servers, and machine 4 runs the client agent.
    let network = Network::new("client", 4);
    let mut cluster = network.cluster_of(3).await;
    let client = network.client(4);
    let resolves =
        async |service| client.try_addresses(service).await == Some(vec![WEB.to_string()]);
    wait_until(async || client.try_addresses("consul").await.is_some_and(|ips| ips.len() == 3))
        .await;
    let leader = cluster.wait_for_leader().await;
    let register = async |service| cluster.servers[leader].register(service, WEB).await.is_ok();
    wait_until(async || register("early").await).await;
    cluster.wait_for_addresses("early", &[WEB]).await;

    // One server misses the next write, and is the only one to survive.
    let survivor = others(&cluster, leader)[0];
    network.partition(survivor, Partition::Full);
    wait_until(async || register("late").await).await;
    wait_until(async || cluster.servers[survivor].leader().await.is_empty()).await;
    for index in others(&cluster, survivor) {
        cluster.servers[index].kill();
        // Partition the killed server too, or its kernel would still deliver data that the process
        // had sent.
        network.partition(index, Partition::Full);
    }
    network.heal(survivor);

    // The client has not cached `early`, so it must fetch that name from the surviving server.
    wait_until(async || resolves("early").await).await;
    // The surviving server does not know `late`. As it has no leader, the client must not pass that
    // on as NXDOMAIN.
    for _ in 0..5 {
        let answer = client.query("late.service.consul A").await;
        assert_eq!(answer.code(), ResponseCode::ServFail);
        assert_eq!(client.extended_errors("late").await, [NOT_READY]);
    }

    for index in others(&cluster, survivor) {
        network.heal(index);
        cluster.servers[index].start();
    }
    wait_until(async || resolves("late").await).await;
    // The client trusts a negative answer again once the servers have a leader.
    wait_until(async || {
        client.query("never.service.consul A").await.code() == ResponseCode::NXDomain
    })
    .await;
}

#[tokio::test]
#[ignore = "needs root, ip and nft"]
async fn leader_back_from_a_partition_keeps_the_sessions_of_healthy_agents() {
    let network = Network::new("returning", 4);
    let mut cluster = network.cluster_of(3).await;
    let client = network.client(4);
    let session = json!({});
    wait_until(async || client.put("/v1/session/create", &session).await.is_ok()).await;
    let old_leader = cluster.wait_for_leader().await;
    let returning = (old_leader + 1) % 3;
    let third = (old_leader + 2) % 3;
    wait_until(async || count_members(&cluster.servers[returning], ALIVE).await == 4).await;

    // `returning` will become the next leader. Cut off only its gossip, so that it keeps a complete
    // Raft log, but considers all other members failed.
    network.partition(returning, Partition::Gossip);
    wait_until(async || count_members(&cluster.servers[returning], FAILED).await == 3).await;

    // The third server misses a write, and so cannot win the election.
    network.partition_raft(third, &[cluster.servers[old_leader].ip]);
    wait_until(async || cluster.servers[old_leader].register("ahead", WEB).await.is_ok()).await;
    cluster.servers[old_leader].kill();
    // Partition the killed server too, or its kernel would still deliver data that the process had
    // sent.
    network.partition(old_leader, Partition::Full);
    network.heal(returning);

    // A server that receives no gossip at all concludes that it is the one that is partitioned.
    // Prevent `returning` from concluding that, by sending it gossip pings from the client's
    // machine. A ping is the message type 0, followed by `{"SeqNo": 1}` in msgpack.
    let ping = r"printf '\0\201\245SeqNo\1' >/dev/udp/$0/8301";
    let target = cluster.servers[returning].ip.to_string();
    let mut argv: Vec<_> = client.wrapper.iter().map(String::as_str).collect();
    argv.extend(["bash", "-c", ping, &target]);
    wait_until(async || {
        run(&argv).unwrap();
        cluster.servers[third].leader().await == format!("{target}:8300")
    })
    .await;

    // Wait until the new leader has marked the killed server as critical. By then it would also
    // have acted on the members that it wrongly considers failed.
    let leader = &cluster.servers[returning];
    wait_until(async || {
        let path = format!("/v1/health/node/{}", cluster.servers[old_leader].name);
        let checks = leader.get(&path).await.unwrap_or_default();
        checks[0]["Status"] == "critical"
    })
    .await;
    let sessions = leader.get("/v1/session/list").await.unwrap();
    assert_eq!(sessions[0]["Node"], client.name.as_str());
}
