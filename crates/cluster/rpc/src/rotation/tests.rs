//! Tests of the server rotation (the order in which servers are tried), both in isolation and with
//! calls to servers on real sockets.

use std::collections::BTreeSet;

use tokio::net::TcpListener;

use herald_runtime::metrics::Metrics;

use super::*;
use crate::PoolConfig;
use crate::test_server::{EMPTY_REQUEST, TestServer, far_deadline};

fn addresses<const N: usize>(ports: [u16; N]) -> Vec<SocketAddr> {
    ports.map(|port| ([127, 0, 0, 1], port).into()).to_vec()
}

fn rotation(servers: &[SocketAddr]) -> Rotation {
    let rotation = Rotation::default();
    rotation.set(servers);
    rotation
}

fn order(rotation: &Rotation) -> Vec<SocketAddr> {
    rotation.lock().current.clone()
}

/// A caller with its metrics and tasks.
struct TestCaller {
    caller: Caller,
    metrics: Metrics,
    tasks: Tasks,
}

impl TestCaller {
    fn new(servers: &[SocketAddr]) -> Self {
        let metrics = Metrics::new();
        let tasks = Tasks::new();
        let pool = Pool::new(PoolConfig::default(), &metrics, &tasks);
        let rotation = Arc::new(rotation(servers));
        // Replace the random order with the order of `servers`.
        *rotation.lock() =
            Order { first_changed: false, current: servers.to_vec(), preferred: servers.to_vec() };
        Self { caller: Caller::new(pool, rotation, RotatePolicy::ExceptRejections), metrics, tasks }
    }

    async fn call(&self, method: &str) -> Result<Vec<u8>, CallerError> {
        self.caller.call(method, EMPTY_REQUEST, far_deadline()).await
    }

    fn order(&self) -> Vec<SocketAddr> {
        order(&self.caller.rotation)
    }
}

/// Returns an address that nothing listens on.
async fn unused_address() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    listener.local_addr().unwrap()
}

#[test]
fn update_preserves_the_order_of_remaining_servers() {
    let rotation = rotation(&addresses([1, 2, 3, 4]));
    let before = order(&rotation);
    let removed = before[1];
    let added = addresses([5])[0];
    let mut update = before.clone();
    update.retain(|server| *server != removed);
    update.push(added);

    rotation.set(&update);

    let mut after = order(&rotation);
    assert_eq!(after.len(), 4);
    assert!(after.contains(&added));
    after.retain(|server| *server != added);
    assert_eq!(after, [before[0], before[2], before[3]]);
}

#[test]
fn new_servers_get_random_positions() {
    let mut firsts = BTreeSet::new();
    for _ in 0..200 {
        firsts.insert(rotation(&addresses([1, 2, 3])).first().unwrap());
    }
    assert_eq!(firsts.into_iter().collect::<Vec<_>>(), addresses([1, 2, 3]));
}

#[test]
fn failed_server_moves_to_the_end_only_if_it_is_first() {
    let rotation = rotation(&addresses([1, 2, 3]));
    let [first, second, third] = order(&rotation).try_into().unwrap();

    rotation.mark_failed(second);
    assert_eq!(order(&rotation), [first, second, third]);
    rotation.mark_failed(first);
    assert_eq!(order(&rotation), [second, third, first]);

    // Concurrent failures of one server rotate only once.
    rotation.mark_failed(first);
    assert_eq!(order(&rotation), [second, third, first]);

    rotation.set(&[]);
    rotation.mark_failed(first);
    assert_eq!((rotation.len(), rotation.first()), (0, None));
    assert!(rotation.is_empty());
}

#[test]
fn only_a_server_that_reaches_no_leader_is_left_after_its_error() {
    for (message, rotates) in [
        ("No cluster leader", true),
        ("rpc error making call: No cluster leader", true),
        ("rpc error getting client: failed to get conn: refused", true),
        ("RPC rate limit exceeded: details", false),
        ("ACL not found", false),
        ("Permission denied: lacks 'key:read' on \"No cluster leader\"", false),
    ] {
        let error = CallError::Remote(message.to_owned());
        assert_eq!(RotatePolicy::ExceptRejections.rotates_on(&error), rotates, "{message}");
        assert!(!RotatePolicy::ConnectionErrors.rotates_on(&error), "{message}");
    }
}

#[test]
fn restore_returns_to_the_preferred_order() {
    let rotation = rotation(&addresses([1, 2, 3, 4, 5, 6, 7, 8]));
    let before = order(&rotation);
    assert!(!rotation.restore());

    rotation.mark_failed(before[0]);
    rotation.mark_failed(before[1]);
    // Removing the last server leaves the preferred order of the others unchanged.
    rotation.set(&before[..7]);
    assert!(rotation.restore());
    assert_eq!(order(&rotation), before[..7]);
}

#[test]
fn retry_delay_never_passes_the_deadline_for_finding_a_leader() {
    let start = clock::now();
    let wait_deadline = start + LEADER_WAIT;
    assert_eq!(retry_delay(start, wait_deadline, 0.0), Some(Duration::ZERO));
    assert_eq!(retry_delay(start, wait_deadline, 1.0), Some(Duration::from_micros(437_500)));

    // 100 ms of the wait are left: enough for a tenth of the maximum delay, but not for nine
    // tenths.
    let late = start + Duration::from_millis(6_900);
    assert_eq!(retry_delay(late, wait_deadline, 0.1), Some(Duration::from_micros(43_750)));
    assert_eq!(retry_delay(late, wait_deadline, 0.9), None);
    assert_eq!(retry_delay(wait_deadline, wait_deadline, 0.0), None);
}

#[tokio::test]
async fn call_without_servers_fails() {
    let error = TestCaller::new(&[]).call("Test.Echo").await.unwrap_err();
    assert!(matches!(error, CallerError::NoServers));
    assert_eq!(error.to_string(), "No known Consul servers");
}

#[tokio::test]
async fn rejection_does_not_change_the_server() {
    let first = TestServer::start().await;
    let second = TestServer::start().await;
    let client = TestCaller::new(&[first.address, second.address]);
    client.call("Test.Echo").await.unwrap();
    client.call("Test.Echo").await.unwrap();

    let error = client.call("Test.Fail").await.unwrap_err();
    assert_eq!(error.to_string(), "rpc error making call: no such node");
    assert_eq!(client.order(), [first.address, second.address]);
    client.call("Test.Echo").await.unwrap();
    assert_eq!(first.stats().count("Test.Echo"), 3);
    assert_eq!(second.stats().connections, 0);
}

#[tokio::test]
async fn write_that_lacks_disk_space_is_tried_once_at_each_server() {
    let servers = [TestServer::start().await, TestServer::start().await];
    let client = TestCaller::new(&[servers[0].address, servers[1].address]);

    let error = client.call("Test.DiskLow").await.unwrap_err();

    assert!(remote_error::is_disk_low(&error.to_string()), "{error}");
    assert_eq!(servers.map(|server| server.stats().count("Test.DiskLow")), [1, 1]);
}

#[tokio::test]
async fn call_is_retried_until_there_is_a_leader() {
    let server = TestServer::start().await;
    let client = TestCaller::new(&[server.address]);
    // `Test.Elects` fails twice with `No cluster leader`, and then succeeds.
    assert_eq!(client.call("Test.Elects").await.unwrap(), EMPTY_REQUEST);
    assert_eq!(server.stats().count("Test.Elects"), 3);
}

#[tokio::test]
async fn call_keeps_waiting_for_a_leader_although_one_server_is_unreachable() {
    let server = TestServer::start().await;
    let client = TestCaller::new(&[server.address, unused_address().await]);
    assert_eq!(client.call("Test.Elects").await.unwrap(), EMPTY_REQUEST);
}

#[tokio::test]
async fn only_a_blocking_query_still_waits_for_a_leader_after_seven_seconds() {
    for is_blocking in [false, true] {
        let server = TestServer::start().await;
        let base = TestCaller::new(&[server.address]);
        let caller = Caller { is_blocking, ..base.caller.clone() };
        let mut call =
            Box::pin(caller.call("Test.Elects", EMPTY_REQUEST, clock::now() + 10 * LEADER_WAIT));

        // Start the call, then let the 7 s wait for a leader elapse before it gets its first
        // response.
        assert!(futures_util::FutureExt::now_or_never(&mut call).is_none());
        tokio::time::pause();
        tokio::time::advance(LEADER_WAIT).await;
        tokio::time::resume();
        assert_eq!(call.await.is_ok(), is_blocking);
    }
}

#[tokio::test]
async fn live_server_is_reached_despite_concurrent_rotation() {
    let server = TestServer::start().await;
    let dead = unused_address().await;
    let client = TestCaller::new(&[dead, server.address]);
    let body = || {
        // Put the dead server first again before each attempt.
        client.caller.rotation.lock().current = vec![dead, dead, server.address];
        Cow::Borrowed(EMPTY_REQUEST)
    };
    let call = client.caller.call_with("Test.Echo", body, far_deadline());
    call.await.unwrap();
}

#[tokio::test]
async fn relayed_call_does_not_wait_for_a_leader_again() {
    let server = TestServer::start().await;
    let base = TestCaller::new(&[server.address]);
    // `ConnectionErrors` is the policy for calls that the server forwards to another server.
    let relay = Caller { policy: RotatePolicy::ConnectionErrors, ..base.caller.clone() };
    let call = relay.call("Test.NoLeader", EMPTY_REQUEST, far_deadline());
    call.await.unwrap_err();
    assert_eq!(server.stats().count("Test.NoLeader"), 1);
}

#[tokio::test]
async fn no_leader_error_is_returned_before_the_deadline() {
    let first = TestServer::start().await;
    let second = TestServer::start().await;
    let client = TestCaller::new(&[first.address, second.address]);
    let deadline = clock::now() + Duration::from_secs(2);
    let outcome = client.caller.call("Test.NoLeader", EMPTY_REQUEST, deadline).await;
    let error = outcome.unwrap_err();
    assert_eq!(error.to_string(), "rpc error making call: No cluster leader");
    assert!(clock::now() < deadline);

    // The two servers are tried alternately, several times each: the mean delay between attempts is
    // only 219 ms.
    let first_calls = first.stats().calls.len();
    let second_calls = second.stats().calls.len();
    assert!(first_calls >= 2, "{first_calls}");
    assert!(first_calls.abs_diff(second_calls) <= 1, "{first_calls} {second_calls}");
}

#[tokio::test]
async fn unreachable_servers_are_skipped() {
    let server = TestServer::start().await;
    let client = TestCaller::new(&[unused_address().await, unused_address().await, server.address]);
    client.call("Test.Echo").await.unwrap();
    assert_eq!(client.order()[0], server.address);
}

#[tokio::test]
async fn unreachable_servers_are_tried_once_each() {
    let servers = [unused_address().await, unused_address().await, unused_address().await];
    let client = TestCaller::new(&servers);
    let error = client.call("Test.Echo").await.unwrap_err();
    let CallerError::Call(CallError::Connect { server: last_tried, .. }) = &error else {
        panic!("{error}");
    };
    assert_eq!(*last_tried, servers[2]);
    let text = client.metrics.to_openmetrics();
    assert!(text.contains("herald_rpc_client_dials_failed_total 3"), "{text}");
    // Three rotations of three servers lead back to the original order.
    assert_eq!(client.order(), servers);
}

#[tokio::test]
async fn possibly_executed_call_is_not_retried() {
    let first = TestServer::start().await;
    let second = TestServer::start().await;
    let client = TestCaller::new(&[first.address, second.address]);
    // `Test.Cut` makes the server close the connection after it has received the call.
    let error = client.call("Test.Cut").await.unwrap_err();
    assert!(matches!(error, CallerError::Call(CallError::Broken(_))), "{error}");
    assert_eq!((first.stats().calls.len(), second.stats().calls.len()), (1, 0));

    // A timeout is not retried either. The second server never responds to `Test.Park`.
    let deadline = clock::now() + Duration::from_millis(300);
    let outcome = client.caller.call("Test.Park", EMPTY_REQUEST, deadline).await;
    let error = outcome.unwrap_err();
    assert!(matches!(error, CallerError::Call(CallError::Deadline(_))), "{error}");
    assert_eq!((first.stats().calls.len(), second.stats().calls.len()), (1, 1));
    // Each of the two failures has moved its server to the back.
    assert_eq!(client.order(), [first.address, second.address]);
}

#[tokio::test]
async fn preferred_server_is_retried_after_two_to_three_minutes() {
    let server = TestServer::start().await;
    let preferred = unused_address().await;
    let client = TestCaller::new(&[preferred, server.address]);
    client.caller.rotation.mark_failed(preferred);
    client.caller.spawn_rebalancer(&client.tasks);
    // Let the task start its sleep.
    tokio::task::yield_now().await;

    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(119)).await;
    tokio::time::resume();
    let pool = &client.caller.pool;
    pool.call(server.address, "Test.Echo", EMPTY_REQUEST, far_deadline()).await.unwrap();
    // Just under two minutes have passed, and no ping has been sent yet.
    assert_eq!(server.stats().calls, ["Test.Echo"]);

    tokio::time::pause();
    // This makes 181 s in all, which is beyond the longest interval.
    tokio::time::advance(Duration::from_secs(62)).await;
    tokio::time::resume();
    // The rebalancer finds that the preferred server does not respond, so the live server becomes
    // first again.
    server.wait_for(|stats| stats.count("Status.Ping") == 1).await;
    assert_eq!(client.order()[0], server.address);
}

#[test]
fn change_of_first_server_is_reported_once() {
    let rotation = Rotation::default();
    let servers = [1, 2].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
    rotation.set(&servers[..1]);
    rotation.mark_failed(servers[0]);
    // With a single server, a failure cannot change which one is first.
    assert!(!rotation.take_first_changed());

    // Servers that become known together start in the preferred order.
    let rotation = Rotation::default();
    rotation.set(&servers);
    rotation.mark_failed(rotation.first().unwrap());
    assert!(rotation.take_first_changed());
    assert!(!rotation.take_first_changed());

    rotation.restore();
    assert!(rotation.take_first_changed());
}

#[test]
fn returning_server_gets_its_share_of_agents_only_when_they_rebalance() {
    let servers = [1, 2, 3].map(|host| SocketAddr::from(([10, 0, 0, host], 8300)));
    let mut moved = 0;
    for _ in 0..3_000 {
        let rotation = Rotation::default();
        rotation.set(&servers[..2]);
        let in_use = rotation.first();

        rotation.set(&servers);
        assert_eq!(rotation.first(), in_use);

        if rotation.restore() {
            assert_eq!(rotation.first(), Some(servers[2]));
            moved += 1;
        }
    }
    // The range is more than seven standard deviations to each side.
    assert!((800..1_200).contains(&moved), "{moved}");
}

#[test]
fn reconnects_spread_over_a_window_that_grows_with_the_datacenter() {
    let rotation = Rotation::default();
    assert_eq!(rotation.reconnect_delay(), Duration::ZERO);

    for (node_count, window_millis) in [(10, 20), (1_000, 2_000), (usize::MAX, 6_000)] {
        let window = Duration::from_millis(window_millis);
        let mut delays = BTreeSet::new();
        for _ in 0..1_000 {
            rotation.set_node_count(node_count);
            delays.insert(rotation.reconnect_delay());
        }
        assert!(*delays.first().unwrap() < window / 10);
        assert!((window * 9 / 10..=window).contains(delays.last().unwrap()));
    }
}
