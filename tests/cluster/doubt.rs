//! Unreachable marks: which instances are returned after an agent dies, before gossip has declared
//! it dead.

use std::net::Ipv4Addr;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use herald_base::clock;

use crate::support::cluster::{PATIENT, Server, TestCluster, within};
use crate::support::network::{Cut, Network};

/// The metric that counts unreachable nodes.
const DOUBTED: &str = "herald_catalog_nodes_doubted";

async fn register(agent: &Server, service: &str) {
    let body = json!({"Name": service, "Port": 80});
    within(async || agent.put("/v1/agent/service/register", &body).await.is_ok()).await;
}

/// Returns the node name of each row at `path`.
async fn nodes(agent: &Server, path: &str) -> Vec<String> {
    let rows = agent.get(path).await.unwrap_or_default();
    let rows = rows.as_array().cloned().unwrap_or_default();
    let name = |row: &Value| row["Node"]["Node"].as_str().unwrap_or_default().to_owned();
    rows.iter().map(name).collect()
}

#[tokio::test]
async fn who_dies_is_out_of_the_answers_before_gossip_knows_and_back_at_once() {
    let cluster = TestCluster::patient().await;
    let mut one = cluster.client_with("c1", 11, &[PATIENT]);
    let two = cluster.client_with("c2", 12, &[PATIENT]);
    register(&one, "web").await;
    register(&two, "web").await;
    cluster.all_answer("web", &[one.ip, two.ip]).await;
    within(async || two.addresses("web").await.len() == 2).await;

    let begin = clock::now();
    one.kill();
    cluster.all_answer("web", &[two.ip]).await;
    within(async || two.addresses("web").await == [two.ip.to_string()]).await;
    let took = begin.elapsed();
    assert!(took < Duration::from_secs(5), "{took:?}");
    for agent in cluster.running().chain([&two]) {
        assert_eq!(nodes(agent, "/v1/health/service/web?passing").await, ["c2"]);
        // An unfiltered read still lists the node, since it has not been declared dead.
        assert_eq!(nodes(agent, "/v1/health/service/web").await.len(), 2);
        let members = agent.get("/v1/agent/members").await.unwrap();
        let members = members.as_array().cloned().unwrap_or_default();
        let dead = members.iter().find(|member| member["Name"] == "c1");
        assert_eq!(dead.map(|member| member["Status"].clone()), Some(json!(1)));
    }
    let server = &cluster.servers[0];
    let explained = server.get("/v1/dns/explain?name=web.service.consul").await;
    let explained = explained.unwrap().to_string();
    assert!(explained.contains("doubted"), "{explained}");
    assert_eq!(server.figure(DOUBTED).await, Some(1));

    one.start();
    cluster.all_answer("web", &[one.ip, two.ip]).await;
    within(async || server.figure(DOUBTED).await == Some(0)).await;
}

#[tokio::test]
async fn the_only_instance_of_a_service_is_answered_while_its_agent_is_started_again() {
    let cluster = TestCluster::patient().await;
    let mut one = cluster.client_with("c1", 11, &[PATIENT]);
    register(&one, "web").await;
    cluster.all_answer("web", &[one.ip]).await;
    one.kill();
    let server = &cluster.servers[0];
    within(async || {
        assert_eq!(server.addresses("web").await, [one.ip.to_string()]);
        server.figure(DOUBTED).await == Some(1)
    })
    .await;
    let all = nodes(server, "/v1/health/service/web?passing").await;
    assert_eq!(all, ["c1"]);
    one.start();
    within(async || {
        assert_eq!(server.addresses("web").await, [one.ip.to_string()]);
        server.figure(DOUBTED).await == Some(0)
    })
    .await;
}

#[tokio::test]
async fn who_says_nothing_any_more_is_out_of_the_answers_once_most_servers_miss_it() {
    let cluster = TestCluster::patient().await;
    let one = cluster.client_with("c1", 11, &[PATIENT]);
    let two = cluster.client_with("c2", 12, &[PATIENT]);
    register(&one, "web").await;
    register(&two, "web").await;
    cluster.all_answer("web", &[one.ip, two.ip]).await;
    // The process is frozen, but its host's kernel still responds where it can.
    one.signal(Signal::SIGSTOP);
    cluster.all_answer("web", &[two.ip]).await;
    one.signal(Signal::SIGCONT);
    cluster.all_answer("web", &[one.ip, two.ip]).await;
}

/// Starts three servers, and a client agent with an instance of `web` on each remaining machine.
async fn site(network: &Network, machines: u8) -> (TestCluster, Vec<Server>) {
    let cluster = network.cluster_with(3, &[PATIENT]).await;
    let start = |number| network.start(number, &[PATIENT.to_owned()]);
    let clients: Vec<_> = (4..=machines).map(start).collect();
    for client in &clients {
        register(client, "web").await;
    }
    cluster.all_answer("web", &addresses(&clients)).await;
    (cluster, clients)
}

fn addresses(agents: &[Server]) -> Vec<Ipv4Addr> {
    agents.iter().map(|agent| agent.ip).collect()
}

/// Returns whether `agent` considers all members alive.
async fn sees_all_alive(agent: &Server) -> bool {
    let members = agent.get("/v1/agent/members").await.unwrap();
    members
        .as_array()
        .unwrap()
        .iter()
        .all(|it| it["Status"] == 1)
}

#[tokio::test]
#[ignore = "needs root, ip and nft"]
async fn a_machine_whose_packets_are_dropped_leaves_the_answers_and_returns() {
    let network = Network::new("vanished", 5);
    let (cluster, clients) = site(&network, 5).await;
    within(async || clients[1].addresses("web").await.len() == 2).await;
    network.cut(3, Cut::Off);
    cluster.all_answer("web", &[clients[1].ip]).await;
    within(async || clients[1].addresses("web").await.len() == 1).await;
    assert!(sees_all_alive(&cluster.servers[0]).await);
    network.heal(3);
    cluster.all_answer("web", &addresses(&clients)).await;
}

#[tokio::test]
#[ignore = "needs root, ip and nft"]
async fn a_rack_with_the_leader_leaves_the_answers_but_for_services_that_only_it_has() {
    let network = Network::new("rack", 9);
    let (cluster, clients) = site(&network, 9).await;
    let (rack, others) = clients.split_at(4);
    for client in rack {
        register(client, "db").await;
    }
    cluster.all_answer("db", &addresses(rack)).await;
    let leader = cluster.elects().await;
    let places = [leader, 3, 4, 5, 6];
    for place in places {
        network.cut(place, Cut::Off);
    }
    for server in [1, 2].map(|step| &cluster.servers[(leader + step) % 3]) {
        within(async || {
            assert!(!server.addresses("db").await.is_empty());
            server.figure(DOUBTED).await == Some(5)
        })
        .await;
        let mut web = server.addresses("web").await;
        web.sort();
        assert_eq!(web, [0, 1].map(|place| others[place].ip.to_string()));
        assert_eq!(server.addresses("db").await.len(), 4);
    }
    for place in places {
        network.heal(place);
    }
    cluster.all_answer("web", &addresses(&clients)).await;
}

#[tokio::test]
#[ignore = "needs root, ip and nft"]
async fn a_server_that_is_cut_off_doubts_nobody_and_keeps_its_answers() {
    // With only gossip partitioned, the leader could still commit unreachable marks.
    for cut in [Cut::Off, Cut::Gossip] {
        let network = Network::new("lonely", 5);
        let cluster = network.cluster_of(3).await;
        let clients = [4, 5].map(|number| network.client(number));
        let leader = cluster.elects().await;
        let lonely = &cluster.servers[leader];
        for client in &clients {
            register(client, "web").await;
        }
        cluster.all_answer("web", &addresses(&clients)).await;
        let logged = lonely.log().len();
        network.cut(leader, cut);
        // All probe rounds are over once gossip has declared the four others dead.
        within(async || {
            assert_eq!(lonely.addresses("web").await.len(), 2, "{cut:?}");
            let members = lonely.get("/v1/agent/members").await.unwrap();
            let members = members.as_array().unwrap().iter();
            members.filter(|it| it["Status"] == 1).count() == 1
        })
        .await;
        assert!(
            !lonely.log()[logged..].contains("is marked unreachable"),
            "{cut:?}"
        );
    }
}
