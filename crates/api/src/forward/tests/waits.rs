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

/// A server that records the wait time of each read, and optionally never responds.
struct Noting {
    answers: bool,
    waits: watch::Sender<Vec<i64>>,
}

impl Service for Noting {
    fn call<'a>(&'a self, call: Call<'a>) -> BoxFuture<'a, CallResult> {
        let request = ServiceRequest::read(&mut Reader::new(call.body)).unwrap();
        let wait = request.options.max_query_time;
        self.waits.send_modify(|waits| waits.push(wait));
        Box::pin(async move {
            if !self.answers {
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

    fn snapshot<'a>(&'a self, _: &'a [u8]) -> BoxFuture<'a, Vec<u8>> {
        Box::pin(std::future::ready(Vec::new()))
    }
}

/// A running server: its address, the wait times that it was sent, and its tasks.
struct Served {
    address: SocketAddr,
    waits: watch::Receiver<Vec<i64>>,
    tasks: Tasks,
}

impl Served {
    fn start(answers: bool) -> Self {
        let (sender, waits) = watch::channel(Vec::new());
        let listener = Listener::bind(rpc::Config {
            bind: (Ipv4Addr::LOCALHOST, 0).into(),
            connections_max: 10,
            connections_of_client_max: 10,
            handshake_timeout: WAIT,
            streams_max: 10,
            request_octets_max: 10_000,
            tls: None,
            tls_only: false,
        })
        .unwrap();
        let (address, tasks) = (listener.address(), Tasks::new());
        let service = Arc::new(Noting {
            answers,
            waits: sender,
        });
        let handlers = Handlers {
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
async fn the_next_server_is_asked_to_wait_for_what_is_left() {
    let (first, second) = (Served::start(false), Served::start(true));
    let tasks = Tasks::new();
    let servers = Servers::new(&PoolConfig::default(), &Metrics::new(), &tasks);
    servers.set(&[first.address], &[]);
    let config = Config {
        wait_default: WAIT,
        wait_max: WAIT,
        ..Config::new(
            "dc1".parse().unwrap(),
            SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1),
        )
    };
    let remote = Remote::new(servers.clone(), Arc::new(config));
    let context = RequestContext {
        index: Some(Index(5)),
        wait: Some(WAIT),
        ..RequestContext::default()
    };
    let request = encode(&ServiceRequest::default());
    let mut reading = pin!(remote.read(&context, "Health.ServiceNodes", &request));
    let mut waits = first.waits.clone();
    tokio::select! {
        answer = &mut reading => panic!("unexpected response: {answer:?}"),
        asked = waits.wait_for(|waits| waits.len() == 1) => drop(asked.unwrap()),
    }
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(20)).await;
    tokio::time::resume();
    servers.set(&[first.address, second.address], &[]);
    assert!(first.tasks.stop(WAIT).await);
    let answer = reading.await.unwrap();
    assert_eq!(decode::<QueryMeta<'_>>(&answer).unwrap().index, 9);
    let asked = |served: &Served| served.waits.borrow()[0];
    let passed = Duration::from_nanos((asked(&first) - asked(&second)).unsigned_abs());
    assert!(
        asked(&second) < asked(&first) && passed.as_secs() >= 20,
        "{passed:?}"
    );
}

#[test]
fn a_wait_that_is_over_asks_for_an_answer_at_once() {
    let context = RequestContext {
        index: Some(Index(5)),
        ..RequestContext::default()
    };
    let datacenter = "dc1".parse().unwrap();
    let options = Header::new(&context, &datacenter, Duration::ZERO);
    // With an index, a server would read a zero wait as the default of several minutes.
    assert_eq!((options.min_query_index, options.max_query_time), (0, 0));
}
