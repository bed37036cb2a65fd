//! Limits of the HTTP server: how it responds to floods, slow clients and malformed requests, and
//! that it still serves the next valid request.

use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use tokio::net::UnixStream;
use tokio::sync::Notify;

use herald_http::Config;
use herald_testkit::Directory;

use crate::support::cluster::{TestCluster, wait_until};
use crate::support::http::{Connection, get, put};
use crate::support::in_process::{InProcessApi, config};

/// The default limit on the size of a request body.
const MAX_BODY_BYTES: usize = 2 * 1024 * 1024;

async fn start_with_limits(configure: impl FnOnce(&mut Config)) -> InProcessApi {
    let mut config = config();
    configure(&mut config);
    let development = false;
    InProcessApi::start_with(config, development).await
}

async fn assert_still_serving(api: &InProcessApi) {
    let body = r#"{"Node":"a","Address":"10.0.0.1"}"#;
    assert_eq!(put(api.address, "/v1/catalog/register", body).await.text(), "true");
}

/// Returns whether the metrics show exactly one rejection by the limit whose metric label is
/// `limit`.
fn limit_hit_once(api: &InProcessApi, limit: &str) -> bool {
    let line = format!("herald_http_limits_total{{limit=\"{limit}\"}} 1");
    api.metrics.to_openmetrics().contains(&line)
}

/// Returns 64 KiB of spaces as one chunk of a chunked body.
fn chunk_of_64_kib() -> String {
    // A chunk begins with its size in hexadecimal.
    format!("10000\r\n{}\r\n", " ".repeat(0x10000))
}

#[tokio::test]
async fn oversized_body_is_413() {
    let api = InProcessApi::start().await;
    let registration = r#"{"Node":"a","Address":"10.0.0.1"}"#;
    let padding = " ".repeat(MAX_BODY_BYTES - registration.len());
    let largest_body = format!("{registration}{padding}");

    assert_eq!(put(api.address, "/v1/catalog/register", &largest_body).await.text(), "true");

    let reply = put(api.address, "/v1/catalog/register", &format!("{largest_body} ")).await;
    assert_eq!(reply.status, 413);
    assert_eq!(reply.text(), "Request body(2097153 bytes) too large, max size: 2097152 bytes.");
    assert_eq!(reply.header("Connection"), Some("close"));
    assert!(limit_hit_once(&api, "Body"));
    assert_still_serving(&api).await;
}

#[tokio::test]
async fn huge_content_length_is_413_immediately() {
    let api = InProcessApi::start().await;
    for target in ["PUT /v1/catalog/register", "GET /v1/catalog/nodes"] {
        let mut connection = Connection::open(api.address).await;
        let text = format!(
            "{target} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1000000000000000000\r\n\r\n"
        );
        connection.send(text.as_bytes()).await;
        assert_eq!(connection.reply().await.unwrap().status, 413);
        assert!(connection.is_closed().await);
    }
    assert_still_serving(&api).await;
}

#[tokio::test]
async fn endless_chunked_body_is_413() {
    let api = InProcessApi::start().await;
    let mut connection = Connection::open(api.address).await;
    let head = "PUT /v1/catalog/register HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n";
    connection.send(head.as_bytes()).await;
    let chunk = chunk_of_64_kib();
    // Send far more than the limit, until the server closes the connection.
    for _ in 0..100 {
        if !connection.send(chunk.as_bytes()).await {
            break;
        }
    }
    assert_eq!(connection.reply().await.unwrap().status, 413);

    // A chunk size that is not hexadecimal is a bad request.
    let mut connection = Connection::open(api.address).await;
    connection.send(format!("{head}zz\r\n").as_bytes()).await;
    assert_eq!(connection.reply().await.unwrap().status, 400);
    assert_still_serving(&api).await;
}

#[tokio::test]
async fn chunked_bodies_cannot_evade_the_limits_of_keys_and_transactions() {
    let api = InProcessApi::start().await;
    let chunk = chunk_of_64_kib();
    // A value may have 512 KiB, and a transaction 2 MiB. Each body has one chunk more.
    for (path, chunks) in [("/v1/kv/large", 9), ("/v1/txn", 33)] {
        let mut connection = Connection::open(api.address).await;
        let head = format!("PUT {path} HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked");
        let request = format!("{head}\r\n\r\n{}0\r\n\r\n", chunk.repeat(chunks));
        connection.send(request.as_bytes()).await;
        assert_eq!(connection.reply().await.unwrap().status, 413, "{path}");
    }
    assert_eq!(get(api.address, "/v1/kv/large").await.status, 404);
}

#[tokio::test]
async fn a_huge_header_is_431() {
    let api = InProcessApi::start().await;
    let mut connection = Connection::open(api.address).await;
    let text =
        format!("GET / HTTP/1.1\r\nHost: localhost\r\nX: {}\r\n\r\n", "x".repeat(10_000_000));
    connection.send(text.as_bytes()).await;
    assert_eq!(connection.reply().await.unwrap().status, 431);

    // Too many header fields (101) are rejected in the same way.
    let mut connection = Connection::open(api.address).await;
    let text = format!("GET / HTTP/1.1\r\n{}\r\n", "X: x\r\n".repeat(101));
    connection.send(text.as_bytes()).await;
    assert_eq!(connection.reply().await.unwrap().status, 431);

    assert!(api.metrics.to_openmetrics().contains("herald_http_limits_total{limit=\"Header\"} 2"));
    assert_still_serving(&api).await;
}

#[tokio::test]
async fn a_slow_body_is_408() {
    let api = start_with_limits(|config| config.body_timeout = Duration::from_millis(50)).await;
    let mut connection = Connection::open(api.address).await;
    // Only the first of the 33 announced bytes is sent.
    let text =
        "PUT /v1/catalog/register HTTP/1.1\r\nHost: localhost\r\nContent-Length: 33\r\n\r\n{";
    connection.send(text.as_bytes()).await;

    let reply = connection.reply().await.unwrap();
    assert_eq!((reply.status, reply.header("Connection")), (408, Some("close")));
    assert!(reply.text().contains("50ms"));
    assert!(connection.is_closed().await);
    assert!(limit_hit_once(&api, "BodyTime"));
    assert_still_serving(&api).await;
}

#[tokio::test]
async fn slow_headers_get_408_and_idle_connections_are_closed() {
    let api = start_with_limits(|config| {
        config.header_timeout = Duration::from_millis(50);
        config.idle_timeout = Duration::from_millis(100);
    })
    .await;

    let mut slow = Connection::open(api.address).await;
    slow.send(b"GET / HTTP/1.1\r\n").await;
    assert_eq!(slow.reply().await.unwrap().status, 408);
    assert!(slow.is_closed().await);
    assert!(limit_hit_once(&api, "HeaderTime"));

    let mut idle = Connection::open(api.address).await;
    idle.send(b"GET /v1/status/leader HTTP/1.1\r\nHost: localhost\r\n\r\n").await;
    assert_eq!(idle.reply().await.unwrap().status, 200);
    assert!(idle.is_closed().await);
    assert!(limit_hit_once(&api, "IdleTime"));
    assert_still_serving(&api).await;
}

#[tokio::test]
async fn connections_over_the_limits_are_rejected() {
    let api = start_with_limits(|config| {
        config.max_connections_per_client = herald_runtime::conn_limit::ClientLimit::uniform(2);
    })
    .await;

    let mut first = Connection::open(api.address).await;
    first.send(b"GET /v1/status/leader HTTP/1.1\r\nHost: localhost\r\n\r\n").await;
    assert_eq!(first.reply().await.unwrap().status, 200);

    let second = Connection::open(api.address).await;
    let mut third = Connection::open(api.address).await;
    let reply = third.reply().await.unwrap();
    assert_eq!((reply.status, reply.header("Retry-After")), (429, Some("1")));
    assert!(third.is_closed().await);

    // Once the server has seen `second` close, only `first` is left, and there is room for another.
    drop(second);
    crate::support::eventually(async || {
        api.metrics.to_openmetrics().contains("herald_http_connections 1")
    })
    .await;
    assert_still_serving(&api).await;

    // Exceeding the limit on the total number of connections gives 503, whereas the per-client
    // limit above gives 429.
    let api = start_with_limits(|config| config.max_connections = 1).await;
    let _first = Connection::open(api.address).await;
    let mut second = Connection::open(api.address).await;
    assert_eq!(second.reply().await.unwrap().status, 503);
    assert!(limit_hit_once(&api, "Connections"));
}

#[tokio::test]
async fn unix_connection_over_the_total_limit_is_counted_for_that_limit() {
    let directory = Directory::new();
    let path = directory.0.join("http.sock");
    let api = start_with_limits(|config| {
        config.max_connections = 1;
        config.listen_unix = vec![path.clone()];
    })
    .await;

    let _first = UnixStream::connect(&path).await.unwrap();
    let _second = UnixStream::connect(&path).await.unwrap();

    crate::support::eventually(async || limit_hit_once(&api, "Connections")).await;
    assert!(!limit_hit_once(&api, "ClientConnections"));
}

#[tokio::test]
async fn loopback_may_have_more_connections_than_other_addresses() {
    let api = InProcessApi::start().await;
    let mut open = Vec::new();
    // By default, the connection limit for any other client address is below 250.
    for _ in 0..250 {
        open.push(Connection::open(api.address).await);
    }
    assert_still_serving(&api).await;
}

#[tokio::test]
async fn log_line_about_a_rejected_connection_names_the_setting() {
    let limit = "-hcl=limits { http_max_conns_per_client = 1 }";
    let mut server = TestCluster::empty().prepare("s1", 1, &["-bootstrap", limit]);
    server.start();
    wait_until(async || server.get("/v1/agent/self").await.is_ok()).await;

    let address = (server.ip, 8500).into();
    // The limit is one connection, so the server rejects at least one of these.
    let _open = [Connection::open(address).await, Connection::open(address).await];
    wait_until(async || server.log().contains("limits.http_max_conns_per_client")).await;
}

#[tokio::test]
async fn concurrent_request_bodies_share_one_memory_limit() {
    let api = start_with_limits(|config| config.max_total_body_bytes = 100).await;

    // The first request stalls after 80 bytes of its body, so a second body exceeds the limit.
    let mut first = Connection::open(api.address).await;
    let head = "PUT /v1/catalog/register HTTP/1.1\r\nHost: localhost\r\nContent-Length: 90\r\n\r\n";
    first.send(format!("{head}{}", " ".repeat(80)).as_bytes()).await;

    let body = format!("{{\"Node\":\"a\",\"Address\":\"10.0.0.1\"}}{}", " ".repeat(60));
    crate::support::eventually(async || {
        put(api.address, "/v1/catalog/register", &body).await.status == 503
    })
    .await;

    drop(first);
    crate::support::eventually(async || {
        put(api.address, "/v1/catalog/register", &body).await.status == 200
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn body_counts_against_the_memory_limit_until_its_handler_returns() {
    let limited = Config { max_total_body_bytes: 100, ..config() };
    let development = false;
    let api = InProcessApi::start_with(limited, development).await;
    // One such body is within the limit, but two are not.
    let body = "x".repeat(60);

    // The timestamp rule serves only as a hook, because Raft calls it for each write. The rule
    // blocks until `release` is dropped, which keeps the first request's body in memory.
    let entered = Arc::new(Notify::new());
    let (release, released) = mpsc::sync_channel::<()>(0);
    let entered_in_rule = Arc::clone(&entered);
    let released_in_rule = Mutex::new(released);
    api.raft.set_timestamp_rule(move |_| {
        entered_in_rule.notify_one();
        released_in_rule.lock().unwrap().recv().is_ok()
    });

    let blocked_write = put(api.address, "/v1/kv/a", &body);
    let concurrent_write = async {
        entered.notified().await;
        let reply = put(api.address, "/v1/kv/b", &body).await;
        drop(release);
        reply
    };
    let (first, second) = tokio::join!(blocked_write, concurrent_write);

    assert_eq!((first.status, second.status), (200, 503));
    assert_eq!(put(api.address, "/v1/kv/b", &body).await.status, 200);
}

#[tokio::test]
async fn garbage_is_400_and_pipelined_requests_are_answered_in_order() {
    let api = InProcessApi::start().await;
    for garbage in [
        // The start of a TLS handshake.
        &b"\x16\x03\x01\x02\x00\x01\r\n\r\n"[..],
        b"GET\r\n\r\n",
        b"GET / HTTP/9.9\r\n\r\n",
        b"GET http:// HTTP/1.1\r\n\r\n",
        b"GET / HTTP/1.1\r\nContent-Length: -1\r\n\r\n",
        b"GET / HTTP/1.1\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\n",
        b"CONNECT localhost:1 HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"OPTIONS * HTTP/1.1\r\nHost: localhost\r\n\r\n",
    ] {
        let mut connection = Connection::open(api.address).await;
        connection.send(garbage).await;
        let status = connection.reply().await.unwrap().status;
        assert_eq!(status, 400, "{}", String::from_utf8_lossy(garbage));
    }

    let mut connection = Connection::open(api.address).await;
    let request = |path: &str| format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n");
    let both = request("/v1/catalog/datacenters") + &request("/v1/status/leader");
    connection.send(both.as_bytes()).await;
    assert_eq!(connection.reply().await.unwrap().text(), "[\"dc1\"]");
    assert_eq!(connection.reply().await.unwrap().text(), "\"127.0.0.1:8300\"");
    assert_eq!(get(api.address, "/v1/nope").await.status, 404);
}

#[tokio::test]
async fn half_closed_client_still_gets_its_response() {
    let api = InProcessApi::start().await;
    for number in 0..20 {
        let body = format!(r#"{{"Node": "n{number}", "Address": "10.0.0.1"}}"#);
        let mut connection = Connection::open(api.address).await;
        let text = format!(
            "PUT /v1/catalog/register HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        assert!(connection.send(text.as_bytes()).await);
        connection.finish_sending().await;

        let reply = connection.reply_to("PUT").await.expect("a response");
        assert_eq!((reply.status, reply.text().as_str()), (200, "true"));
        assert!(connection.is_closed().await);
    }
}
