//! Tests of the heartbeat of an agent without a subscription: the reads of the `consul` service,
//! with which it confirms that the servers are reachable.

use super::*;

/// How often the cache was active during one minute.
#[derive(Debug, PartialEq, Eq)]
struct Counts {
    /// Reads by watchers.
    watches: usize,
    /// Reports of contact with a server.
    contacts: usize,
}

/// Waits 5 s to settle, then counts the calls of the next minute.
async fn count_calls_for_a_minute(world: &TestCache) -> Counts {
    let servers = &world.servers;
    let take_counts = || Counts {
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
async fn servers_without_heartbeat_support_are_polled_instead() {
    let world = TestCache::new(Config::default());
    let counts = count_calls_for_a_minute(&world).await;
    // A watcher read, and a report of contact, every two seconds.
    assert!(matches!(counts, Counts { watches: 29..=30, contacts: 29..=30 }), "{counts:?}");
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
    // The other 29 or 30 reads are the heartbeat's.
    assert!(matches!(without_switches.watches, 30..=31), "{without_switches:?}");
    assert!(matches!(with_switches.watches, 34..=35), "{with_switches:?}");
}
