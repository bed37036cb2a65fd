//! `?cached`: an agent keeps responding after its servers are gone.

use std::time::Duration;

use herald_http_client::Method;

use super::*;

/// The response to a read with `?cached`.
#[derive(Debug)]
struct CachedResponse {
    /// The `X-Cache` header: `HIT` or `MISS`.
    cache: String,
    /// The `Age` header.
    age_seconds: Option<u64>,
    /// The `X-Consul-Index` header.
    index: u64,
    body: String,
}

/// Sends a read that must succeed.
async fn read(agent: &Server, path: &str) -> CachedResponse {
    let (headers, body): (_, Value) =
        agent.http().send_and_decode(Method::GET, path, "").await.expect(path);
    let header = |name: &str| headers.get(name).map(|value| value.to_str().unwrap());
    let number = |name: &str| header(name).map(|value| value.parse::<u64>().unwrap());
    CachedResponse {
        cache: header("x-cache").unwrap().to_owned(),
        age_seconds: number("age"),
        index: number("x-consul-index").unwrap(),
        body: body.to_string(),
    }
}

#[tokio::test]
async fn cached_reads_track_changes_and_outlive_the_servers() {
    // `datacenter(2, 1, ..)` starts dc2 with one server. `put_web(server, 2, ..)` registers `web`
    // on the node `vm2`, at 10.2.0.1.
    let (mut dc1, mut dc2) = tokio::join!(datacenter(1, 1, &[]), datacenter(2, 1, &[]));
    join(&[&dc1, &dc2]).await;
    let client = client(&dc1, &[]).await;
    for (server, number) in [(&dc1.servers[0], 1), (&dc2.servers[0], 2)] {
        put_web(server, number, "critical", Value::Null).await;
        let query = json!({"Name": "q", "Service": {"Service": "web"}}).to_string();
        let created =
            server.http().send_and_decode::<Value>(Method::POST, "/v1/query", query).await;
        created.unwrap();
    }

    let paths = |datacenter: &str| {
        ["health/service/web", "catalog/service/web", "catalog/services", "query/q/execute"]
            .map(|path| format!("/v1/{path}?cached&dc={datacenter}"))
    };
    for (agent, datacenter) in [(&client, "dc1"), (&client, "dc2"), (&dc1.servers[0], "dc2")] {
        for path in paths(datacenter) {
            let first = read(agent, &path).await;
            let second = read(agent, &path).await;
            assert_eq!(first.cache, "MISS", "{path}");
            assert_eq!(first.age_seconds, None, "{path}");
            assert_eq!(second.cache, "HIT", "{path}");
        }
    }

    // A cached blocking query returns when the service changes.
    let [health, _, _, query] = paths("dc2");
    let blocking = format!("{health}&index={}", read(&client, &health).await.index);
    let change = async {
        wait_until(async || client.metric("herald_http_blocking_queries").await == Some(1)).await;
        put_web(&dc2.servers[0], 2, "passing", Value::Null).await;
    };
    let (woken, ()) = tokio::join!(read(&client, &blocking), change);
    assert!(woken.body.contains(r#""Status":"passing""#), "{woken:?}");
    wait_until(async || read(&client, &query).await.body.contains("vm2")).await;

    // Without dc2's server, the cached responses are still served, and their `Age` grows.
    dc2.servers[0].kill();
    for agent in [&dc1.servers[0], &client] {
        wait_until(async || read(agent, &health).await.age_seconds >= Some(3)).await;
        for path in paths("dc2") {
            assert_eq!(read(agent, &path).await.cache, "HIT", "{path}");
        }
    }
    assert_eq!(read(&client, &health).await.body, woken.body);

    // The same holds for a client agent that has lost its own server.
    dc1.servers[0].kill();
    for path in paths("dc1") {
        assert!(read(&client, &path).await.body.contains("web"), "{path}");
    }
}

#[tokio::test]
async fn cached_blocking_query_evicts_nothing_and_does_not_wait_for_a_future_index() {
    let dc1 = datacenter(1, 1, &[]).await;
    let client = client(&dc1, &[]).await;
    // A read of a service's health would come from the subscription instead of this cache.
    let path = |number| format!("/v1/catalog/service/s{number}?cached");
    // No server has reached this index.
    let future_index = format!("{}&index=999999", path(0));
    let response = tokio::time::timeout(Duration::from_secs(15), read(&client, &future_index));
    response.await.expect("the query returns after about a second");

    // Fill the cache, which holds 500 responses per datacenter.
    for number in 0..500 {
        read(&client, &path(number)).await;
    }
    // The cache is full, and a blocking query may not evict an entry. So the response to this query
    // for another service is not cached.
    read(&client, &format!("{}&index=1&wait=1ms", path(500))).await;
    assert_eq!(read(&client, &path(500)).await.cache, "MISS");
}
