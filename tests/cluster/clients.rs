//! DNS answers of client agents while other agents and servers fail.

use std::net::Ipv4Addr;
use std::time::Duration;

use serde_json::json;

use herald_runtime::clock;

use crate::support::cluster::{Server, TestCluster, wait_until};
use crate::support::http::{Connection, get};
use crate::support::load::Load;
use crate::support::network::Network;

const REGISTER_SERVICE_PATH: &str = "/v1/agent/service/register";
/// Extended DNS error "Stale Answer" (RFC 8914 §4.4).
const STALE: u16 = 3;
/// Extended DNS error "No Reachable Authority" (RFC 8914 §4.23).
const NO_REACHABLE_AUTHORITY: u16 = 22;

/// Registers the service `web` at `agent`, with a TTL check that starts as critical.
async fn register_web(agent: &Server) {
    let web = json!({"Name": "web", "Port": 80, "Check": {"TTL": "1h"}});
    wait_until(async || agent.put(REGISTER_SERVICE_PATH, &web).await.is_ok()).await;
}

/// Waits until these agents resolve `web` to exactly these addresses.
async fn wait_for_web(agents: &[&Server], expected: &[Ipv4Addr]) {
    let mut expected: Vec<_> = expected.iter().map(ToString::to_string).collect();
    expected.sort();
    for agent in agents {
        wait_until(async || {
            let mut actual = agent.try_addresses("web").await.unwrap_or_default();
            actual.sort();
            actual == expected
        })
        .await;
    }
}

#[tokio::test]
async fn clients_mirror_the_servers_and_keep_answering_without_them() {
    let mut cluster = TestCluster::start(3).await;
    // `Load` writes and reads in the background, and checks in `finish` that nothing was lost.
    // `wait_for_progress` waits until the servers at the given positions in `cluster.servers` have
    // acknowledged more writes.
    let load = Load::start(&cluster).await;
    // Start two client agents. The second argument is the last byte of the agent's IP address.
    let mut first = cluster.client("c1", 11);
    let second = cluster.client("c2", 12);

    // A service registered at a client resolves everywhere, once its check is passing or warning.
    register_web(&first).await;
    register_web(&second).await;
    let pass = "/v1/agent/check/pass/service:web";
    wait_until(async || second.put(pass, &json!({})).await.is_ok()).await;
    let warn = "/v1/agent/check/warn/service:web?note=slow";
    wait_until(async || first.put(warn, &json!({})).await.is_ok()).await;
    wait_until(async || second.voters().await.len() == 3).await;
    // Only servers have a catalog digest (a hash of the catalog), so the client's error names a
    // server to ask instead.
    let digest = second.get("/v1/operator/catalog/digest").await;
    let text = digest.unwrap_err().to_string();
    assert!(text.contains("to a server, such as s1 (127."), "{text}");
    let client_ips = [first.ip, second.ip];
    cluster.wait_for_addresses("web", &client_ips).await;
    wait_for_web(&[&first, &second], &client_ips).await;

    // When an agent dies, its instance is removed from all answers. First wait until the agent has
    // persisted the check result, which takes up to a second.
    let checks_file = first.directory.0.join("data/local/checks");
    wait_until(async || {
        std::fs::read_to_string(&checks_file).is_ok_and(|saved| saved.contains("slow"))
    })
    .await;
    first.kill();
    cluster.wait_for_addresses("web", &[second.ip]).await;
    wait_for_web(&[&second], &[second.ip]).await;
    // So far the servers may only have marked the node as unreachable, which removes its instances
    // from answers before gossip declares it dead. Wait until the node's `serfHealth` check is
    // critical too. Otherwise that check could turn critical after the agent has restarted.
    wait_until(async || {
        let critical = second.get("/v1/health/state/critical").await;
        critical.is_ok_and(|checks| checks[0]["CheckID"] == "serfHealth")
    })
    .await;

    // After the restart, the agent still has its service and the check result.
    first.start();
    cluster.wait_for_addresses("web", &client_ips).await;
    wait_for_web(&[&first, &second], &client_ips).await;
    let checks = first.get("/v1/agent/checks").await.unwrap();
    assert_eq!(checks["service:web"]["Status"], "warning");
    assert_eq!(checks["service:web"]["Output"], "slow");

    // Without any server, the clients answer from their cache and mark the answers as stale.
    cluster.servers.iter_mut().for_each(Server::kill);
    for client in [&first, &second] {
        wait_until(async || {
            assert_eq!(client.addresses("web").await.len(), 2, "{}", client.name);
            client.extended_errors("web").await == [STALE]
        })
        .await;
    }

    cluster.servers.iter_mut().for_each(Server::start);
    cluster.wait_for_leader().await;
    let web = Ipv4Addr::new(10, 0, 0, 1);
    wait_until(async || cluster.servers[0].register("web", web).await.is_ok()).await;
    let all_ips = [first.ip, second.ip, web];
    cluster.wait_for_addresses("web", &all_ips).await;
    wait_for_web(&[&first, &second], &all_ips).await;
    for client in [&first, &second] {
        wait_until(async || client.extended_errors("web").await.is_empty()).await;
    }
    load.wait_for_progress(&[0, 1, 2]).await;
    load.finish(&cluster).await;
}

#[tokio::test]
async fn follower_queries_the_leader_if_allow_stale_is_off() {
    let mut cluster = TestCluster::empty();
    for number in 1..=3 {
        let no_stale = "-hcl=dns_config { allow_stale = false }";
        cluster.add(number, &["-bootstrap-expect=3", no_stale]);
    }
    let leader = cluster.wait_for_leader().await;

    for number in 0..20 {
        let name = format!("web{number}");
        let ip = Ipv4Addr::new(10, 0, 0, number);
        let leader = &cluster.servers[leader];
        wait_until(async || leader.register(&name, ip).await.is_ok()).await;
        for server in cluster.running() {
            // The write is visible immediately on every server.
            assert_eq!(server.addresses(&name).await, [ip.to_string()], "{name}");
            assert_eq!(server.extended_errors(&name).await, [0_u16; 0]);
        }
    }

    let survivor_index = (leader + 1) % 3;
    for index in (0..3).filter(|index| *index != survivor_index) {
        cluster.servers[index].kill();
    }
    let survivor = &cluster.servers[survivor_index];
    wait_until(async || survivor.extended_errors("web0").await == [NO_REACHABLE_AUTHORITY]).await;
    assert!(survivor.addresses("web0").await.is_empty());
}

#[tokio::test]
async fn an_idle_client_makes_no_calls_and_learns_that_its_server_has_lost_the_leader() {
    idle_client_notices_a_server_failure(Victim::OtherServer).await;
}

#[tokio::test]
async fn an_idle_client_makes_no_calls_and_learns_that_its_server_has_died() {
    idle_client_notices_a_server_failure(Victim::OwnServer).await;
}

/// Which of two servers is killed.
#[derive(Clone, Copy)]
enum Victim {
    /// The server that the client agent uses.
    OwnServer,
    OtherServer,
}

/// Starts two servers and a client agent. Once the client is idle, kills one server, which breaks
/// the quorum, and expects the client to mark its answers as stale.
async fn idle_client_notices_a_server_failure(victim: Victim) {
    let mut cluster = TestCluster::start(2).await;
    cluster.wait_for_voters(&["s1", "s2"]).await;
    let client = cluster.client("c1", 11);
    // Each server is an instance of the service `consul`.
    wait_until(async || client.try_addresses("consul").await.is_some_and(|ips| ips.len() == 2))
        .await;

    // The client sends all its RPC calls to one server. To find out which one, send 20 requests and
    // see whether the first server counts them.
    let initial_calls = rpc_call_count(&cluster.servers[0]).await;
    for _ in 0..20 {
        client.get("/v1/catalog/nodes?stale").await.unwrap();
    }
    let uses_first = rpc_call_count(&cluster.servers[0]).await >= initial_calls + 20;
    let victim_index = match (victim, uses_first) {
        (Victim::OwnServer, true) | (Victim::OtherServer, false) => 0,
        (Victim::OwnServer, false) | (Victim::OtherServer, true) => 1,
    };

    wait_until_idle(&cluster, Duration::from_secs(6)).await;
    assert_eq!(client.extended_errors("consul").await, [0_u16; 0]);

    cluster.servers[victim_index].kill();
    wait_until(async || client.extended_errors("consul").await == [STALE]).await;

    cluster.servers[victim_index].start();
    cluster.wait_for_leader().await;
    wait_until(async || client.extended_errors("consul").await.is_empty()).await;
}

async fn rpc_call_count(server: &Server) -> u64 {
    server.metric("herald_rpc_calls_total").await.unwrap()
}

/// Waits until the servers have handled no RPC call for `duration`.
async fn wait_until_idle(cluster: &TestCluster, duration: Duration) {
    let mut previous_calls = 0;
    let mut idle_since = clock::now();
    wait_until(async || {
        let mut total_calls = 0;
        for server in cluster.running() {
            total_calls += rpc_call_count(server).await;
        }
        if total_calls != previous_calls {
            previous_calls = total_calls;
            idle_since = clock::now();
        }
        idle_since.elapsed() > duration
    })
    .await;
}

#[tokio::test]
#[ignore = "needs root, ip and nft"]
async fn client_switches_away_from_a_partitioned_server() {
    let network = Network::new("leaderless", 4);
    let cluster = network.cluster_of(3).await;
    let client = network.client(4);
    let servers: Vec<_> = cluster.running().map(|server| server.ip).collect();
    // The test does not know which server the client uses, so partition each server in turn.
    for index in 0..3 {
        let other = &cluster.servers[(index + 1) % 3];
        let old_ip = Ipv4Addr::new(10, 0, 0, 1);
        let new_ip = Ipv4Addr::new(10, 0, 0, 2);
        wait_until(async || other.register("web", old_ip).await.is_ok()).await;
        cluster.wait_for_addresses("web", &[old_ip]).await;
        wait_for_web(&[&client], &[old_ip]).await;

        network.partition_raft(index, &servers);
        wait_until(async || other.register("web", new_ip).await.is_ok()).await;
        let started = clock::now();
        wait_for_web(&[&client], &[new_ip]).await;
        // If the client stayed with the partitioned server, it would see the change only when its
        // blocking query to that server timed out, after a minute.
        assert!(started.elapsed().as_secs() < 30, "{:?}", started.elapsed());

        network.heal(index);
        cluster.wait_for_addresses("web", &[new_ip]).await;
    }
}

#[tokio::test]
async fn each_of_many_different_blocking_queries_sees_its_change() {
    const KEYS: u64 = 300;
    let cluster = TestCluster::start(1).await;
    let client = cluster.client("c1", 9);
    // Wait until the client agent can reach the server.
    wait_until(async || client.put("/v1/kv/first", &json!(1)).await.is_ok()).await;

    let address = (client.client, 8500).into();
    // The keys below do not exist yet, so their queries block on the index of a missing key.
    let index = get(address, "/v1/kv/missing").await.index();
    let mut queries = Vec::new();
    for number in 0..KEYS {
        let mut connection = Connection::open(address).await;
        let head = format!("GET /v1/kv/{number}?index={index} HTTP/1.1\r\nHost: localhost\r\n\r\n");
        connection.send(head.as_bytes()).await;
        queries.push((number, connection));
    }
    wait_until(async || client.metric("herald_http_blocking_queries").await == Some(KEYS)).await;

    for (number, connection) in queries.iter_mut().rev() {
        client.put(&format!("/v1/kv/{number}"), &json!(1)).await.unwrap();

        assert_eq!(connection.reply().await.unwrap().status, 200);
    }
}

#[tokio::test]
async fn nobody_can_register_an_instance_of_the_servers_service() {
    let cluster = TestCluster::start(1).await;
    let client = cluster.client("c1", 9);
    wait_until(async || client.put("/v1/kv/a", &json!(1)).await.is_ok()).await;

    // Service names are case-insensitive, so `Consul` is the servers' service too.
    let service = json!({"ID": "other", "Service": "Consul"});
    for agent in [&cluster.servers[0], &client] {
        for (path, body) in [
            (REGISTER_SERVICE_PATH, json!({"ID": "other", "Name": "consul"})),
            (
                "/v1/catalog/register",
                json!({"Node": "n", "Address": "10.0.0.1", "Service": service}),
            ),
            ("/v1/txn", json!([{"Service": {"Verb": "set", "Node": "s1", "Service": service}}])),
        ] {
            let error = agent.put(path, &body).await.unwrap_err().to_string();
            assert!(error.contains("is managed by the servers"), "{path}: {error}");
        }
    }
    cluster.wait_for_addresses("consul", &[cluster.servers[0].ip]).await;
}

#[tokio::test]
async fn nobody_can_replace_or_move_the_instance_of_a_server() {
    let cluster = TestCluster::start(1).await;
    let server = &cluster.servers[0];
    cluster.wait_for_addresses("consul", &[server.ip]).await;
    let id = std::fs::read_to_string(server.directory.0.join("data/node-id")).unwrap();
    // `consul` is the ID of the server's own instance, so this service would replace it.
    let service = json!({"ID": "consul", "Service": "web"});
    let moved = json!({"Node": "s1", "ID": id.trim(), "Address": "10.0.0.1"});
    let register = "/v1/catalog/register";

    for (path, body) in [
        (register, moved.clone()),
        (
            register,
            // A different name with the server's node ID would rename the server's node.
            json!({"Node": "other", "ID": id.trim(), "Address": "10.0.0.1", "SkipNodeUpdate": true}),
        ),
        (register, json!({"Node": "s1", "SkipNodeUpdate": true, "Service": service})),
        (
            register,
            json!({"Node": "s1", "SkipNodeUpdate": true, "Check": {"Name": "down", "ServiceID": "consul"}}),
        ),
        (register, json!({"Node": "s1", "SkipNodeUpdate": true, "Check": {"Name": "serfHealth"}})),
        ("/v1/txn", json!([{"Node": {"Verb": "set", "Node": moved}}])),
        ("/v1/txn", json!([{"Service": {"Verb": "set", "Node": "s1", "Service": service}}])),
    ] {
        let error = server.put(path, &body).await.unwrap_err().to_string();
        assert!(error.contains("managed by the servers"), "{body}: {error}");
    }

    // Other services may still be registered on the server's node.
    let other = json!({"Node": "s1", "SkipNodeUpdate": true, "Service": {"Service": "web"}});
    server.put(register, &other).await.unwrap();
    cluster.wait_for_addresses("consul", &[server.ip]).await;
}
