//! Lookups after an agent has died, but before gossip has declared it dead. During that time the
//! servers mark the agent's node as unreachable. Lookups then omit the node's instances, unless a
//! service has no other instances.

use std::net::Ipv4Addr;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use herald_runtime::clock;

use super::ALIVE;
use crate::support::cluster::{SLOW_SUSPICION, Server, TestCluster, wait_until};
use crate::support::network::{Network, Partition};

/// The metric that counts unreachable nodes.
const UNREACHABLE_METRIC: &str = "herald_catalog_nodes_unreachable";

async fn register(agent: &Server, service: &str) {
    let body = json!({"Name": service, "Port": 80});
    wait_until(async || agent.put("/v1/agent/service/register", &body).await.is_ok()).await;
}

/// Returns the node name of each row at `path`.
async fn nodes(agent: &Server, path: &str) -> Vec<String> {
    let response = agent.get(path).await.unwrap_or_default();
    let Some(rows) = response.as_array() else {
        return Vec::new();
    };
    rows.iter().map(|row| row["Node"]["Node"].as_str().unwrap_or_default().to_owned()).collect()
}

/// Returns the members of the LAN pool, as `agent` sees them.
async fn members(agent: &Server) -> Vec<Value> {
    agent.http().get("/v1/agent/members").await.unwrap()
}

fn is_alive(member: &Value) -> bool {
    member["Status"] == ALIVE
}

#[tokio::test]
async fn dead_agent_is_excluded_before_gossip_notices_and_included_after_a_restart() {
    let cluster = TestCluster::with_slow_suspicion().await;
    // `SLOW_SUSPICION` keeps gossip from declaring any member dead. 11 is the last byte of the
    // agent's IP address.
    let mut first = cluster.client_with("c1", 11, &[SLOW_SUSPICION]);
    let second = cluster.client_with("c2", 12, &[SLOW_SUSPICION]);
    register(&first, "web").await;
    register(&second, "web").await;
    cluster.wait_for_addresses("web", &[first.ip, second.ip]).await;
    wait_until(async || second.addresses("web").await.len() == 2).await;

    let started = clock::now();
    first.kill();
    cluster.wait_for_addresses("web", &[second.ip]).await;
    wait_until(async || second.addresses("web").await == [second.ip.to_string()]).await;
    let elapsed = started.elapsed();
    assert!(elapsed < Duration::from_secs(5), "{elapsed:?}");

    for agent in cluster.running().chain([&second]) {
        assert_eq!(nodes(agent, "/v1/health/service/web?passing").await, ["c2"]);
        // A read without `?passing` still lists the node, since it has not been declared dead.
        assert_eq!(nodes(agent, "/v1/health/service/web").await.len(), 2);
        let members = members(agent).await;
        let killed = members.iter().find(|member| member["Name"] == "c1").unwrap();
        assert!(is_alive(killed), "{killed}");
    }

    let server = &cluster.servers[0];
    let explained = server.get("/v1/dns/explain?name=web.service.consul").await.unwrap();
    assert!(explained.to_string().contains("unreachable: "), "{explained}");
    assert_eq!(server.metric(UNREACHABLE_METRIC).await, Some(1));

    first.start();
    cluster.wait_for_addresses("web", &[first.ip, second.ip]).await;
    wait_until(async || server.metric(UNREACHABLE_METRIC).await == Some(0)).await;
}

#[tokio::test]
async fn only_instance_of_a_service_stays_in_answers_while_its_agent_restarts() {
    let cluster = TestCluster::with_slow_suspicion().await;
    let mut first = cluster.client_with("c1", 11, &[SLOW_SUSPICION]);
    register(&first, "web").await;
    cluster.wait_for_addresses("web", &[first.ip]).await;

    first.kill();
    let server = &cluster.servers[0];
    wait_until(async || {
        assert_eq!(server.addresses("web").await, [first.ip.to_string()]);
        server.metric(UNREACHABLE_METRIC).await == Some(1)
    })
    .await;
    let passing = nodes(server, "/v1/health/service/web?passing").await;
    assert_eq!(passing, ["c1"]);

    first.start();
    wait_until(async || {
        assert_eq!(server.addresses("web").await, [first.ip.to_string()]);
        server.metric(UNREACHABLE_METRIC).await == Some(0)
    })
    .await;
}

#[tokio::test]
async fn frozen_agent_is_excluded_from_answers_once_most_servers_cannot_reach_it() {
    let cluster = TestCluster::with_slow_suspicion().await;
    let first = cluster.client_with("c1", 11, &[SLOW_SUSPICION]);
    let second = cluster.client_with("c2", 12, &[SLOW_SUSPICION]);
    register(&first, "web").await;
    register(&second, "web").await;
    cluster.wait_for_addresses("web", &[first.ip, second.ip]).await;

    // Only the process is frozen. Its kernel still accepts TCP connections, for example.
    first.signal(Signal::SIGSTOP);
    cluster.wait_for_addresses("web", &[second.ip]).await;

    first.signal(Signal::SIGCONT);
    cluster.wait_for_addresses("web", &[first.ip, second.ip]).await;
}

/// Starts servers on machines 1 to 3, and a client agent with an instance of `web` on each machine
/// from 4 to `machines`. Returns the servers and the clients.
async fn start_datacenter(network: &Network, machines: u8) -> (TestCluster, Vec<Server>) {
    let cluster = network.cluster_with(3, &[SLOW_SUSPICION]).await;
    let start = |number| network.start(number, &[SLOW_SUSPICION.to_owned()]);
    let clients: Vec<_> = (4..=machines).map(start).collect();
    for client in &clients {
        register(client, "web").await;
    }
    cluster.wait_for_addresses("web", &addresses(&clients)).await;
    (cluster, clients)
}

fn addresses(agents: &[Server]) -> Vec<Ipv4Addr> {
    agents.iter().map(|agent| agent.ip).collect()
}

#[tokio::test]
#[ignore = "needs root, ip and nft"]
async fn machine_is_excluded_from_answers_while_its_packets_are_dropped() {
    let network = Network::new("vanished", 5);
    let (cluster, clients) = start_datacenter(&network, 5).await;
    wait_until(async || clients[1].addresses("web").await.len() == 2).await;

    // `partition` takes a position that counts from 0, so 3 is machine 4, the first client.
    let first_client = 3;
    network.partition(first_client, Partition::Full);
    cluster.wait_for_addresses("web", &[clients[1].ip]).await;
    wait_until(async || clients[1].addresses("web").await.len() == 1).await;
    assert!(members(&cluster.servers[0]).await.iter().all(is_alive));

    network.heal(first_client);
    cluster.wait_for_addresses("web", &addresses(&clients)).await;
}

#[tokio::test]
#[ignore = "needs root, ip and nft"]
async fn instances_in_a_lost_rack_are_excluded_unless_their_service_has_no_others() {
    let network = Network::new("rack", 9);
    let (cluster, clients) = start_datacenter(&network, 9).await;
    let (rack, others) = clients.split_at(4);
    for client in rack {
        register(client, "db").await;
    }
    cluster.wait_for_addresses("db", &addresses(rack)).await;
    let leader = cluster.wait_for_leader().await;

    // The rack consists of the leader and the first four clients. `partition` takes positions that
    // count from 0, so the servers are 0 to 2, and the clients follow.
    let indexes = [leader, 3, 4, 5, 6];
    for index in indexes {
        network.partition(index, Partition::Full);
    }

    for server in [1, 2].map(|step| &cluster.servers[(leader + step) % 3]) {
        wait_until(async || {
            assert!(!server.addresses("db").await.is_empty());
            // All five machines of the rack are marked as unreachable.
            server.metric(UNREACHABLE_METRIC).await == Some(5)
        })
        .await;
        let mut web = server.addresses("web").await;
        web.sort();
        assert_eq!(web, [0, 1].map(|index| others[index].ip.to_string()));
        // All instances of `db` are in the rack, so all stay in the answer.
        assert_eq!(server.addresses("db").await.len(), 4);
    }

    for index in indexes {
        network.heal(index);
    }
    cluster.wait_for_addresses("web", &addresses(&clients)).await;
}

#[tokio::test]
#[ignore = "needs root, ip and nft"]
async fn partitioned_server_marks_nobody_unreachable_and_keeps_its_answers() {
    // If only gossip is partitioned, the leader keeps its quorum. It could then write to the
    // catalog that the other nodes are unreachable, but must not do so.
    for partition in [Partition::Full, Partition::Gossip] {
        let network = Network::new("lonely", 5);
        let cluster = network.cluster_of(3).await;
        let clients = [4, 5].map(|number| network.client(number));
        let leader = cluster.wait_for_leader().await;
        let isolated = &cluster.servers[leader];
        for client in &clients {
            register(client, "web").await;
        }
        cluster.wait_for_addresses("web", &addresses(&clients)).await;
        let log_length = isolated.log().len();

        network.partition(leader, partition);
        // Wait until gossip has declared the four other members dead. By then the server's fast
        // probe, which decides whether to mark a node unreachable, has finished for each of them.
        wait_until(async || {
            assert_eq!(isolated.addresses("web").await.len(), 2, "{partition:?}");
            members(isolated).await.into_iter().filter(is_alive).count() == 1
        })
        .await;
        assert!(!isolated.log()[log_length..].contains("is marked unreachable"), "{partition:?}");
    }
}
