//! Reads and writes of keys, their indexes and their limits.

use serde_json::json;

use super::{on_key, said, send, transact};
use crate::support::agent::TestAgent;
use crate::support::eventually;
use crate::support::http::get;
use crate::support::parts::Parts;

#[tokio::test]
async fn keys_are_read_in_every_form() {
    let at = Parts::start().await;
    let at = at.address;
    assert_eq!(said(at, "GET kv/?keys", "").await, "200 []");
    for key in ["d/b/c", "d", "d%2Fa", "D/a", "d/", "d-x", "a%20b+c"] {
        assert_eq!(said(at, &format!("PUT kv/{key}"), "<v>").await, "200 true");
    }
    for (line, expected) in [
        (
            "GET kv/?keys&separator=/",
            r#"200 ["D/","a b+c","d","d-x","d/"]"#,
        ),
        (
            "GET kv/d/?keys&separator=/&recurse",
            r#"200 ["d/","d/a","d/b/"]"#,
        ),
        ("GET kv/d/?keys", r#"200 ["d/","d/a","d/b/c"]"#),
        ("GET kv/d?raw", "200 <v>"),
        ("GET kv/x", "404 "),
        ("GET kv/x?raw", "404 "),
        ("GET kv/x?keys", "404 "),
        ("GET kv/x?recurse", "404 "),
        ("GET kv/", "400 Missing key name"),
    ] {
        assert_eq!(said(at, line, "").await, expected, "{line}");
    }
    assert_eq!(
        send(at, "GET kv/d?recurse", "").await.json()[4]["Key"],
        "d/b/c"
    );
    let raw = send(at, "GET kv/d?raw", "").await;
    assert_eq!(raw.header("Content-Security-Policy"), Some("sandbox"));
    assert_eq!(raw.header("X-Consul-Default-Acl-Policy"), Some("allow"));
    assert!(send(at, "GET kv/x", "").await.index() >= 1);

    send(at, "PUT kv/e?flags=18446744073709551615", "").await;
    let reply = send(at, "GET kv/e", "").await;
    let index = reply.index();
    let expected = format!(
        r#"[{{"LockIndex":0,"Key":"e","Flags":18446744073709551615,"Value":null,"CreateIndex":{index},"ModifyIndex":{index}}}]"#
    );
    assert_eq!(reply.text(), expected);
    assert_eq!(said(at, "GET kv/e?raw", "").await, "200 ");
    for value in [1, 192, 193, 1_000].map(|octets| "0123456789".repeat(100)[..octets].to_owned()) {
        send(at, "PUT kv/e", &value).await;
        let expected = data_encoding::BASE64.encode(value.as_bytes());
        assert_eq!(send(at, "GET kv/e", "").await.json()[0]["Value"], expected);
    }
}

#[tokio::test]
async fn a_write_with_a_condition_happens_only_if_it_holds() {
    let parts = Parts::start().await;
    let at = parts.address;
    assert_eq!(said(at, "PUT kv/k?cas=0", "1").await, "200 true");
    let index = send(at, "GET kv/k", "").await.index();
    for (line, expected) in [
        ("PUT kv/k?cas=0", "false"),
        ("PUT kv/other?cas=5", "false"),
        ("DELETE kv/k?cas=0", "false"),
        ("DELETE kv/other?cas=5", "true"),
        (&format!("PUT kv/k?cas={index}"), "true"),
        (&format!("DELETE kv/k?cas={index}"), "false"),
    ] {
        assert_eq!(send(at, line, "2").await.text(), expected, "{line}");
    }
    assert_eq!(said(at, "GET kv/k?raw", "").await, "200 2");
}

#[tokio::test]
async fn keys_with_empty_or_dot_segments_stay_apart() {
    let parts = Parts::start().await;
    let at = parts.address;
    let keys = ["/a/b", "a/./b", "a//b", "a/b", "a/b/.", "a/c/../b"];
    let line = |method: &str, key: &str| format!("{method} kv/{}?raw", key.replace('/', "%2F"));
    for key in keys {
        assert_eq!(said(at, &line("PUT", key), key).await, "200 true");
    }
    assert_eq!(send(at, "GET kv/?keys", "").await.json(), json!(keys));
    for key in keys {
        assert_eq!(send(at, &line("GET", key), "").await.text(), key);
    }
    assert_eq!(said(at, "GET kv/a%2F%2F?keys", "").await, r#"200 ["a//b"]"#);

    let set = transact(at, &[on_key("set", "a//b"), on_key("delete", "/a/b")]).await;
    assert_eq!(set.json()["Results"][0]["KV"]["Key"], "a//b");
    assert_eq!(said(at, "DELETE kv/a%2F%2F?recurse", "").await, "200 true");
    assert_eq!(said(at, "GET kv/a/b?raw", "").await, "200 a/b");
    assert_eq!(send(at, "GET kv/a//b", "").await.status, 301);
}

#[tokio::test]
async fn a_bad_write_is_refused_and_changes_nothing() {
    let parts = Parts::start().await;
    let at = parts.address;
    let (largest, longest) = ("v".repeat(524_288), "k".repeat(4_096));
    assert_eq!(
        said(at, &format!("PUT kv/{longest}"), &largest).await,
        "200 true"
    );
    let before = send(at, "GET kv/?keys", "").await.index();
    for (line, expected) in [
        ("PUT kv/", "400 Missing key name"),
        ("DELETE kv/", "400 Missing key name"),
        ("DELETE kv/?recurse=false", "400 Missing key name"),
        ("DELETE kv//?recurse", "400 Invalid key: its path"),
        ("DELETE kv/app//?recurse", "400 Invalid key: its path"),
        ("PUT kv/a//b", "400 Invalid key: its path"),
        ("PUT kv//a", "400 Invalid key: its path"),
        ("PUT kv/a/%2e%2e/b", "400 Invalid key: its path"),
        (
            "DELETE kv/k?recurse&cas=1",
            "400 Conflicting flags: cas=1&recurse=",
        ),
        (
            "PUT kv/k?cas=1&acquire=a",
            "400 Conflicting flags: acquire=a&cas=1",
        ),
        ("PUT kv/k?flags=-1", "400 Invalid flags"),
        ("PUT kv/k?cas=", "400 Invalid cas"),
        ("PUT kv/k?release=", "400 missing session"),
        ("PUT kv/k?acquire=zz", r#"500 invalid session "zz""#),
        ("PUT kv/a%00", "400 Invalid key"),
        ("PUT kv/a%ff", "400 path is not UTF-8"),
        (
            &format!("PUT kv/{longest}k"),
            "400 Invalid key: it has 4097 octets, at most 4096",
        ),
        ("DELETE kv/k?recurse=0", "200 true"),
    ] {
        let found = said(at, line, "").await;
        assert!(found.starts_with(expected), "{line}: {found}");
    }
    let expected = "413 Request body(524289 bytes) too large, max size: 524288 bytes.";
    assert_eq!(said(at, "PUT kv/k", &(largest + "v")).await, expected);
    assert_eq!(send(at, "GET kv/?keys", "").await.index(), before);
}

#[tokio::test]
async fn a_long_poll_of_a_missing_key_wakes_at_its_creation_alone() {
    let parts = Parts::start().await;
    let at = parts.address;
    let path = format!("/v1/kv/a?index={}", send(at, "GET kv/a", "").await.index());
    let write = async {
        eventually(async || parts.metrics.text().contains("blocked_reads 1")).await;
        for line in ["PUT kv/a/b", "PUT kv/ab", "DELETE kv/ab", "PUT kv/a"] {
            send(at, line, "1").await;
        }
    };
    let (created, ()) = tokio::join!(get(at, &path), write);
    assert_eq!(created.json()[0]["Key"], "a");

    send(at, "DELETE kv/a", "").await;
    let deleted = get(at, &format!("/v1/kv/a?index={}", created.index())).await;
    assert!(deleted.status == 404 && deleted.index() > created.index());
}

#[tokio::test]
async fn a_full_store_stops_growing_and_leaves_the_catalog_and_sessions_alone() {
    let agent = TestAgent::with(r#"{"limits": {"kv_octets_max": 1000}}"#).await;
    let (at, value) = (agent.http_address(), "v".repeat(600));
    assert_eq!(said(at, "PUT kv/a", &value).await, "200 true");
    for (line, value) in [("PUT kv/b", value.clone()), ("PUT kv/a", value.repeat(2))] {
        let refused = said(at, line, &value).await;
        assert!(refused.starts_with("429 failed inserting key"), "{refused}");
        assert!(refused.ends_with("(limits.kv_octets_max)"), "{refused}");
    }
    assert_eq!(said(at, "PUT kv/a", &"w".repeat(600)).await, "200 true");
    agent
        .register_in_catalog(json!({"Node": "x", "Address": "10.0.0.1"}))
        .await;
    let session = super::session(at, json!({"Node": "x", "Checks": []})).await;
    send(at, &format!("PUT kv/a?acquire={session}"), &value).await;
    let metrics = get(at, "/v1/agent/metrics?format=prometheus").await.text();
    for line in [
        "kv_entries 1",
        "kv_locks 1",
        "kv_octets_max 1000",
        "sessions 1",
    ] {
        assert!(metrics.contains(&format!("\nherald_{line}")), "{line}");
    }
    send(at, "DELETE kv/a", "").await;
    assert_eq!(said(at, "PUT kv/b", &value).await, "200 true");
    agent.stop().await;
}
