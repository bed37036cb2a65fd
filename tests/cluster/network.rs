//! Network partitions between servers, including one-way partitions.

use std::net::Ipv4Addr;

use hickory_proto::op::ResponseCode;
use serde_json::json;

use crate::support::cluster::{TestCluster, within};
use crate::support::load::Load;
use crate::support::network::{Cut, Network, run};

/// Extended DNS error "Stale Answer" (RFC 8914 §4.4).
const STALE: u16 = 3;
/// Extended DNS error "Not Ready" (RFC 8914 §4.15).
const NOT_READY: u16 = 14;
const WEB: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);

/// Returns the indexes of all other servers.
fn others(cluster: &TestCluster, place: usize) -> Vec<usize> {
    (0..cluster.servers.len())
        .filter(|it| *it != place)
        .collect()
}

/// Waits until all other servers report a leader other than `old`.
async fn another_leads(cluster: &TestCluster, old: usize) {
    let address = format!("{}:8300", cluster.servers[old].ip);
    within(async || {
        for place in others(cluster, old) {
            let leader = cluster.servers[place].leader().await;
            if leader.is_empty() || leader == address {
                return false;
            }
        }
        true
    })
    .await;
}

async fn term(cluster: &TestCluster, place: usize) -> u64 {
    let term = cluster.servers[place].figure("herald_raft_term").await;
    term.expect("servers export their term")
}

/// Asserts that the server at `cut` accepts no writes while the others do.
async fn only_the_others_go_on(cluster: &TestCluster, load: &Load, cut: usize) {
    within(async || cluster.servers[cut].leader().await.is_empty()).await;
    let before = load.acknowledged_by(cut);
    load.goes_on_at(&others(cluster, cut)).await;
    assert_eq!(
        load.acknowledged_by(cut),
        before,
        "a partitioned server must not acknowledge writes"
    );
}

#[tokio::test]
#[ignore = "needs root, ip and nft"]
async fn a_leader_without_a_majority_takes_no_writes_and_its_dns_says_that_it_is_old() {
    let network = Network::new("minority", 3);
    let cluster = network.cluster().await;
    let load = Load::begin(&cluster).await;
    let old = cluster.elects().await;
    load.goes_on_at(&[0, 1, 2]).await;
    network.cut(old, Cut::Off);
    another_leads(&cluster, old).await;
    only_the_others_go_on(&cluster, &load, old).await;
    let alone = &cluster.servers[old];
    within(async || alone.extended_errors("steady").await == [STALE]).await;
    for place in others(&cluster, old) {
        let errors = cluster.servers[place].extended_errors("steady").await;
        assert_eq!(errors, [] as [u16; 0]);
    }
    network.heal(old);
    cluster.elects().await;
    load.goes_on_at(&[0, 1, 2]).await;
    within(async || alone.extended_errors("steady").await.is_empty()).await;
    cluster.all_have_voters(&["s1", "s2", "s3"]).await;
    load.finish(&cluster).await;
}

#[tokio::test]
#[ignore = "needs root, ip and nft"]
async fn a_leader_that_is_heard_but_hears_nobody_is_replaced() {
    let network = Network::new("deaf-leader", 3);
    let cluster = network.cluster().await;
    let load = Load::begin(&cluster).await;
    let old = cluster.elects().await;
    load.goes_on_at(&[0, 1, 2]).await;
    network.cut(old, Cut::Deaf);
    another_leads(&cluster, old).await;
    only_the_others_go_on(&cluster, &load, old).await;
    let place = others(&cluster, old)[0];
    let settled = term(&cluster, place).await;
    load.goes_on_at(&others(&cluster, old)).await;
    network.heal(old);
    cluster.elects().await;
    load.goes_on_at(&[0, 1, 2]).await;
    assert!(
        term(&cluster, place).await <= settled + 2,
        "elections have stopped"
    );
    load.finish(&cluster).await;
}

#[tokio::test]
#[ignore = "needs root, ip and nft"]
async fn a_leader_that_is_cut_off_from_gossip_alone_takes_nobody_for_dead() {
    let network = Network::new("gossip", 3);
    // Suspicion lasts long enough that the partition alone gets no member declared dead.
    let patient = "-hcl=gossip_lan { suspicion_mult = 15 }";
    let cluster = network.cluster_with(3, &[patient]).await;
    let all: Vec<_> = cluster.servers.iter().map(|server| server.ip).collect();
    cluster.all_answer("consul", &all).await;
    let leader = cluster.elects().await;
    network.cut(leader, Cut::Gossip);
    let cut = &cluster.servers[leader];
    let statuses = async |status: u8| {
        let members = cut.get("/v1/agent/members").await.unwrap();
        let members = members.as_array().unwrap().iter();
        members.filter(|member| member["Status"] == status).count()
    };
    within(async || statuses(4).await == 2).await;
    within(async || cut.log().contains("hears none of the LAN pool")).await;
    // It is still the leader, and its writes have not removed the others from DNS.
    cut.register("later", WEB).await.unwrap();
    cluster.all_answer("later", &[WEB]).await;
    let all_answer = async || {
        for server in &cluster.servers {
            assert_eq!(server.addresses("consul").await.len(), 3, "{}", server.name);
        }
    };
    all_answer().await;
    network.heal(leader);
    within(async || {
        all_answer().await;
        statuses(1).await == 3
    })
    .await;
    all_answer().await;
}

#[tokio::test]
#[ignore = "needs root, ip and nft"]
async fn a_follower_that_hears_nobody_does_not_disturb_the_others() {
    let network = Network::new("deaf-follower", 3);
    let cluster = network.cluster().await;
    let load = Load::begin(&cluster).await;
    let leader = cluster.elects().await;
    load.goes_on_at(&[0, 1, 2]).await;
    let before = term(&cluster, leader).await;
    let deaf = others(&cluster, leader)[0];
    network.cut(deaf, Cut::Deaf);
    only_the_others_go_on(&cluster, &load, deaf).await;
    let old = &cluster.servers[deaf];
    within(async || old.extended_errors("steady").await == [STALE]).await;
    // By now its election timeout has fired several times.
    load.goes_on_at(&others(&cluster, deaf)).await;
    for place in others(&cluster, deaf) {
        let known = cluster.servers[place].leader().await;
        assert_eq!(known, format!("{}:8300", cluster.servers[leader].ip));
    }
    assert!(term(&cluster, leader).await <= before + 1);
    network.heal(deaf);
    cluster.elects().await;
    load.goes_on_at(&[0, 1, 2]).await;
    assert!(term(&cluster, leader).await <= before + 1);
    load.finish(&cluster).await;
}

#[tokio::test]
#[ignore = "needs root, ip and nft"]
async fn a_client_does_not_believe_that_something_is_missing_where_nobody_leads() {
    let network = Network::new("client", 4);
    let mut cluster = network.cluster_of(3).await;
    let client = network.client(4);
    let is_web = async |service| client.try_addresses(service).await == Some(vec![WEB.to_string()]);
    within(async || {
        client
            .try_addresses("consul")
            .await
            .is_some_and(|it| it.len() == 3)
    })
    .await;
    let leader = cluster.elects().await;
    let register = async |service| cluster.servers[leader].register(service, WEB).await.is_ok();
    within(async || register("early").await).await;
    cluster.all_answer("early", &[WEB]).await;
    // One server misses the next write, and is the only one to survive.
    let left = others(&cluster, leader)[0];
    network.cut(left, Cut::Off);
    within(async || register("late").await).await;
    within(async || cluster.servers[left].leader().await.is_empty()).await;
    for place in others(&cluster, left) {
        cluster.servers[place].kill();
        // Otherwise their kernels would still deliver what the killed processes had sent.
        network.cut(place, Cut::Off);
    }
    network.heal(left);
    // The surviving server serves a name that the client has not cached.
    within(async || is_web("early").await).await;
    for _ in 0..5 {
        let answer = client.ask("late.service.consul A").await;
        assert_eq!(answer.code(), ResponseCode::ServFail);
        assert_eq!(client.extended_errors("late").await, [NOT_READY]);
    }
    for place in others(&cluster, left) {
        network.heal(place);
        cluster.servers[place].start();
    }
    within(async || is_web("late").await).await;
    // A negative answer is trusted from servers that have a leader.
    within(async || client.ask("never.service.consul A").await.code() == ResponseCode::NXDomain)
        .await;
}

#[tokio::test]
#[ignore = "needs root, ip and nft"]
async fn leader_back_from_a_partition_keeps_the_sessions_of_healthy_agents() {
    let network = Network::new("returning", 4);
    let mut cluster = network.cluster_of(3).await;
    let client = network.client(4);
    let session = json!({});
    within(async || client.put("/v1/session/create", &session).await.is_ok()).await;
    let old = cluster.elects().await;
    let (returning, third) = ((old + 1) % 3, (old + 2) % 3);
    // Its log stays complete, but its gossip marks all others as failed.
    network.cut(returning, Cut::Gossip);
    within(async || {
        let members = cluster.servers[returning].get("/v1/agent/members").await;
        let members = members.unwrap().as_array().unwrap().clone();
        members.iter().filter(|it| it["Status"] == 4).count() == 3
    })
    .await;
    // The third server misses a write, and so cannot win the election.
    network.cut_from_raft(third, &[cluster.servers[old].ip]);
    within(async || cluster.servers[old].register("ahead", WEB).await.is_ok()).await;
    cluster.servers[old].kill();
    network.cut(old, Cut::Off);
    network.heal(returning);
    // A ping, as if from any member, ends the silence from which the server would infer that it is
    // partitioned.
    let ping = r"printf '\0\201\245SeqNo\1' >/dev/udp/$0/8301";
    let target = cluster.servers[returning].ip.to_string();
    let mut words: Vec<_> = client.behind.iter().map(String::as_str).collect();
    words.extend(["bash", "-c", ping, &target]);
    within(async || {
        run(&words).unwrap();
        cluster.servers[third].leader().await == format!("{target}:8300")
    })
    .await;
    // Once it has acted on the real failure, it would also have acted on the false ones.
    let leader = &cluster.servers[returning];
    within(async || {
        let path = format!("/v1/health/node/{}", cluster.servers[old].name);
        let checks = leader.get(&path).await.unwrap_or_default();
        checks[0]["Status"] == "critical"
    })
    .await;
    let sessions = leader.get("/v1/session/list").await.unwrap();
    assert_eq!(sessions[0]["Node"], client.name.as_str());
}
