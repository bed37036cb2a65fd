//! Tests of blocking queries whose server dies while they wait.

use std::net::{IpAddr, Ipv4Addr};
use std::pin::pin;

use tokio::sync::watch;

use herald_base::metrics::Metrics;
use herald_base::task::Tasks;
use herald_rpc::{
    self as rpc, BoxFuture, Call, CallResult, Handlers, Listener, PoolConfig, Service,
};

use super::*;
use crate::wire::{CheckServiceNodesReply, Decode as _, QueryMeta, ServiceRequest, decode, encode};

const WAIT: Duration = Duration::from_secs(60);

/// A server that records the wait time of each read, in nanoseconds. It responds only if `responds`
/// is set.
struct WaitRecorder {
    responds: bool,
    waits: watch::Sender<Vec<i64>>,
}

impl Service for WaitRecorder {
    fn call<'a>(&'a self, call: Call<'a>) -> BoxFuture<'a, CallResult> {
        let request = ServiceRequest::read(&mut Reader::new(call.body)).unwrap();
        let wait = request.options.max_query_time;
        self.waits.send_modify(|waits| waits.push(wait));
        Box::pin(async move {
            if !self.responds {
                return std::future::pending().await;
            }
            Ok(encode(&CheckServiceNodesReply {
                meta: QueryMeta {
                    index: 9,
                    ..QueryMeta::default()
                },
                ..CheckServiceNodesReply::default()
            }))
        })
    }
}

/// A running server: its address, the wait times that it was sent, and its tasks.
struct TestServer {
    address: SocketAddr,
    waits: watch::Receiver<Vec<i64>>,
    tasks: Tasks,
}

impl TestServer {
    /// Starts a server. If `responds` is false, every call to it hangs.
    fn start(responds: bool) -> Self {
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
        let (address, tasks) = (listener.address(), Tasks::new());
        let service = Arc::new(WaitRecorder {
            responds,
            waits: sender,
        });
        let handlers = Handlers {
            enrolment: None,
            service,
            raft: None,
        };
        listener.serve(handlers, &Metrics::new(), &tasks);
        Self {
            address,
            waits,
            tasks,
        }
    }
}

#[tokio::test]
async fn retry_waits_only_for_the_remaining_time() {
    // The first server never responds; the second does.
    let (first, second) = (TestServer::start(false), TestServer::start(true));
    let tasks = Tasks::new();
    let servers = Servers::new(&PoolConfig::default(), &Metrics::new(), &tasks);
    servers.set(&[first.address], &[]);
    let config = Config {
        default_query_time: WAIT,
        max_query_time: WAIT,
        ..Config::new(
            "dc1".parse().unwrap(),
            SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1),
        )
    };
    let forwarder = Forwarder::new(servers.clone(), Arc::new(config));
    let context = RequestContext {
        index: Some(Index(5)),
        wait: Some(WAIT),
        ..RequestContext::default()
    };
    let request = encode(&ServiceRequest::default());
    let mut reading = pin!(forwarder.read(&context, "Health.ServiceNodes", &request));
    let mut waits = first.waits.clone();
    // Drive the read until the first server has received it.
    tokio::select! {
        response = &mut reading => panic!("unexpected response: {response:?}"),
        requested = waits.wait_for(|waits| waits.len() == 1) => drop(requested.unwrap()),
    }
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(20)).await;
    tokio::time::resume();
    // 20 s of the wait have now passed. Stop the first server, so that the read is retried on the
    // second.
    servers.set(&[first.address, second.address], &[]);
    assert!(first.tasks.stop(WAIT).await);
    let response = reading.await.unwrap();
    // 9 is the index with which `WaitRecorder` responds.
    assert_eq!(decode::<QueryMeta<'_>>(&response).unwrap().index, 9);
    let requested_wait = |server: &TestServer| server.waits.borrow()[0];
    let elapsed =
        Duration::from_nanos((requested_wait(&first) - requested_wait(&second)).unsigned_abs());
    assert!(
        requested_wait(&second) < requested_wait(&first) && elapsed.as_secs() >= 20,
        "{elapsed:?}"
    );
}

#[test]
fn expired_wait_becomes_a_non_blocking_read() {
    let context = RequestContext {
        index: Some(Index(5)),
        ..RequestContext::default()
    };
    let datacenter = "dc1".parse().unwrap();
    let options = Header::new(&context, &datacenter, Duration::ZERO);
    // The index is dropped too: given an index and a zero wait, a server would block for its
    // default of several minutes.
    assert_eq!((options.min_query_index, options.max_query_time), (0, 0));
}
