//! Tests of heartbeats, with which a client agent confirms that the servers are reachable, and of
//! the blocking queries that keep its cache entries up to date. The
//! agent always has an entry of the `consul` service, and is idle if it has no other.

use super::*;

/// Waits 5 s to settle, then returns the number of heartbeats, watcher reads and reports of server
/// contact during the next minute.
async fn count_calls_for_a_minute(world: &TestCache) -> [usize; 3] {
    let servers = &world.servers;
    let take_counts = || {
        [&servers.heartbeats, &servers.watches, &world.contacts]
            .map(|count| count.swap(0, Ordering::Relaxed))
    };
    servers.changed.notify_waiters();
    advance(SECOND * 5).await;
    take_counts();
    advance(SECOND * 60).await;
    take_counts()
}

#[tokio::test(start_paused = true)]
async fn idle_agent_stays_fresh_without_calls_and_sees_changes_immediately() {
    let world = TestCache::new(Config::default());
    world.servers.set("consul", Some(8300));
    // No new call is made, yet contact is reported every two seconds.
    assert_eq!(count_calls_for_a_minute(&world).await, [0, 0, 30]);
    world.servers.set("consul", Some(8301));
    advance(SECOND / 100).await;
    assert_eq!(world.port("consul"), Some(8301));
    advance(SECOND * 5).await;
    world.servers.down.store(true, Ordering::Relaxed);
    let [.., contacts] = count_calls_for_a_minute(&world).await;
    assert_eq!(contacts, 0);
}

#[tokio::test(start_paused = true)]
async fn heartbeats_are_periodic_with_other_entries_or_without_a_leader() {
    for has_entry in [true, false] {
        let world = TestCache::new(Config::default());
        world.servers.set("consul", Some(8300));
        world.servers.set("web", Some(80));
        advance(SECOND * 5).await;
        if has_entry {
            world.fetch("web").await.unwrap();
        } else {
            world.servers.partitioned.store(true, Ordering::Relaxed);
        }
        let counts = count_calls_for_a_minute(&world).await;
        // A heartbeat every two seconds, and at most one blocking query per minute.
        assert!(matches!(counts, [29..=30, 0..=1, _]), "{counts:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn servers_without_heartbeat_support_are_polled_instead() {
    let world = TestCache::new(Config::default());
    world.servers.is_consul.store(true, Ordering::Relaxed);
    let counts = count_calls_for_a_minute(&world).await;
    // A watcher read, and a report of contact, every two seconds.
    assert!(matches!(counts, [_, 29..=30, 29..=30]), "{counts:?}");
}

#[tokio::test(start_paused = true)]
async fn blocking_queries_follow_the_heartbeat_to_another_server() {
    let world = TestCache::new(Config::default());
    world.servers.set("consul", Some(8300));
    world.servers.set("web", Some(80));
    world.fetch("web").await.unwrap();
    advance(SECOND * 5).await;
    let [_, reads_without_switches, _] = count_calls_for_a_minute(&world).await;
    let switch_servers = async {
        for _ in 0..5 {
            advance(SECOND * 10).await;
            world.servers.server_changed.store(true, Ordering::Relaxed);
        }
    };
    let ([_, reads_with_switches, _], ()) =
        tokio::join!(count_calls_for_a_minute(&world), switch_servers);
    assert_eq!((reads_without_switches, reads_with_switches), (1, 5));
}
