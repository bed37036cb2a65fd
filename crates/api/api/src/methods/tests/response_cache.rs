//! The bound and the metrics of the response cache. `tests/acl/shared_responses.rs` checks its content.

use std::sync::Arc;

use futures_util::future::join_all;
use serde_json::{Value, json};

use herald_msgpack::Writer;
use herald_runtime::metrics::Metrics;

use crate::methods::fixture::Fixture;
use crate::{ResponseCache, wire};

async fn fixture_with_cache(max_bytes: u64) -> (Fixture, Metrics) {
    let mut fixture = Fixture::new().await;
    let metrics = Metrics::new();
    fixture.service.responses = Arc::new(ResponseCache::with_capacity(max_bytes, "rpc", &metrics));
    (fixture, metrics)
}

async fn call(fixture: &Fixture, method: &str, mut request: Value) -> Vec<u8> {
    request["Datacenter"] = "dc1".into();
    let mut body = Vec::new();
    wire::json::write(&request, &mut Writer::old_dialect(&mut body));
    fixture.call(method, &body).await.unwrap()
}

async fn set(fixture: &Fixture, key: &str, bytes: usize) {
    let entry = json!({"Key": key, "Value": "v".repeat(bytes)});
    call(fixture, "KVS.Apply", json!({"Op": "set", "DirEnt": entry})).await;
}

fn metric(metrics: &Metrics, name: &str) -> u64 {
    let text = metrics.to_prometheus();
    let name_with_brace = format!("response_cache_{name}{{");
    let line = text.lines().find(|line| line.contains(&name_with_brace)).unwrap();
    let (_, number) = line.rsplit_once(' ').unwrap();
    number.parse().unwrap()
}

#[tokio::test]
async fn concurrent_readers_share_one_encoding_of_each_version() {
    let (fixture, metrics) = fixture_with_cache(10_000_000).await;
    // A response with this many rows is encoded on another thread, which lets the other readers
    // arrive meanwhile.
    join_all((0..1_000).map(async |number| set(&fixture, &format!("k{number}"), 10).await)).await;
    for version in 1..=2 {
        set(&fixture, "k0", 100 * version).await;
        let lists =
            join_all((0..50).map(|_| call(&fixture, "KVS.List", json!({"Key": "k"})))).await;
        assert!(lists.iter().all(|list| *list == lists[0]));
        // For each version, one of the 50 readers misses and the other 49 hit.
        assert_eq!(metric(&metrics, "misses_total"), version as u64);
        assert_eq!(metric(&metrics, "hits_total"), 49 * version as u64);
    }
}

#[tokio::test]
async fn cache_stays_within_its_bound() {
    let (fixture, metrics) = fixture_with_cache(100_000).await;
    // Thirty values of 10,000 bytes overflow the cache, and the last value is larger than the whole
    // cache.
    for (number, bytes) in [10_000; 30].into_iter().chain([200_000]).enumerate() {
        let key = number.to_string();
        set(&fixture, &key, bytes).await;
        assert!(call(&fixture, "KVS.Get", json!({"Key": key})).await.len() > bytes);
        // The lower bound shows that the cache is never emptied, even by the oversized value.
        assert!((10_000..=100_000).contains(&metric(&metrics, "bytes")), "{number}");
    }
}
