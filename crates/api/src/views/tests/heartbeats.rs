//! Tests of heartbeats and the blocking queries that accompany them.

use super::*;

/// Counts heartbeats, full reads and contact reports during the next minute.
async fn count_a_minute(world: &World) -> [usize; 3] {
    let servers = &world.servers;
    let take = || {
        [&servers.heartbeats, &servers.follows, &world.heard]
            .map(|count| count.swap(0, Ordering::Relaxed))
    };
    servers.changed.notify_waiters();
    pass(SECOND * 5).await;
    take();
    pass(SECOND * 60).await;
    take()
}

#[tokio::test(start_paused = true)]
async fn an_idle_agent_stays_fresh_without_calls_and_sees_changes_at_once() {
    let world = World::new(Config::default());
    world.servers.set("consul", Some(8300));
    assert_eq!(count_a_minute(&world).await, [0, 0, 30]);
    world.servers.set("consul", Some(8301));
    pass(SECOND / 100).await;
    assert_eq!(world.port("consul"), Some(8301));
    pass(SECOND * 5).await;
    world.servers.down.store(true, Ordering::Relaxed);
    let [.., contacts] = count_a_minute(&world).await;
    assert_eq!(contacts, 0);
}

#[tokio::test(start_paused = true)]
async fn heartbeats_come_at_every_beat_with_another_view_or_without_a_leader() {
    for has_view in [true, false] {
        let world = World::new(Config::default());
        world.servers.set("consul", Some(8300));
        world.servers.set("web", Some(80));
        pass(SECOND * 5).await;
        if has_view {
            world.want("web").await.unwrap();
        } else {
            world.servers.cut_off.store(true, Ordering::Relaxed);
        }
        let counts = count_a_minute(&world).await;
        assert!(matches!(counts, [29..=30, 0..=1, _]), "{counts:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn servers_without_heartbeats_are_read_at_every_beat() {
    let world = World::new(Config::default());
    world.servers.foreign.store(true, Ordering::Relaxed);
    let counts = count_a_minute(&world).await;
    assert!(matches!(counts, [_, 29..=30, 29..=30]), "{counts:?}");
}

#[tokio::test(start_paused = true)]
async fn long_polls_move_to_another_server_with_the_heartbeats() {
    let world = World::new(Config::default());
    world.servers.set("consul", Some(8300));
    world.servers.set("web", Some(80));
    world.want("web").await.unwrap();
    pass(SECOND * 5).await;
    let [_, staying, _] = count_a_minute(&world).await;
    let moves = async {
        for _ in 0..5 {
            pass(SECOND * 10).await;
            world.servers.moved.store(true, Ordering::Relaxed);
        }
    };
    let ([_, moving, _], ()) = tokio::join!(count_a_minute(&world), moves);
    assert_eq!((staying, moving), (1, 5));
}
