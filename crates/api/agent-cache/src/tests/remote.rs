//! Tests of features specific to the cache of a remote datacenter: watching names that do not exist,
//! and a memory limit.

use herald_store::partial::CatalogKey;

use super::*;

#[tokio::test(start_paused = true)]
async fn watched_name_stays_missing_without_further_fetches() {
    let world = TestCache::new(Config::remote());
    world.servers.set("other", Some(80));
    let web = CatalogKey::Service("web".parse().unwrap());
    let is_absent = || world.cache.absent().contains(&web);
    assert_eq!(world.cache.watch(service("web")).await, Ok(Presence::Missing));
    advance(30 * SECOND).await;
    assert_eq!(world.fetch("web").await, Ok(Presence::Missing));
    assert!(is_absent());

    for port in [Some(80), None, Some(81)] {
        world.servers.set("web", port);
        advance(SECOND).await;
        assert_eq!((world.port("web"), is_absent()), (port, port.is_none()));
    }
    assert_eq!(world.reads(), 1);

    world.servers.set("web", None);
    // Wait longer than the ten minutes after which an unused entry is evicted. One entry remains:
    // every agent permanently watches `consul`, the service that lists the servers.
    advance(700 * SECOND).await;
    assert_eq!((world.cache.count(), is_absent()), (1, false), "evicted when unused");
}

#[tokio::test(start_paused = true)]
async fn oldest_entries_are_evicted_at_the_memory_limit() {
    let names = ["a", "b", "c", "d"];
    // Measure the size of two entries, and use it as the limit.
    let measured = TestCache::new(Config::remote());
    for name in &names[..2] {
        measured.servers.set(name, Some(80));
        measured.fetch(name).await.unwrap();
    }
    let max_bytes = measured.reader.catalog().bytes();
    let world = TestCache::new(Config { max_bytes, ..Config::remote() });

    for name in names {
        world.servers.set(name, Some(80));
        assert_eq!(world.fetch(name).await, Ok(Presence::Present));
    }

    assert_eq!(names.map(|name| world.port(name)), [None, None, Some(80), Some(80)]);
}
