//! Tests of the connection pool over real sockets. Tests of timeouts pause the clock once they are
//! connected. A mux is a yamux session. The pool allows a limited number of concurrent calls, each
//! of which holds a permit.
//!
//! The name of a method tells `TestServer` how to respond. `Test.Echo` returns the request, and
//! `Test.Park` never responds, so a call to it stays "parked".

use std::net::IpAddr;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::{pause, resume};

use herald_tls::{Tls, TlsConfig};

use super::*;
use crate::test_server::{EMPTY_REQUEST, TIMEOUT, TestServer, far_deadline};

type CallOutcome = Result<Vec<u8>, CallError>;

/// The limit on blocking queries in `small_config`. It exceeds `MAX_OPENING_STREAMS`.
const MAX_QUERIES: usize = 300;

/// A pool with its metrics and tasks.
struct TestPool {
    pool: Pool,
    metrics: Metrics,
    tasks: Tasks,
}

impl TestPool {
    fn new(config: PoolConfig) -> Self {
        let metrics = Metrics::new();
        let tasks = Tasks::new();
        Self { pool: Pool::new(config, &metrics, &tasks), metrics, tasks }
    }

    async fn call(&self, server: SocketAddr, method: &str) -> CallOutcome {
        self.pool.call(server, method, EMPTY_REQUEST, far_deadline()).await
    }

    /// Makes `count` concurrent calls.
    async fn call_concurrently(&self, count: usize, server: SocketAddr) -> Vec<CallOutcome> {
        let mut calls = JoinSet::new();
        for _ in 0..count {
            let pool = self.pool.clone();
            calls.spawn(async move {
                pool.call(server, "Test.Echo", EMPTY_REQUEST, far_deadline()).await
            });
        }
        calls.join_all().await
    }

    /// Asserts that `line` occurs exactly once in the exported metrics.
    fn assert_metric(&self, line: &str) {
        let text = self.metrics.to_openmetrics();
        assert_eq!(text.matches(line).count(), 1, "{line} in\n{text}");
    }

    /// Spawns a call that never completes. It is cancelled with its task.
    fn park(&self, server: SocketAddr) {
        let pool = self.pool.clone();
        self.tasks.spawn(async move {
            drop(pool.call(server, "Test.Park", EMPTY_REQUEST, far_deadline()).await);
        });
    }
}

/// Asserts that the paused clock is at `point`, allowing for timer rounding.
fn assert_clock_at(point: Instant) {
    let overshoot = clock::now().checked_duration_since(point);
    assert!(overshoot.is_some_and(|late| late < Duration::from_millis(50)), "{overshoot:?}");
}

fn small_config() -> PoolConfig {
    PoolConfig {
        max_calls: 2,
        max_blocking_queries: MAX_QUERIES,
        max_idle_streams: 1,
        idle_timeout: Duration::from_secs(20),
        ..PoolConfig::default()
    }
}

/// A listener that never responds, and a pool that uses TLS. Dialling the listener therefore hangs
/// in the TLS handshake.
struct SilentServer {
    listener: TcpListener,
    address: SocketAddr,
    client: TestPool,
}

async fn silent_server() -> SilentServer {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let tls = Tls::load(&TlsConfig::default(), "server.dc1.consul").unwrap();
    let config = PoolConfig { tls: Some(tls), ..PoolConfig::default() };
    SilentServer { listener, address, client: TestPool::new(config) }
}

#[tokio::test]
async fn separate_limits_share_a_connection_without_blocking_each_other() {
    let server = TestServer::start().await;
    let client = TestPool::new(small_config());
    let own = client.pool.for_class(CallClass::OwnShort);
    client.park(server.address);
    client.park(server.address);
    server.wait_for(|stats| stats.count("Test.Park") == 2).await;

    let own_call = own.call(server.address, "Test.Echo", EMPTY_REQUEST, far_deadline());
    own_call.await.unwrap();

    // The parked calls hold all permits of their own pool, so another call through it times out.
    let soon = clock::now() + Duration::from_millis(50);
    let call = client.pool.call(server.address, "Test.Echo", EMPTY_REQUEST, soon);
    let error = call.await.unwrap_err();
    assert!(matches!(error, CallError::Connect { .. }), "{error:?}");
    assert_eq!(server.stats().connections, 1);
}

#[tokio::test]
async fn blocking_query_beyond_the_limit_fails_instead_of_waiting() {
    let server = TestServer::start().await;
    let mut client = TestPool::new(small_config());
    client.pool = client.pool.for_class(CallClass::Blocking);
    for _ in 0..MAX_QUERIES {
        client.park(server.address);
    }
    server.wait_for(|stats| stats.count("Test.Park") == MAX_QUERIES).await;

    let error = client.call(server.address, "Test.Echo").await.unwrap_err();

    assert!(matches!(error, CallError::TooManyQueries { limit: MAX_QUERIES }), "{error:?}");
    // The agent's own queries have a separate limit.
    client.pool = client.pool.for_class(CallClass::OwnBlocking);
    client.call(server.address, "Test.Echo").await.unwrap();
}

#[tokio::test]
async fn own_call_passes_the_streams_that_wait_for_the_server_to_accept_others() {
    // This server reads, but accepts no stream.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let mut client = TestPool::new(small_config());
    client.pool = client.pool.for_class(CallClass::Blocking);
    for _ in 0..MAX_QUERIES {
        client.park(address);
    }
    let (mut connection, _) = listener.accept().await.unwrap();
    let mut received = Vec::new();
    let count = |bytes: &[u8], method: &str| String::from_utf8_lossy(bytes).matches(method).count();
    while count(&received, "Test.Park") < mux::MAX_OPENING_STREAMS {
        connection.read_buf(&mut received).await.unwrap();
    }

    // The remaining queries now wait until the server accepts a stream. The agent's own call is
    // sent nevertheless.
    let own = client.pool.for_class(CallClass::OwnShort);
    client.tasks.spawn(async move {
        drop(own.call(address, "Test.Echo", EMPTY_REQUEST, far_deadline()).await);
    });

    while count(&received, "Test.Echo") == 0 {
        connection.read_buf(&mut received).await.unwrap();
    }
    assert_eq!(count(&received, "Test.Park"), mux::MAX_OPENING_STREAMS);
}

#[tokio::test]
async fn connections_use_the_configured_source_address() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let server = listener.local_addr().unwrap();
    let source = IpAddr::from([127, 0, 0, 77]);
    let client = TestPool::new(PoolConfig { source: Some(source), ..PoolConfig::default() });
    client.park(server);
    let accepted = tokio::time::timeout(TIMEOUT, listener.accept()).await;
    let (_, peer) = accepted.unwrap().unwrap();
    assert_eq!(peer.ip(), source);
}

/// Returns an address that nothing listens on.
async fn unused_address() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    listener.local_addr().unwrap()
}

#[tokio::test]
async fn sequential_calls_reuse_one_stream() {
    let server = TestServer::start().await;
    let client = TestPool::new(small_config());

    for number in 0..20_u8 {
        // A byte below 128 is a complete msgpack integer.
        let body = [number];
        let outcome = client.pool.call(server.address, "Test.Echo", &body, far_deadline()).await;
        assert_eq!(outcome.unwrap(), body);
    }
    let stats = server.stats();
    assert_eq!((stats.connections, stats.streams), (1, 1));
    client.assert_metric("herald_rpc_client_calls_total 20");
    client.assert_metric("herald_rpc_client_sessions 1");
}

#[tokio::test]
async fn large_response_arrives_intact() {
    let server = TestServer::start().await;
    let client = TestPool::new(small_config());

    // A msgpack string of 2 MiB: the marker 0xdb, four bytes of length, and the content.
    let mut body = vec![0xdb, 0, 0x20, 0, 0];
    body.resize(body.len() + (2 << 20), b'x');
    let outcome = client.pool.call(server.address, "Test.Echo", &body, far_deadline()).await;
    assert!(outcome.unwrap() == body);
    // The response's memory is released even though the stream is retained.
    assert_eq!(server.stats().streams, 1);
    assert!(client.pool.inner.budget.has_available(MAX_RESPONSE_MEMORY));
}

#[tokio::test]
async fn oversized_response_breaks_the_stream() {
    let config = PoolConfig { max_response_bytes: 1_000, ..small_config() };
    let server = TestServer::start().await;
    let client = TestPool::new(config);

    // A msgpack string of 4 KiB: the marker 0xda, two bytes of length, and the content.
    let mut body = vec![0xda, 0x10, 0];
    body.resize(body.len() + 0x1000, b'x');
    let outcome = client.pool.call(server.address, "Test.Echo", &body, far_deadline()).await;
    let error = outcome.unwrap_err();
    assert!(matches!(error, CallError::Broken(_)), "{error}");
    server.wait_for(|stats| stats.reset == 1).await;
}

#[tokio::test]
async fn default_limit_allows_responses_over_64_mib() {
    let server = TestServer::start().await;
    let client = TestPool::new(small_config());

    // `Test.Huge` responds with 65 MiB.
    let result = client.call(server.address, "Test.Huge").await.unwrap();
    assert!(result.len() > 64 << 20);
}

#[tokio::test]
async fn remote_error_closes_the_stream_cleanly() {
    let server = TestServer::start().await;
    let client = TestPool::new(small_config());

    let error = client.call(server.address, "Test.Fail").await.unwrap_err();
    assert_eq!(error.to_string(), "rpc error making call: no such node");
    assert!(matches!(error, CallError::Remote(text) if text == "no such node"));
    server.wait_for(|stats| stats.finished == 1).await;
    client.call(server.address, "Test.Echo").await.unwrap();
    let stats = server.stats();
    assert_eq!(stats.connections, 1);
    assert_eq!(stats.streams, 2);
    assert_eq!(stats.reset, 0);
    client.assert_metric("herald_rpc_client_calls_failed_total{kind=\"remote\"} 1");
}

#[tokio::test]
async fn dropped_call_resets_its_stream() {
    let server = TestServer::start().await;
    let client = TestPool::new(small_config());

    // The second branch completes once the server has received the call, which drops the call.
    let dropped = tokio::select! {
        _ = client.call(server.address, "Test.Park") => false,
        _ = server.wait_for(|stats| stats.calls.len() == 1) => true,
    };
    assert!(dropped);
    server.wait_for(|stats| stats.reset == 1).await;
    client.call(server.address, "Test.Echo").await.unwrap();
    assert_eq!(server.stats().connections, 1);
}

#[tokio::test]
async fn timed_out_call_resets_its_stream() {
    let server = TestServer::start().await;
    let client = TestPool::new(small_config());

    client.call(server.address, "Test.Echo").await.unwrap();

    pause();
    let limit = Duration::from_secs(5);
    let deadline = clock::now() + limit;
    let outcome = client.pool.call(server.address, "Test.Park", EMPTY_REQUEST, deadline).await;
    let error = outcome.unwrap_err();
    assert!(matches!(error, CallError::Deadline(timeout) if timeout == limit), "{error}");
    assert_clock_at(deadline);
    resume();
    server.wait_for(|stats| stats.reset == 1).await;
    client.assert_metric("herald_rpc_client_calls_failed_total{kind=\"deadline\"} 1");
}

#[tokio::test]
async fn refused_connection_has_the_same_error_message_as_in_consul() {
    let server = unused_address().await;
    let client = TestPool::new(small_config());

    let error = client.call(server, "Test.Echo").await.unwrap_err();
    let start = "rpc error getting client: failed to get conn";
    let end = format!("dial tcp {server}: connect: connection refused");
    assert_eq!(error.to_string(), format!("{start}: {end}"));
    assert!(matches!(error, CallError::Connect { server: dialled, .. } if dialled == server));
    client.assert_metric("herald_rpc_client_dials_failed_total 1");
    client.assert_metric("herald_rpc_client_calls_failed_total{kind=\"connect\"} 1");
    client.assert_metric("herald_rpc_client_sessions 0");
}

#[tokio::test(start_paused = true)]
async fn callers_share_a_dial_and_its_failure() {
    let SilentServer { listener: _listener, address, client } = silent_server().await;
    let begin = clock::now();
    for outcome in client.call_concurrently(20, address).await {
        let error = outcome.unwrap_err();
        let text = format!("failed to get conn: dial tcp {address}: i/o timeout");
        assert!(error.to_string().ends_with(&text), "{error}");
        assert!(matches!(error, CallError::Connect { .. }));
    }
    // The callers share one dial timeout of 10 s, instead of waiting for one each.
    assert_clock_at(begin + Duration::from_secs(10));
    client.assert_metric("herald_rpc_client_dials_failed_total 1");
    client.assert_metric("herald_rpc_client_calls_failed_total{kind=\"connect\"} 20");

    // A later caller dials again.
    client.call(address, "Test.Echo").await.unwrap_err();
    client.assert_metric("herald_rpc_client_dials_failed_total 2");
}

#[tokio::test(start_paused = true)]
async fn timeout_while_dialling_is_a_connect_error() {
    let SilentServer { listener: _listener, address, client } = silent_server().await;
    let deadline = clock::now() + Duration::from_secs(3);
    let outcome = client.pool.call(address, "Test.Echo", EMPTY_REQUEST, deadline).await;
    let error = outcome.unwrap_err();
    assert!(matches!(error, CallError::Connect { .. }), "{error}");
    assert_clock_at(deadline);
}

#[tokio::test]
async fn nothing_is_sent_after_the_deadline() {
    let server = TestServer::start().await;
    let client = TestPool::new(small_config());

    // The first call leaves an idle stream, so the second could be sent without any wait.
    client.call(server.address, "Test.Echo").await.unwrap();
    let outcome = client.pool.call(server.address, "Test.Park", EMPTY_REQUEST, clock::now()).await;
    let error = outcome.unwrap_err();
    assert!(matches!(error, CallError::Connect { .. }), "{error}");
    client.call(server.address, "Test.Echo").await.unwrap();
    assert_eq!(server.stats().calls, ["Test.Echo", "Test.Echo"]);
}

#[tokio::test]
async fn callers_share_one_new_connection() {
    let config = PoolConfig::default();
    let server = TestServer::start().await;
    let client = TestPool::new(config);

    for outcome in client.call_concurrently(100, server.address).await {
        assert_eq!(outcome.unwrap(), EMPTY_REQUEST);
    }
    assert_eq!(server.stats().connections, 1);
    // By default, the pool keeps at most 32 idle streams. The others were closed or reset.
    server.wait_for(|stats| stats.streams - stats.finished - stats.reset <= 32).await;
}

#[tokio::test]
async fn calls_over_the_limit_wait_for_a_permit() {
    let server = TestServer::start().await;
    let client = TestPool::new(small_config());

    // Two parked calls take both permits.
    client.park(server.address);
    let mut parked = Box::pin(client.call(server.address, "Test.Park"));
    tokio::select! {
        outcome = &mut parked => panic!("the parked call ended: {outcome:?}"),
        _ = server.wait_for(|stats| stats.calls.len() == 2) => {}
    }
    pause();
    let deadline = clock::now() + Duration::from_secs(3);
    let outcome = client.pool.call(server.address, "Test.Echo", EMPTY_REQUEST, deadline).await;
    let error = outcome.unwrap_err();
    assert!(matches!(error, CallError::Connect { .. }), "{error}");
    assert_clock_at(deadline);
    resume();

    // A call that is already waiting proceeds once a permit is freed.
    let mut waiting = Box::pin(client.call(server.address, "Test.Echo"));
    assert!(waiting.as_mut().now_or_never().is_none());
    drop(parked);
    assert_eq!(waiting.await.unwrap(), EMPTY_REQUEST);
    assert_eq!(server.stats().count("Test.Echo"), 1);

    // Take both permits again. The server's count of three includes the call that was dropped.
    client.park(server.address);
    server.wait_for(|stats| stats.count("Test.Park") == 3).await;
    let next = client.call(server.address, "Test.Echo");
    // Stopping the tasks ends the parked calls, which frees both permits. It stops the mux too, so
    // the next call fails instead of waiting.
    client.tasks.stopping().cancel();
    tokio::time::timeout(TIMEOUT, next).await.unwrap().unwrap_err();
}

#[tokio::test]
async fn idle_mux_is_closed() {
    let server = TestServer::start().await;
    let client = TestPool::new(small_config());

    client.call(server.address, "Test.Echo").await.unwrap();

    pause();
    tokio::time::sleep(Duration::from_secs(19)).await;
    resume();
    client.call(server.address, "Test.Echo").await.unwrap();

    pause();
    // The idle timeout of 20 s counts from the last call.
    tokio::time::sleep(Duration::from_secs(19)).await;
    client.assert_metric("herald_rpc_client_sessions 1");
    assert_eq!(server.stats().closed, 0);
    tokio::time::sleep(Duration::from_secs(2)).await;
    resume();

    let stats = server.wait_for(|stats| stats.closed == 1).await;
    assert_eq!(stats.connections, 1);
    client.assert_metric("herald_rpc_client_sessions 0");
    client.call(server.address, "Test.Echo").await.unwrap();
    assert_eq!(server.stats().connections, 2);
}

#[tokio::test]
async fn mux_with_a_call_in_flight_stays_open() {
    let server = TestServer::start().await;
    let client = TestPool::new(small_config());
    client.park(server.address);
    server.wait_for(|stats| stats.calls.len() == 1).await;

    pause();
    // This is longer than the idle timeout of 20 s.
    tokio::time::sleep(Duration::from_secs(25)).await;
    resume();
    client.call(server.address, "Test.Echo").await.unwrap();
    let stats = server.stats();
    assert_eq!((stats.connections, stats.closed), (1, 0));
}

#[tokio::test]
async fn lost_server_breaks_its_calls_and_is_redialled() {
    let server = TestServer::start().await;
    let client = TestPool::new(small_config());

    client.call(server.address, "Test.Echo").await.unwrap();

    // `Test.Cut` makes the server close the whole connection.
    let error = client.call(server.address, "Test.Cut").await.unwrap_err();
    assert_eq!(error.to_string(), "rpc error making call: EOF");
    assert!(matches!(error, CallError::Broken(_)));
    client.assert_metric("herald_rpc_client_calls_failed_total{kind=\"broken\"} 1");
    client.call(server.address, "Test.Echo").await.unwrap();
    assert_eq!(server.stats().connections, 2);

    let address = server.kill().await;
    let restarted = TestServer::start_at(address).await;
    // The pool may not have noticed yet that the mux has closed.
    if client.call(address, "Test.Echo").await.is_err() {
        client.call(address, "Test.Echo").await.unwrap();
    }
    assert_eq!(restarted.stats().connections, 1);
}

#[tokio::test]
async fn evicting_a_server_fails_its_calls_immediately() {
    let server = TestServer::start().await;
    let client = TestPool::new(small_config());
    let other = TestServer::start().await;
    let evict = async {
        server.wait_for(|stats| stats.count("Test.Park") == 1).await;
        other.wait_for(|stats| stats.count("Test.Park") == 1).await;
        client.pool.evict(server.address);
    };
    let waiting = client.call(server.address, "Test.Park");
    client.park(other.address);

    let (outcome, ()) = tokio::join!(waiting, evict);
    let error = outcome.unwrap_err();
    assert!(matches!(error, CallError::Broken(_)), "{error}");

    // The evicted server's connection is not reused. The connection to the other server is
    // unaffected.
    server.wait_for(|stats| stats.closed == 1).await;
    client.call(server.address, "Test.Echo").await.unwrap();
    assert_eq!(server.stats().connections, 2);
    assert_eq!(other.stats().reset, 0);
}

#[tokio::test]
async fn eviction_while_dialling_is_a_connect_error() {
    let SilentServer { listener, address, client } = silent_server().await;
    let evict = async {
        let (socket, _) = listener.accept().await.unwrap();
        client.pool.evict(address);
        // The socket stays open, so that only the eviction can end the dial.
        socket
    };

    let (outcome, _socket) = tokio::join!(client.call(address, "Test.Echo"), evict);
    let error = outcome.unwrap_err();
    let text = "rpc error getting client: failed to get conn: the server has failed";
    assert_eq!(error.to_string(), text);
    assert!(matches!(error, CallError::Connect { .. }), "{error}");
}

#[tokio::test]
async fn stream_reset_breaks_only_its_call() {
    let server = TestServer::start().await;
    let client = TestPool::new(small_config());

    let error = client.call(server.address, "Test.Reset").await.unwrap_err();
    let text = "rpc error making call: connection reset";
    assert_eq!(error.to_string(), text);
    client.call(server.address, "Test.Echo").await.unwrap();
    assert_eq!(server.stats().connections, 1);
}

#[tokio::test]
async fn invalid_response_breaks_the_stream() {
    let server = TestServer::start().await;
    let client = TestPool::new(small_config());

    // The responses have a wrong sequence number, are truncated, and are not msgpack, respectively.
    for method in ["Test.Other", "Test.Half", "Test.Garbage"] {
        let error = client.call(server.address, method).await.unwrap_err();
        assert!(matches!(error, CallError::Broken(_)), "{method}: {error}");
    }
    // No stream was reused after its invalid response.
    assert_eq!(server.stats().streams, 3);
    client.call(server.address, "Test.Echo").await.unwrap();
    let stats = server.stats();
    assert_eq!((stats.connections, stats.streams), (1, 4));
}

#[tokio::test]
async fn stream_with_an_extra_response_is_not_reused() {
    let server = TestServer::start().await;
    let client = TestPool::new(small_config());

    // `Test.Twice` sends its response twice. The next call has another body, so that it cannot
    // mistake the second copy for its own response.
    let first = client.call(server.address, "Test.Twice").await;
    assert_eq!(first.unwrap(), EMPTY_REQUEST);
    let outcome = client.pool.call(server.address, "Test.Echo", &[7], far_deadline()).await;
    assert_eq!(outcome.unwrap(), [7]);
    assert_eq!(server.stats().streams, 2);
}

#[tokio::test]
async fn pools_of_one_agent_share_metrics() {
    let server = TestServer::start().await;
    let metrics = Metrics::new();
    let tasks = Tasks::new();
    for _ in 0..2 {
        let pool = Pool::new(PoolConfig::default(), &metrics, &tasks);
        let outcome = pool.call(server.address, "Test.Echo", EMPTY_REQUEST, far_deadline()).await;
        outcome.unwrap();
    }

    let text = metrics.to_openmetrics();
    assert_eq!(text.matches("herald_rpc_client_calls_total 2").count(), 1, "{text}");
}

#[tokio::test]
async fn unused_servers_are_forgotten() {
    let server = TestServer::start().await;
    let client = TestPool::new(small_config());

    client.call(server.address, "Test.Echo").await.unwrap();
    for _ in 0..10 {
        client.call(unused_address().await, "Test.Echo").await.unwrap_err();
    }

    let mut known: Vec<_> = client.pool.inner.servers.lock().keys().copied().collect();
    known.retain(|address| *address != server.address);
    assert_eq!(known.len(), 1, "only the last unused server should remain: {known:?}");
}
