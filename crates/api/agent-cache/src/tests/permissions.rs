//! Tests of changes of what the DNS token may read.

use super::*;

/// Waits until a fetch is in flight, and then changes whether the DNS token hides all names.
async fn set_hidden_during_fetch(world: &TestCache, is_hidden: bool) {
    // Yield instead of sleeping, so that the clock stands still and the fetch cannot finish.
    while world.reads() == 0 {
        tokio::task::yield_now().await;
    }
    world.servers.is_hidden.store(is_hidden, Ordering::Relaxed);
    world.servers.permission_changes.send_replace(());
}

#[tokio::test(start_paused = true)]
async fn name_that_is_hidden_during_its_fetch_is_not_cached() {
    let world = TestCache::new(Config::default());
    world.servers.set("web", Some(80));

    let (presence, ()) = tokio::join!(world.fetch("web"), set_hidden_during_fetch(&world, true));

    assert_eq!(presence, Ok(Presence::Missing));
    assert_eq!(world.port("web"), None);
}

#[tokio::test(start_paused = true)]
async fn name_that_is_revealed_during_its_fetch_is_found() {
    let world = TestCache::new(Config::default());
    world.servers.set("web", Some(80));
    world.servers.is_hidden.store(true, Ordering::Relaxed);

    let (presence, ()) = tokio::join!(world.fetch("web"), set_hidden_during_fetch(&world, false));

    assert_eq!(presence, Ok(Presence::Present));
    assert_eq!(world.port("web"), Some(80));
}
