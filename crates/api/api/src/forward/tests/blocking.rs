//! Tests of blocking queries that share a call, and of those whose server dies while they wait.

use std::net::Ipv4Addr;
use std::pin::pin;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::sync::watch;

use herald_rpc::{
    self as rpc, BoxFuture, Call, CallResult, Handlers, Listener, PoolConfig, Service,
};
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;

use super::*;
use crate::wire::{CheckServiceNodesReply, Decode as _, QueryMeta, ServiceRequest, decode, encode};

const WAIT: Duration = Duration::from_secs(60);
/// The index of every response of `WaitRecorder`.
const RESPONSE_INDEX: u64 = 9;

/// A server that records the wait time of each read, in nanoseconds. It responds to a blocking query
/// only once `responds` is set.
struct WaitRecorder {
    responds: watch::Receiver<bool>,
    waits: watch::Sender<Vec<i64>>,
}

impl Service for WaitRecorder {
    fn call<'a>(&'a self, call: Call<'a>) -> BoxFuture<'a, CallResult> {
        let request = ServiceRequest::read(&mut Reader::new(call.body)).unwrap();
        let wait = request.options.max_query_time;
        self.waits.send_modify(|waits| waits.push(wait));
        Box::pin(async move {
            if wait > 0 {
                self.responds.clone().wait_for(|responds| *responds).await.unwrap();
            }
            Ok(encode(&CheckServiceNodesReply {
                meta: QueryMeta { index: RESPONSE_INDEX, ..QueryMeta::default() },
                ..CheckServiceNodesReply::default()
            })
            .into())
        })
    }
}

/// A running server: its address, the wait times that it was sent, and its tasks.
struct TestServer {
    address: SocketAddr,
    waits: watch::Receiver<Vec<i64>>,
    responds: watch::Sender<bool>,
    tasks: Tasks,
}

impl TestServer {
    /// Starts a server at which every blocking query hangs until `responds` is set.
    fn hanging() -> Self {
        let (sender, waits) = watch::channel(Vec::new());
        let listener = Listener::bind(rpc::Config {
            bind: (Ipv4Addr::LOCALHOST, 0).into(),
            max_connections: 10,
            max_conns_per_client: 10,
            handshake_timeout: WAIT,
            max_streams: 10,
            max_request_bytes: 10_000,
            tls: None,
            tls_only: false,
        })
        .unwrap();
        let address = listener.address();
        let tasks = Tasks::new();
        let responds = watch::Sender::new(false);
        let service = Arc::new(WaitRecorder { responds: responds.subscribe(), waits: sender });
        let handlers = Handlers { subscriptions: None, enrolment: None, service, raft: None };
        listener.serve(handlers, &Metrics::new(), &tasks);
        Self { address, waits, responds, tasks }
    }

    /// Returns a forwarder whose only server is this one.
    fn forwarder(&self, tasks: &Tasks) -> (Forwarder, Servers) {
        let servers = Servers::new(&PoolConfig::default(), &Metrics::new(), tasks);
        servers.set(&[self.address], &[]);
        let config = Config {
            default_query_time: WAIT,
            max_query_time: WAIT,
            ..Config::new("dc1".parse().unwrap(), (Ipv4Addr::LOCALHOST, 1).into())
        };
        (Forwarder::new(servers.clone(), Arc::new(config)), servers)
    }

    /// Drives `reads`, which must not end, until this server has received `count` calls.
    async fn expect_calls(&self, count: usize, reads: impl Future<Output: std::fmt::Debug>) {
        let mut waits = self.waits.clone();
        tokio::select! {
            responses = reads => panic!("unexpected response: {responses:?}"),
            requested = waits.wait_for(|waits| waits.len() >= count) => drop(requested.unwrap()),
        }
    }
}

fn blocking() -> RequestContext {
    RequestContext {
        index: Some(Index(5)),
        wait: Some(WAIT),
        consistency: Consistency::Stale,
        ..RequestContext::default()
    }
}

/// Sends a read that may share its call, and returns the index of the response.
async fn read_shared(forwarder: &Forwarder, context: RequestContext) -> Index {
    let request = encode(&ServiceRequest::default());
    let response = forwarder.read_coalesced(&context, "Health.ServiceNodes", &request);
    response.await.unwrap().1.index
}

#[tokio::test]
async fn only_equal_blocking_queries_share_a_call() {
    let server = TestServer::hanging();
    let tasks = Tasks::new();
    let (forwarder, _) = server.forwarder(&tasks);
    let contexts = [
        blocking(),
        RequestContext { token: Some("other".into()), ..blocking() },
        RequestContext { index: Some(Index(6)), ..blocking() },
    ];
    let leader_read = RequestContext { consistency: Consistency::Default, ..blocking() };
    // 91 callers, with four different queries among them.
    let callers = contexts.iter().cycle().take(90).cloned().chain([leader_read]);
    let in_flight: FuturesUnordered<_> =
        callers.map(|context| read_shared(&forwarder, context)).collect();
    let mut reads = pin!(in_flight.collect::<Vec<_>>());

    server.expect_calls(4, &mut reads).await;
    server.responds.send_replace(true);

    assert_eq!(reads.await, [Index(RESPONSE_INDEX); 91]);
    assert_eq!(server.waits.borrow().len(), 4);
}

#[tokio::test]
async fn caller_that_joins_keeps_its_own_wait() {
    let server = TestServer::hanging();
    let tasks = Tasks::new();
    let (forwarder, _) = server.forwarder(&tasks);
    let mut patient = pin!(read_shared(&forwarder, blocking()));
    server.expect_calls(1, &mut patient).await;

    let impatient = RequestContext { wait: Some(Duration::from_millis(10)), ..blocking() };
    tokio::select! {
        _ = &mut patient => panic!("the first query has ended"),
        index = read_shared(&forwarder, impatient) => assert_eq!(index, Index(RESPONSE_INDEX)),
    }
    // The second caller has fetched the current rows without blocking, that is with a wait of 0.
    assert_eq!(server.waits.borrow()[1..], [0]);
}

#[tokio::test]
async fn next_caller_takes_over_when_the_sender_goes_away() {
    let server = TestServer::hanging();
    let tasks = Tasks::new();
    let (forwarder, _) = server.forwarder(&tasks);
    let mut sender = Box::pin(read_shared(&forwarder, blocking()));
    server.expect_calls(1, &mut sender).await;
    let mut joiner = pin!(read_shared(&forwarder, blocking()));
    assert!((&mut joiner).now_or_never().is_none());

    drop(sender);

    server.expect_calls(2, &mut joiner).await;
    server.responds.send_replace(true);
    assert_eq!(joiner.await, Index(RESPONSE_INDEX));
}

#[tokio::test]
async fn default_caller_gets_no_response_to_a_call_from_before_it_arrived() {
    let server = TestServer::hanging();
    let tasks = Tasks::new();
    let (forwarder, _) = server.forwarder(&tasks);
    let fresh = || RequestContext { consistency: Consistency::Default, ..blocking() };
    let mut early = pin!(read_shared(&forwarder, fresh()));
    server.expect_calls(1, &mut early).await;
    let late_reads = (0..20).map(|_| read_shared(&forwarder, fresh()));
    let mut late = pin!(futures_util::future::join_all(late_reads));
    assert!((&mut late).now_or_never().is_none());

    server.responds.send_replace(true);
    tokio::join!(early, late);

    // One call for the early caller, and one that all late callers share.
    assert_eq!(server.waits.borrow().len(), 2);
}

#[tokio::test]
async fn retry_waits_only_for_the_remaining_time() {
    // The first server never responds; the second does.
    let first = TestServer::hanging();
    let second = TestServer::hanging();
    second.responds.send_replace(true);
    let tasks = Tasks::new();
    let (forwarder, servers) = first.forwarder(&tasks);
    let context =
        RequestContext { index: Some(Index(5)), wait: Some(WAIT), ..RequestContext::default() };
    let request = encode(&ServiceRequest::default());
    let mut reading = pin!(forwarder.read(&context, "Health.ServiceNodes", &request));
    first.expect_calls(1, &mut reading).await;

    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(20)).await;
    tokio::time::resume();
    // 20 s of the wait have now passed. Stop the first server, so that the read is retried on the
    // second.
    servers.set(&[first.address, second.address], &[]);
    assert!(first.tasks.stop(WAIT).await);
    let response = reading.await.unwrap();

    assert_eq!(decode::<QueryMeta<'_>>(&response).unwrap().index, RESPONSE_INDEX);
    let first_wait = first.waits.borrow()[0];
    let second_wait = second.waits.borrow()[0];
    assert!(second_wait < first_wait);
    let elapsed = Duration::from_nanos(first_wait.abs_diff(second_wait));
    assert!(elapsed.as_secs() >= 20, "{elapsed:?}");
}

#[test]
fn expired_wait_becomes_a_non_blocking_read() {
    let context = RequestContext { index: Some(Index(5)), ..RequestContext::default() };
    let datacenter = "dc1".parse().unwrap();
    let options = Header::new(&context, &datacenter, Duration::ZERO);
    // The index is dropped too: given an index and a zero wait, a server would block for its
    // default of several minutes.
    assert_eq!((options.min_query_index, options.max_query_time), (0, 0));
}
