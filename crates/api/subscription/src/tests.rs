//! Tests of channels and sessions together, with a paused clock.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::timeout_at;

use herald_acl::Permissions;
use herald_runtime::clock;
use herald_store::Phase;
use herald_store::partial::CatalogKey;

use crate::fixture::TestCluster;
use crate::protocol::{IDLE_HEARTBEAT_INTERVAL, Update};
use crate::{Channel, Event, Interruption};

const NOTHING: [&str; 0] = [];

fn service(name: &str) -> CatalogKey {
    CatalogKey::Service(name.parse().unwrap())
}

async fn events_within(channel: &mut Channel, seconds: u64) -> Vec<Event> {
    // The fraction keeps the end away from the heartbeats.
    let deadline = clock::now() + Duration::from_secs(seconds) + Duration::from_millis(1);
    let mut events = Vec::new();
    while let Ok(event) = timeout_at(deadline, channel.next()).await {
        events.push(event);
    }
    events
}

/// Describes the updates, and the closings by the server, of the next ten seconds.
async fn received(channel: &mut Channel) -> Vec<String> {
    let mut lines = Vec::new();
    for event in events_within(channel, 10).await {
        match event {
            Event::Batch(batch) => {
                lines.extend(batch.updates.iter().map(|(_, update)| describe(update)));
            }
            Event::Interrupted(Interruption::Closed(reason)) => lines.push(format!("{reason:?}")),
            Event::Interrupted(_) | Event::Opened { .. } => {}
        }
    }
    lines
}

fn describe(update: &Update) -> String {
    match update {
        Update::Unchanged => "unchanged".to_owned(),
        Update::Node(node) => format!("node {}", node.is_some()),
        Update::Owner(owner) => format!("owner {}", owner.is_some()),
        Update::Service(update) => {
            let delta = &update.delta;
            let mut words = vec![if delta.is_whole { "whole" } else { "delta" }.to_owned()];
            words.extend(delta.rows.iter().map(|row| format!("+{}", row.name().node)));
            words.extend(delta.removed.iter().map(|name| format!("-{}", name.node)));
            words.join(" ")
        }
    }
}

/// Starts servers that have `web` on the nodes `a` and `b`, and an agent that has received it.
async fn watching_web() -> (TestCluster, Channel) {
    let cluster = TestCluster::start();
    cluster.register("a", "web", 80);
    cluster.register("b", "web", 80);
    let channel = watch_web(&cluster).await;
    (cluster, channel)
}

async fn watch_web(cluster: &TestCluster) -> Channel {
    let mut channel = cluster.subscription().channel(|| None);
    channel.watch(service("web"));
    assert_eq!(received(&mut channel).await, ["whole +a +b"]);
    channel
}

fn hide_everything(cluster: &TestCluster) {
    let mut permissions = Permissions::default();
    permissions.accessor = Some("accessor".into());
    cluster.servers[0].replica.permissions.send_replace(Some(Arc::new(permissions)));
}

#[tokio::test(start_paused = true)]
async fn only_changed_instances_of_watched_services_are_sent() {
    let (cluster, mut channel) = watching_web().await;

    cluster.register("c", "web", 80);
    cluster.register("c", "db", 80);
    cluster.deregister("a");

    assert_eq!(received(&mut channel).await, ["delta +c -a"]);
}

#[tokio::test(start_paused = true)]
async fn missing_names_are_watched_like_others() {
    let cluster = TestCluster::start();
    let mut channel = cluster.subscription().channel(|| None);
    channel.watch(service("web"));
    channel.watch(CatalogKey::Node("a".parse().unwrap()));
    channel.watch(CatalogKey::Address("::ffff:10.0.0.1".parse().unwrap()));
    cluster.deregister("nobody");
    assert_eq!(received(&mut channel).await, ["whole", "node false", "owner false"]);

    cluster.register("a", "web", 80);
    assert_eq!(received(&mut channel).await, ["delta +a", "node true", "owner true"]);

    cluster.deregister("a");
    assert_eq!(received(&mut channel).await, ["delta -a", "node false", "owner false"]);
}

#[tokio::test(start_paused = true)]
async fn change_is_encoded_once_for_all_agents() {
    let (cluster, mut first) = watching_web().await;
    let mut second = watch_web(&cluster).await;
    let before = cluster.servers[0].metric("subscription_encodings_total");

    cluster.register("a", "web", 81);

    assert_eq!(received(&mut first).await, ["delta +a"]);
    assert_eq!(received(&mut second).await, ["delta +a"]);
    assert_eq!(cluster.servers[0].metric("subscription_encodings_total"), before + 1);
}

#[tokio::test(start_paused = true)]
async fn another_server_sends_only_the_difference() {
    let (cluster, mut channel) = watching_web().await;

    cluster.move_agents_to(1);
    assert_eq!(received(&mut channel).await, ["unchanged"]);

    cluster.register("b", "web", 81);
    cluster.move_agents_to(2);
    assert_eq!(received(&mut channel).await, ["delta +b"]);
}

#[tokio::test(start_paused = true)]
async fn server_whose_log_is_too_short_sends_only_changed_services_whole() {
    let (cluster, mut channel) = watching_web().await;
    cluster.register("c", "db", 80);
    channel.watch(service("db"));
    received(&mut channel).await;

    cluster.move_agents_to(1);
    cluster.register("b", "web", 81);
    cluster.install_snapshot(1);

    assert_eq!(received(&mut channel).await, ["whole +a +b", "unchanged"]);
}

#[tokio::test(start_paused = true)]
async fn another_cluster_sends_everything_again() {
    let (cluster, mut channel) = watching_web().await;
    cluster.servers[1].replica.cluster.store(2, Ordering::Relaxed);

    cluster.move_agents_to(1);

    assert_eq!(received(&mut channel).await, ["whole +a +b"]);
}

#[tokio::test(start_paused = true)]
async fn older_state_of_a_server_without_a_leader_is_not_accepted() {
    let (cluster, mut channel) = watching_web().await;
    cluster.servers[1].set_has_leader(false);

    cluster.move_agents_to(1);

    let events = events_within(&mut channel, 60).await;
    assert!(events.iter().all(|event| matches!(event, Event::Interrupted(_))), "{events:?}");
}

#[tokio::test(start_paused = true)]
async fn agent_leaves_a_server_that_has_lost_its_leader() {
    let (cluster, mut channel) = watching_web().await;
    cluster.announce_all_servers();

    cluster.servers[0].set_has_leader(false);

    assert_eq!(received(&mut channel).await, ["unchanged"]);
    assert_eq!(cluster.servers[0].metric("subscriptions"), 0);
}

#[tokio::test(start_paused = true)]
async fn slow_agent_delays_nobody_and_then_gets_the_difference() {
    let (cluster, mut slow) = watching_web().await;
    let mut fast = watch_web(&cluster).await;

    for port in 1..=100 {
        cluster.register("a", "web", port);
        assert_eq!(received(&mut fast).await, ["delta +a"]);
    }
    cluster.deregister("b");

    let updates = received(&mut slow).await;
    assert!(updates.len() < 30, "{updates:?}");
    assert_eq!(updates.last().unwrap(), "delta +a -b");
}

#[tokio::test(start_paused = true)]
async fn more_watches_than_the_connection_buffers_are_all_answered() {
    let cluster = TestCluster::start();
    let mut channel = cluster.subscription().channel(|| None);
    for number in 0..2_000 {
        channel.watch(service(&format!("s{number}")));
    }

    assert_eq!(received(&mut channel).await.len(), 2_000);
}

#[tokio::test(start_paused = true)]
async fn changed_permissions_start_anew_and_hidden_changes_cause_no_update() {
    let (cluster, mut channel) = watching_web().await;
    channel.watch(CatalogKey::Node("a".parse().unwrap()));
    channel.watch(CatalogKey::Address([10, 0, 0, 1].into()));
    received(&mut channel).await;

    hide_everything(&cluster);
    cluster.register("c", "web", 80);
    let expected = ["PermissionsChanged", "whole", "node false", "owner false"];
    assert_eq!(received(&mut channel).await, expected);

    cluster.deregister("a");
    assert_eq!(received(&mut channel).await, NOTHING);

    // A resumed watch does not tell whether the service has changed either.
    cluster.move_agents_to(0);
    assert_eq!(received(&mut channel).await, expected[1..]);
}

#[tokio::test(start_paused = true)]
async fn deleted_token_gets_no_further_change() {
    let (cluster, mut channel) = watching_web().await;

    cluster.servers[0].replica.permissions.send_replace(None);
    cluster.register("c", "web", 80);

    let mut lines = received(&mut channel).await;
    lines.dedup();
    assert_eq!(lines, ["PermissionsChanged", "Refused"]);
}

#[tokio::test(start_paused = true)]
async fn new_cluster_denies_no_service_until_its_agents_have_registered() {
    let (cluster, mut channel) = watching_web().await;
    let reader = &cluster.servers[0].replica.reader;
    reader.set_phase(Phase::Registering);

    channel.watch(service("db"));
    assert_eq!(received(&mut channel).await, NOTHING);

    reader.set_phase(Phase::Ready);
    assert_eq!(received(&mut channel).await, ["whole"]);
}

#[tokio::test(start_paused = true)]
async fn rate_limit_holds_back_new_watches_but_no_change() {
    let (cluster, mut channel) = watching_web().await;
    cluster.servers[0].is_rate_limited.store(true, Ordering::Relaxed);
    channel.watch(service("db"));
    assert_eq!(received(&mut channel).await, NOTHING);

    cluster.register("a", "web", 81);
    assert_eq!(received(&mut channel).await, ["delta +a"]);

    cluster.servers[0].is_rate_limited.store(false, Ordering::Relaxed);
    assert_eq!(received(&mut channel).await, ["whole"]);
}

#[tokio::test(start_paused = true)]
async fn heartbeats_are_rare_only_while_the_agent_is_idle_and_there_is_a_leader() {
    let (cluster, mut channel) = watching_web().await;
    assert_eq!(events_within(&mut channel, 60).await.len(), 30);

    channel.set_heartbeat_interval(IDLE_HEARTBEAT_INTERVAL);
    received(&mut channel).await;
    assert_eq!(events_within(&mut channel, 60).await.len(), 0);

    cluster.servers[0].set_has_leader(false);
    assert_eq!(events_within(&mut channel, 59).await.len(), 30);
}

#[tokio::test(start_paused = true)]
async fn server_forgets_removed_watches_channels_and_subscriptions() {
    let cluster = TestCluster::start();
    let server = &cluster.servers[0];
    let subscription = cluster.subscription();
    let mut first = subscription.channel(|| None);
    let mut second = subscription.channel(|| None);
    for channel in [&mut first, &mut second] {
        channel.watch(service("web"));
        channel.watch(service("db"));
        received(channel).await;
    }
    assert_eq!((server.metric("subscriptions"), server.metric("subscription_names")), (1, 4));

    first.unwatch(&service("db"));
    drop(second);
    received(&mut first).await;
    assert_eq!(server.metric("subscription_names"), 1);

    drop(first);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!((server.metric("subscriptions"), server.metric("subscription_names")), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn agent_of_a_large_datacenter_waits_before_it_reconnects() {
    let (cluster, mut channel) = watching_web().await;
    while cluster.rotation.reconnect_delay() < Duration::from_secs(3) {
        cluster.rotation.set_node_count(10_000);
    }
    let is_opened = |event: &Event| matches!(event, Event::Opened { .. });

    cluster.move_agents_to(1);
    assert!(!events_within(&mut channel, 1).await.iter().any(is_opened));
    cluster.announce_all_servers();
    assert!(!events_within(&mut channel, 1).await.iter().any(is_opened));

    assert!(events_within(&mut channel, 5).await.iter().any(is_opened));
}
