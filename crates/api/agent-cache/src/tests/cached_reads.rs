//! Tests that `?cached` reads do not use up the fetches, entries or blocking queries that DNS names
//! need.

use herald_api::encoding::CachedRead;

use super::*;

/// Returns the key of a read that differs for each `number`.
fn cached_read(number: usize) -> CacheKey {
    CacheKey::Read(Arc::new(CachedRead {
        method: "Health.ServiceNodes",
        request: number.to_string().into_bytes(),
        token: None,
        is_polled: false,
    }))
}

#[tokio::test(start_paused = true)]
async fn name_is_fetched_during_a_flood_of_cached_reads() {
    let world = TestCache::new(Config::default());
    world.servers.set("web", Some(80));
    let mut requests: Vec<BoxedFetch<'_>> = Vec::new();
    // These are more than the 64 reads that may be in flight at once.
    for number in 0..100 {
        requests.push(Box::pin(world.cache.fetch(cached_read(number))));
    }
    requests.push(Box::pin(world.fetch("web")));

    let results = join_requests(requests).await;

    assert!(results.contains(&Err(CacheError::Busy)));
    assert_eq!(world.port("web"), Some(80));
}

#[tokio::test(start_paused = true)]
async fn cached_reads_evict_no_name() {
    let world = TestCache::new(Config { max_entries: 8, ..Config::default() });
    world.servers.set("web", Some(80));
    world.servers.set("db", Some(81));
    world.fetch("web").await.unwrap();

    for number in 0..20 {
        world.cache.fetch(cached_read(number)).await.unwrap();
    }
    world.fetch("db").await.unwrap();

    assert_eq!(world.port("web"), Some(80));
    assert_eq!(world.port("db"), Some(81));
}

#[tokio::test(start_paused = true)]
async fn cached_reads_delay_no_change_of_a_name() {
    let world = TestCache::new(Config::default());
    for number in 0..500 {
        world.cache.fetch(cached_read(number)).await.unwrap();
    }
    advance(SECOND).await;
    let names: Vec<_> = (0..=500).map(|number| format!("s{number}")).collect();
    for name in &names {
        world.servers.set(name, Some(80));
    }
    for name in &names {
        world.fetch(name).await.unwrap();
    }

    world.servers.set("s500", Some(81));
    advance(SECOND).await;

    assert_eq!(world.port("s500"), Some(81));
}
