//! Reads and writes of keys, with their Raft indexes and size limits.
//!
//! `send` and `status_and_text` take a method and a path relative to `/v1/`, such as `GET kv/a`.

use serde_json::json;

use super::{kv_op, send, status_and_text, transact};
use crate::support::agent::TestAgent;
use crate::support::eventually;
use crate::support::http::get;
use crate::support::in_process::InProcessApi;

#[tokio::test]
async fn keys_can_be_read_as_json_raw_values_or_listings() {
    let api = InProcessApi::start().await;
    let address = api.address;
    assert_eq!(status_and_text(address, "GET kv/?keys", "").await, "200 []");
    for key in ["d/b/c", "d", "d%2Fa", "D/a", "d/", "d-x", "a%20b+c"] {
        assert_eq!(status_and_text(address, &format!("PUT kv/{key}"), "<v>").await, "200 true");
    }
    for (line, expected) in [
        ("GET kv/?keys&separator=/", r#"200 ["D/","a b+c","d","d-x","d/"]"#),
        ("GET kv/d/?keys&separator=/&recurse", r#"200 ["d/","d/a","d/b/"]"#),
        ("GET kv/d/?keys", r#"200 ["d/","d/a","d/b/c"]"#),
        ("GET kv/d?raw", "200 <v>"),
        ("GET kv/x", "404 "),
        ("GET kv/x?raw", "404 "),
        ("GET kv/x?keys", "404 "),
        ("GET kv/x?recurse", "404 "),
        ("GET kv/", "400 Missing key name"),
    ] {
        assert_eq!(status_and_text(address, line, "").await, expected, "{line}");
    }
    // The keys with the prefix `d` are, in order: `d`, `d-x`, `d/`, `d/a` and `d/b/c`.
    assert_eq!(send(address, "GET kv/d?recurse", "").await.json()[4]["Key"], "d/b/c");
    let raw = send(address, "GET kv/d?raw", "").await;
    assert_eq!(raw.header("Content-Security-Policy"), Some("sandbox"));
    assert_eq!(raw.header("X-Consul-Default-Acl-Policy"), Some("allow"));
    assert!(send(address, "GET kv/x", "").await.index() >= 1);

    // The flags are `u64::MAX`.
    send(address, "PUT kv/e?flags=18446744073709551615", "").await;
    let reply = send(address, "GET kv/e", "").await;
    let index = reply.index();
    let expected = format!(
        r#"[{{"LockIndex":0,"Key":"e","Flags":18446744073709551615,"Value":null,"CreateIndex":{index},"ModifyIndex":{index}}}]"#
    );
    assert_eq!(reply.text(), expected);
    assert_eq!(status_and_text(address, "GET kv/e?raw", "").await, "200 ");

    // herald encodes a value as base64 in chunks of 192 bytes, so test lengths on both sides of
    // that boundary.
    let digits = "0123456789".repeat(100);
    for length in [1, 192, 193, 1_000] {
        let value = &digits[..length];
        send(address, "PUT kv/e", value).await;
        let expected = data_encoding::BASE64.encode(value.as_bytes());
        assert_eq!(send(address, "GET kv/e", "").await.json()[0]["Value"], expected);
    }
}

#[tokio::test]
async fn cas_write_succeeds_only_at_the_matching_index() {
    let api = InProcessApi::start().await;
    let address = api.address;
    assert_eq!(status_and_text(address, "PUT kv/k?cas=0", "1").await, "200 true");
    let index = send(address, "GET kv/k", "").await.index();
    for (line, expected) in [
        // Index 0 matches only a missing key, and any other index only an existing key.
        ("PUT kv/k?cas=0", "false"),
        ("PUT kv/other?cas=5", "false"),
        ("DELETE kv/k?cas=0", "false"),
        // Deleting a missing key succeeds at any index.
        ("DELETE kv/other?cas=5", "true"),
        (&format!("PUT kv/k?cas={index}"), "true"),
        // The write above has changed the key's index.
        (&format!("DELETE kv/k?cas={index}"), "false"),
    ] {
        assert_eq!(send(address, line, "2").await.text(), expected, "{line}");
    }
    assert_eq!(status_and_text(address, "GET kv/k?raw", "").await, "200 2");
}

#[tokio::test]
async fn keys_with_empty_or_dot_segments_are_distinct() {
    let api = InProcessApi::start().await;
    let address = api.address;
    let keys = ["/a/b", "a/./b", "a//b", "a/b", "a/b/.", "a/c/../b"];
    // Escape the slashes, so that these segments are part of the key and not of the URL's path.
    let line = |method: &str, key: &str| format!("{method} kv/{}?raw", key.replace('/', "%2F"));
    for key in keys {
        assert_eq!(status_and_text(address, &line("PUT", key), key).await, "200 true");
    }
    assert_eq!(send(address, "GET kv/?keys", "").await.json(), json!(keys));
    for key in keys {
        assert_eq!(send(address, &line("GET", key), "").await.text(), key);
    }
    assert_eq!(status_and_text(address, "GET kv/a%2F%2F?keys", "").await, r#"200 ["a//b"]"#);

    let set = transact(address, &[kv_op("set", "a//b"), kv_op("delete", "/a/b")]).await;
    assert_eq!(set.json()["Results"][0]["KV"]["Key"], "a//b");
    assert_eq!(status_and_text(address, "DELETE kv/a%2F%2F?recurse", "").await, "200 true");
    assert_eq!(status_and_text(address, "GET kv/a/b?raw", "").await, "200 a/b");
    // With unescaped slashes, a read is redirected to the normalized path.
    assert_eq!(send(address, "GET kv/a//b", "").await.status, 301);
}

#[tokio::test]
async fn invalid_write_is_rejected_and_changes_nothing() {
    let api = InProcessApi::start().await;
    let address = api.address;
    let largest_value = "v".repeat(524_288);
    let longest_key = "k".repeat(4_096);
    assert_eq!(
        status_and_text(address, &format!("PUT kv/{longest_key}"), &largest_value).await,
        "200 true"
    );
    let initial_index = send(address, "GET kv/?keys", "").await.index();

    for (line, expected) in [
        ("PUT kv/", "400 Missing key name"),
        ("DELETE kv/", "400 Missing key name"),
        ("DELETE kv/?recurse=false", "400 Missing key name"),
        ("DELETE kv//?recurse", "400 Invalid key: its path"),
        ("DELETE kv/app//?recurse", "400 Invalid key: its path"),
        ("PUT kv/a//b", "400 Invalid key: its path"),
        ("PUT kv//a", "400 Invalid key: its path"),
        ("PUT kv/a/%2e%2e/b", "400 Invalid key: its path"),
        ("DELETE kv/k?recurse&cas=1", "400 Conflicting flags: cas=1&recurse="),
        ("PUT kv/k?cas=1&acquire=a", "400 Conflicting flags: acquire=a&cas=1"),
        ("PUT kv/k?flags=-1", "400 Invalid flags"),
        ("PUT kv/k?cas=", "400 Invalid cas"),
        ("PUT kv/k?release=", "400 missing session"),
        ("PUT kv/k?acquire=zz", r#"500 invalid session "zz""#),
        ("PUT kv/a%00", "400 Invalid key"),
        ("PUT kv/a%ff", "400 path is not UTF-8"),
        (&format!("PUT kv/{longest_key}k"), "400 Invalid key: it has 4097 bytes, at most 4096"),
        // This request is valid. `recurse=0` is not recursive, so it deletes only the missing key
        // `k`, and not the longest key, which starts with `k`.
        ("DELETE kv/k?recurse=0", "200 true"),
    ] {
        let actual = status_and_text(address, line, "").await;
        assert!(actual.starts_with(expected), "{line}: {actual}");
    }
    let expected = "413 Request body(524289 bytes) too large, max size: 524288 bytes.";
    assert_eq!(status_and_text(address, "PUT kv/k", &(largest_value + "v")).await, expected);
    assert_eq!(send(address, "GET kv/?keys", "").await.index(), initial_index);
}

#[tokio::test]
async fn blocking_query_on_a_missing_key_wakes_only_on_its_creation() {
    let api = InProcessApi::start().await;
    let address = api.address;
    let path = format!("/v1/kv/a?index={}", send(address, "GET kv/a", "").await.index());
    let write = async {
        eventually(async || api.metrics.to_openmetrics().contains("blocking_queries 1")).await;
        for line in ["PUT kv/a/b", "PUT kv/ab", "DELETE kv/ab", "PUT kv/a"] {
            send(address, line, "1").await;
        }
    };
    let (created, ()) = tokio::join!(get(address, &path), write);
    assert_eq!(created.json()[0]["Key"], "a");

    send(address, "DELETE kv/a", "").await;
    let deleted = get(address, &format!("/v1/kv/a?index={}", created.index())).await;
    assert!(deleted.status == 404 && deleted.index() > created.index());
}

#[tokio::test]
async fn full_kv_store_rejects_writes_that_grow_it_but_catalog_and_sessions_still_work() {
    let agent = TestAgent::with_config(r#"{"limits": {"kv_max_bytes": 1000}}"#).await;
    let address = agent.http_address();
    let value = "v".repeat(600);
    assert_eq!(status_and_text(address, "PUT kv/a", &value).await, "200 true");

    for (line, value) in [("PUT kv/b", value.clone()), ("PUT kv/a", value.repeat(2))] {
        let rejected = status_and_text(address, line, &value).await;
        assert!(rejected.starts_with("429 failed inserting key"), "{rejected}");
        assert!(rejected.ends_with("(limits.kv_max_bytes)"), "{rejected}");
    }
    // Replacing a value with one of the same length does not grow the store.
    assert_eq!(status_and_text(address, "PUT kv/a", &"w".repeat(600)).await, "200 true");

    agent.register_in_catalog(json!({"Node": "x", "Address": "10.0.0.1"})).await;
    let session = super::create_session(address, json!({"Node": "x", "Checks": []})).await;
    send(address, &format!("PUT kv/a?acquire={session}"), &value).await;
    let metrics = get(address, "/v1/agent/metrics?format=prometheus").await.text();
    for line in ["kv_entries 1", "kv_locks 1", "kv_max_bytes 1000", "sessions 1"] {
        assert!(metrics.contains(&format!("\nherald_{line}")), "{line}");
    }
    send(address, "DELETE kv/a", "").await;
    assert_eq!(status_and_text(address, "PUT kv/b", &value).await, "200 true");
    agent.stop().await;
}
