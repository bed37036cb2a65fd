//! Tests of heartbeats, with which a client agent confirms that the servers are reachable, and of
//! the blocking queries that keep its cache entries up to date. The agent always has an entry of
//! the `consul` service, and is idle if it has no other.

use super::*;

/// How often the cache was active during one minute.
#[derive(Debug, PartialEq, Eq)]
struct Counts {
    heartbeats: usize,
    /// Reads by watchers.
    watches: usize,
    /// Reports of contact with a server.
    contacts: usize,
}

/// Waits 5 s to settle, then counts the calls of the next minute.
async fn count_calls_for_a_minute(world: &TestCache) -> Counts {
    let servers = &world.servers;
    let take_counts = || Counts {
        heartbeats: servers.heartbeats.swap(0, Ordering::Relaxed),
        watches: servers.watches.swap(0, Ordering::Relaxed),
        contacts: world.contacts.swap(0, Ordering::Relaxed),
    };
    // Wake the pending calls, so that they notice the flags that the test has set.
    servers.changed.notify_waiters();
    advance(SECOND * 5).await;
    // Discard what was counted up to now.
    take_counts();
    advance(SECOND * 60).await;
    take_counts()
}

#[tokio::test(start_paused = true)]
async fn idle_agent_stays_fresh_without_calls_and_sees_changes_immediately() {
    let world = TestCache::new(Config::default());
    world.servers.set("consul", Some(8300));
    // No new call is made, yet contact is reported every two seconds.
    let counts = count_calls_for_a_minute(&world).await;
    assert_eq!(counts, Counts { heartbeats: 0, watches: 0, contacts: 30 });

    world.servers.set("consul", Some(8301));
    advance(SECOND / 100).await;
    assert_eq!(world.port("consul"), Some(8301));

    advance(SECOND * 5).await;
    world.servers.down.store(true, Ordering::Relaxed);
    assert_eq!(count_calls_for_a_minute(&world).await.contacts, 0);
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
        assert!(matches!(counts, Counts { heartbeats: 29..=30, watches: 0..=1, .. }), "{counts:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn servers_without_heartbeat_support_are_polled_instead() {
    let world = TestCache::new(Config::default());
    world.servers.is_consul.store(true, Ordering::Relaxed);
    let counts = count_calls_for_a_minute(&world).await;
    // A watcher read, and a report of contact, every two seconds.
    assert!(matches!(counts, Counts { watches: 29..=30, contacts: 29..=30, .. }), "{counts:?}");
}

#[tokio::test(start_paused = true)]
async fn blocking_queries_follow_the_heartbeat_to_another_server() {
    let world = TestCache::new(Config::default());
    world.servers.set("consul", Some(8300));
    world.servers.set("web", Some(80));
    world.fetch("web").await.unwrap();
    advance(SECOND * 5).await;
    let without_switches = count_calls_for_a_minute(&world).await;

    let switch_servers = async {
        for _ in 0..5 {
            advance(SECOND * 10).await;
            world.servers.server_changed.store(true, Ordering::Relaxed);
        }
    };
    let (with_switches, ()) = tokio::join!(count_calls_for_a_minute(&world), switch_servers);

    // The query for `web` is normally renewed once a minute. Each switch sends it again at once.
    assert_eq!(without_switches.watches, 1);
    assert_eq!(with_switches.watches, 5);
}
