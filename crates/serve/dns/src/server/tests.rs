//! Tests the engine (the UDP and TCP server that calls a `Handler`) through real sockets, with
//! handlers that need no catalog.
//!
//! In a DNS header, bytes 0 and 1 are the id, byte 2 has the QR flag, and the low four bits of byte
//! 3 are the RCODE. The slow path is the pool of tasks for the queries that a handler cannot answer
//! at once.
//!
//! This file is long because the UDP, TCP, slow path and zone tests share one engine fixture and
//! its clients.

use std::io::{ErrorKind, Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::num::NonZeroUsize;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};
use parking_lot::Mutex;

use herald_runtime::clock;
use herald_runtime::task::spawn_blocking;

use super::*;
use crate::handler::{Action, QuerySummary, ReceivedQuery, Transport};
use crate::server::config::{SlowPathConfig, TcpLimits};
use crate::wire::encode::rtype;
use crate::{StaticZones, UpstreamResults};

/// The QR flag in byte 2 of the header, which marks a response.
const QR: u8 = 0x80;
/// The RCODE of a server failure.
const SERVFAIL: u8 = 2;
/// The RCODE by which the answers of [`AlwaysSlow`] are recognized.
const YXDOMAIN: u8 = 6;

/// Echoes each query as a response.
struct Echo;

impl Handler for Echo {
    fn handle(&mut self, received: &ReceivedQuery, buffer: &mut [u8]) -> Action {
        if buffer[2] & QR != 0 {
            return Action::Drop;
        }
        buffer[2] |= QR;
        Action::Send(received.length)
    }
}

/// Defers every query to the slow path. There it answers YXDOMAIN if the query has at least 20
/// bytes, and gives no answer otherwise.
struct AlwaysSlow;

impl Handler for AlwaysSlow {
    fn handle(&mut self, _: &ReceivedQuery, _: &mut [u8]) -> Action {
        Action::SlowPath
    }

    fn handle_with_upstream(
        &mut self,
        received: &ReceivedQuery,
        buffer: &mut [u8],
        _: &UpstreamResults,
    ) -> Action {
        if received.length < 20 {
            return Action::SlowPath;
        }
        buffer[2] |= QR;
        buffer[3] |= YXDOMAIN;
        Action::Send(received.length)
    }
}

/// Defers everything to the slow path, and marks its answers as stale and as partial (omitting
/// instances). Reports every query as SRV.
#[derive(Default)]
struct Stale(QuerySummary);

impl Handler for Stale {
    fn handle(&mut self, _: &ReceivedQuery, _: &mut [u8]) -> Action {
        self.0 = QuerySummary { qtype: Some(rtype::SRV), ..QuerySummary::default() };
        Action::SlowPath
    }

    fn handle_with_upstream(
        &mut self,
        received: &ReceivedQuery,
        buffer: &mut [u8],
        _: &UpstreamResults,
    ) -> Action {
        self.0.stale = true;
        self.0.partial = true;
        Echo.handle(received, buffer)
    }

    fn summary(&self) -> QuerySummary {
        self.0
    }
}

/// Signals on `entered` for each query, blocks until it receives on `release`, and then answers
/// like [`Echo`].
struct Gate {
    entered: SyncSender<()>,
    release: Arc<Mutex<Receiver<()>>>,
}

impl Handler for Gate {
    fn handle(&mut self, received: &ReceivedQuery, buffer: &mut [u8]) -> Action {
        self.entered.send(()).unwrap();
        self.release.lock().recv().unwrap();
        Echo.handle(received, buffer)
    }
}

/// Takes a millisecond per query.
struct Sluggish;

impl Handler for Sluggish {
    fn handle(&mut self, received: &ReceivedQuery, buffer: &mut [u8]) -> Action {
        std::thread::sleep(Duration::from_millis(1));
        Echo.handle(received, buffer)
    }
}

/// Panics on message id 13, and on every later query that the same handler gets.
#[derive(Default)]
struct Panicking {
    broken: bool,
}

impl Handler for Panicking {
    fn handle(&mut self, received: &ReceivedQuery, buffer: &mut [u8]) -> Action {
        if buffer[1] == 13 {
            self.broken = true;
        }
        assert!(!self.broken, "intentional panic");
        Echo.handle(received, buffer)
    }
}

struct TestEngine {
    handle: Handle,
    metrics: Metrics,
    tasks: Tasks,
}

fn config() -> Config {
    Config { port: 0, workers: NonZeroUsize::new(1), ..Config::default() }
}

fn start_engine<H: Handler>(
    config: &Config,
    sources: impl Into<SlowPathSources>,
    handlers: impl Fn() -> H + Send + Sync + 'static,
) -> TestEngine {
    let metrics = Metrics::new();
    let tasks = Tasks::new();
    let handle = start(config, sources, handlers, &metrics, &tasks).unwrap();
    TestEngine { handle, metrics, tasks }
}

fn start_echo(config: &Config) -> TestEngine {
    start_engine(config, StaticZones::none(), || Echo)
}

impl TestEngine {
    fn address(&self) -> SocketAddr {
        self.handle.addresses()[0]
    }

    fn client(&self) -> UdpSocket {
        client(self.address())
    }

    /// Waits until every received datagram is counted as answered, shed (discarded under overload)
    /// or dropped, and returns the totals. A worker thread counts the answers only after it has
    /// sent them.
    fn settled_totals(&self) -> DatagramTotals {
        let start = clock::monotonic();
        loop {
            let totals = self.handle.totals();
            let done = totals.answered + totals.shed + totals.dropped;
            if done == totals.received || clock::monotonic() - start > Duration::from_secs(10) {
                return totals;
            }
            std::thread::yield_now();
        }
    }

    fn connect(&self) -> TcpStream {
        let stream = TcpStream::connect(self.address()).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        stream
    }

    async fn stop(self) {
        assert!(self.tasks.stop(Duration::from_secs(2)).await);
    }
}

/// Returns a socket that accepts answers only from `server`.
fn client(server: SocketAddr) -> UdpSocket {
    let any = if server.is_ipv6() { "[::]:0" } else { "0.0.0.0:0" };
    let socket = UdpSocket::bind(any).unwrap();
    socket.connect(server).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    socket
}

/// Builds a query that consists only of a header with this id.
fn query(id: u16) -> Vec<u8> {
    let mut bytes = vec![0; 12];
    bytes[..2].copy_from_slice(&id.to_be_bytes());
    bytes
}

fn exchange_udp(socket: &UdpSocket, bytes: &[u8]) -> Vec<u8> {
    socket.send(bytes).unwrap();
    let mut answer = vec![0; 65_535];
    let length = socket.recv(&mut answer).unwrap();
    answer.truncate(length);
    answer
}

/// Prepends the two-byte length that DNS over TCP requires.
fn framed(bytes: &[u8]) -> Vec<u8> {
    let mut framed = u16::try_from(bytes.len()).unwrap().to_be_bytes().to_vec();
    framed.extend_from_slice(bytes);
    framed
}

fn read_framed(stream: &mut TcpStream) -> Vec<u8> {
    let mut length = [0; 2];
    stream.read_exact(&mut length).unwrap();
    let mut answer = vec![0; usize::from(u16::from_be_bytes(length))];
    stream.read_exact(&mut answer).unwrap();
    answer
}

fn exchange_tcp(stream: &mut TcpStream, bytes: &[u8]) -> Vec<u8> {
    stream.write_all(&framed(bytes)).unwrap();
    read_framed(stream)
}

/// Returns whether the peer closes the connection within the read timeout.
fn is_closed(stream: &mut TcpStream) -> bool {
    match stream.read(&mut [0; 1]) {
        Ok(bytes) => bytes == 0,
        Err(error) => error.kind() == ErrorKind::ConnectionReset,
    }
}

/// Asserts that a UDP query with this id is echoed by the server at `address`.
fn assert_answers(address: SocketAddr, id: u16) {
    let answer = exchange_udp(&client(address), &query(id));
    assert_eq!(answer[..2], id.to_be_bytes());
    assert_eq!(answer[2], QR);
}

/// Runs a UDP test with and without batched system calls.
fn with_and_without_batching(test: impl Fn(Config)) {
    for batching in [true, false] {
        test(Config { batching, ..config() });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_address_is_answered_over_udp_and_tcp() {
    assert_every_address_answers(&["127.0.0.1", "127.0.0.2"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs IPv6"]
async fn addresses_of_both_families_are_answered_over_udp_and_tcp() {
    assert_every_address_answers(&["127.0.0.1", "127.0.0.2", "::1"]);
}

fn assert_every_address_answers(addresses: &[&str]) {
    with_and_without_batching(|config| {
        let engine = start_echo(&Config {
            addresses: addresses.iter().map(|text| text.parse().unwrap()).collect(),
            workers: NonZeroUsize::new(2),
            ..config
        });
        for address in engine.handle.addresses() {
            for id in 0..50 {
                assert_answers(*address, id);
            }
            let mut stream = TcpStream::connect(address).unwrap();
            assert_eq!(exchange_tcp(&mut stream, &query(7))[..3], [0, 7, QR]);
        }
    });
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn wildcard_socket_replies_from_queried_address() {
    let engine = start_echo(&Config { addresses: vec!["0.0.0.0".parse().unwrap()], ..config() });
    let port = engine.address().port();
    for host in ["127.0.0.1", "127.0.0.5", "127.9.9.9"] {
        assert_answers(SocketAddr::new(host.parse().unwrap(), port), 1);
    }
    engine.stop().await;
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs IPv6"]
async fn ipv6_wildcard_socket_replies_from_queried_address() {
    let engine = start_echo(&Config { addresses: vec!["::".parse().unwrap()], ..config() });
    let port = engine.address().port();
    assert_answers(SocketAddr::new("::1".parse().unwrap(), port), 2);
    // If `0.0.0.0` is not also configured, `::` accepts IPv4 too.
    for host in ["127.0.0.1", "127.0.0.5"] {
        let address = SocketAddr::new(host.parse().unwrap(), port);
        assert_answers(address, 3);
        let mut stream = TcpStream::connect(address).unwrap();
        assert_eq!(exchange_tcp(&mut stream, &query(4))[..3], [0, 4, QR]);
    }
    engine.stop().await;

    // Each of these configurations serves both address families.
    for listed in ["0.0.0.0 ::", "0.0.0.0", "0.0.0.0 ::1"] {
        let engine = start_echo(&Config {
            addresses: listed.split(' ').map(|text| text.parse().unwrap()).collect(),
            ..config()
        });
        let port = engine.address().port();
        for host in ["127.0.0.5", "::1"] {
            assert_answers(SocketAddr::new(host.parse().unwrap(), port), 5);
        }
        engine.stop().await;
    }
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn one_batch_may_hold_queries_to_many_addresses() {
    let GatedEngine { engine, entered, release } =
        start_gated(&Config { addresses: vec!["0.0.0.0".parse().unwrap()], ..config() });
    let port = engine.address().port();
    let clients: Vec<_> = (1..=9)
        .map(|host| client(SocketAddr::new(format!("127.0.0.{host}").parse().unwrap(), port)))
        .collect();

    // While the handler blocks on the first query, the other queries queue up and form one batch.
    clients[0].send(&query(0)).unwrap();
    entered.recv().unwrap();
    // In all, each of the nine clients sends three queries. A batch holds up to 32.
    for id in 1..27 {
        clients[usize::from(id) % 9].send(&query(id)).unwrap();
    }
    release.send(()).unwrap();
    for _ in 1..27 {
        entered.recv().unwrap();
        release.send(()).unwrap();
    }

    let mut ids = Vec::new();
    for id in 0..27 {
        let mut answer = [0; 64];
        clients[id % 9].recv(&mut answer).unwrap();
        ids.push(answer[1]);
    }
    ids.sort_unstable();
    assert_eq!(ids, (0..27).collect::<Vec<u8>>());
    engine.stop().await;
}

/// An engine with [`Gate`] handlers.
struct GatedEngine {
    engine: TestEngine,
    /// Signals when a query enters a handler.
    entered: Receiver<()>,
    /// Lets the handler answer one query.
    release: SyncSender<()>,
}

fn start_gated(config: &Config) -> GatedEngine {
    let (entered_sender, entered) = sync_channel(100);
    let (release, release_receiver) = sync_channel(100);
    let release_receiver = Arc::new(Mutex::new(release_receiver));
    let engine = start_engine(config, StaticZones::none(), move || Gate {
        entered: entered_sender.clone(),
        release: Arc::clone(&release_receiver),
    });
    GatedEngine { engine, entered, release }
}

#[tokio::test(flavor = "multi_thread")]
async fn queries_delayed_by_a_brief_stall_are_answered_not_shed() {
    let deadline = Duration::from_millis(20);
    let GatedEngine { engine, entered, release } =
        start_gated(&Config { queue_deadline: deadline, ..config() });
    let client = engine.client();

    // One query is in the handler and two are queued while the worker stalls past `queue_deadline`,
    // the time after which a queue that never empties counts as overload.
    client.send(&query(1)).unwrap();
    entered.recv().unwrap();
    client.send(&query(2)).unwrap();
    client.send(&query(3)).unwrap();
    let start = clock::monotonic();
    while clock::monotonic() - start < deadline * 10 {
        std::thread::yield_now();
    }
    for _ in 1..=3 {
        release.send(()).unwrap();
    }

    for id in 1..=3 {
        let mut answer = [0; 64];
        client.recv(&mut answer).unwrap();
        assert_eq!(answer[..2], [0, id]);
    }
    let totals = engine.settled_totals();
    assert_eq!((totals.received, totals.shed, totals.answered), (3, 0, 3));
    engine.stop().await;
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn queries_are_shed_under_overload() {
    let engine = start_engine(&config(), StaticZones::none(), || Sluggish);
    let client = engine.client();

    let start = clock::monotonic();
    while engine.handle.totals().shed == 0 {
        let elapsed = clock::monotonic() - start;
        assert!(elapsed < Duration::from_secs(30), "{:?}", engine.handle.totals());
        client.send(&query(1)).unwrap();
    }

    let text = engine.metrics.to_openmetrics();
    assert!(!text.contains("herald_dns_shed_total{transport=\"udp\"} 0"), "{text}");
    engine.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn non_queries_are_dropped_and_next_query_is_answered() {
    with_and_without_batching(|config| {
        let engine = start_echo(&config);
        let client = engine.client();

        // Twelve datagrams that are shorter than a header, and one response, are dropped.
        for length in 0..12 {
            client.send(&query(9)[..length]).unwrap();
        }
        let mut response = query(9);
        response[2] = QR;
        client.send(&response).unwrap();

        assert_eq!(exchange_udp(&client, &query(10))[..2], [0, 10]);
        let totals = engine.settled_totals();
        assert_eq!((totals.received, totals.dropped, totals.answered), (14, 13, 1));
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn datagram_of_any_length_is_echoed_intact() {
    let engine = start_echo(&config());
    let client = engine.client();
    // 65,507 bytes is the largest UDP payload over IPv4.
    for length in [12, 512, 4_096, 9_000, 65_507] {
        let mut bytes = vec![0x5a; length];
        // Clear the flags, so that the filler is a query.
        bytes[2] = 0;
        assert_eq!(exchange_udp(&client, &bytes).len(), length);
    }
    engine.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn queued_queries_are_answered_on_shutdown() {
    let GatedEngine { engine, entered, release } = start_gated(&config());
    let client = engine.client();
    client.send(&query(0)).unwrap();
    entered.recv().unwrap();
    for id in 1..100 {
        client.send(&query(id)).unwrap();
    }

    let tasks = engine.tasks.clone();
    // Stop the engine while 99 queries are still queued. All 100 must be answered.
    let stop = async { assert!(tasks.stop(Duration::from_secs(10)).await) };
    let receiving = spawn_blocking(move || {
        for _ in 0..100 {
            release.send(()).unwrap();
        }
        for _ in 0..100 {
            client.recv(&mut [0; 64]).unwrap();
        }
    });
    let ((), outcome) = tokio::join!(stop, receiving);
    outcome.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn error_for_a_used_port_contains_address_and_port() {
    let first = start_echo(&config());
    let port = first.address().port();
    let second = Config { port, ..config() };
    let metrics = Metrics::new();
    let tasks = Tasks::new();

    let error = start(&second, StaticZones::none(), || Echo, &metrics, &tasks).unwrap_err();

    let text = error.to_string();
    assert!(text.starts_with(&format!("cannot listen on 127.0.0.1 port {port} (tcp): ")), "{text}");
    first.stop().await;
}

mod tcp {
    use super::*;

    fn start_with_limits(limits: TcpLimits) -> TestEngine {
        start_echo(&Config { tcp: limits, ..config() })
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn answers_a_thousand_pipelined_queries() {
        let engine = start_echo(&config());
        let mut stream = engine.connect();
        let queries: Vec<u8> = (0..1_000).flat_map(|id| framed(&query(id))).collect();
        stream.write_all(&queries).unwrap();
        for id in 0..1_000 {
            assert_eq!(read_framed(&mut stream)[..2], u16::to_be_bytes(id));
        }
        engine.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn accepts_bytewise_and_maximum_size_queries() {
        let engine = start_echo(&config());
        let mut stream = engine.connect();
        stream.set_nodelay(true).unwrap();
        for byte in framed(&query(3)) {
            stream.write_all(&[byte]).unwrap();
        }
        assert_eq!(read_framed(&mut stream)[..2], [0, 3]);

        let mut bytes = vec![0x5a; 65_535];
        // Clear the flags, so that the filler is a query.
        bytes[2] = 0;
        assert_eq!(exchange_tcp(&mut stream, &bytes).len(), 65_535);
        engine.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn short_message_closes_connection_after_earlier_answers() {
        let engine = start_echo(&config());
        // Both lengths are shorter than the 12-byte header.
        for length in [0, 11] {
            let mut stream = engine.connect();
            stream.write_all(&framed(&query(4))).unwrap();
            stream.write_all(&framed(&query(5)[..length])).unwrap();
            assert_eq!(read_framed(&mut stream)[..2], [0, 4]);
            assert!(is_closed(&mut stream));
        }
        engine.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn connections_are_closed_after_first_byte_or_idle_timeout() {
        let short = Duration::from_millis(50);
        let engine =
            start_with_limits(TcpLimits { first_byte_timeout: short, ..TcpLimits::default() });
        assert!(is_closed(&mut engine.connect()));
        engine.stop().await;

        let engine = start_with_limits(TcpLimits { idle_timeout: short, ..TcpLimits::default() });
        let mut stream = engine.connect();
        assert_eq!(exchange_tcp(&mut stream, &query(6))[..2], [0, 6]);
        assert!(is_closed(&mut stream));
        engine.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn incomplete_message_times_out_despite_trickling() {
        let engine = start_with_limits(TcpLimits {
            message_timeout: Duration::from_millis(100),
            ..TcpLimits::default()
        });

        // The length prefix announces 100 bytes, but only 3 follow.
        let mut stream = engine.connect();
        stream.write_all(&[0, 100, 1, 2, 3]).unwrap();
        assert!(is_closed(&mut stream));

        // Keep sending one byte at a time, until the server closes the connection and a write
        // fails.
        let mut stream = engine.connect();
        stream.write_all(&[0xff]).unwrap();
        while stream.write_all(&[0xff]).is_ok() {
            std::thread::yield_now();
        }
        // The engine still answers over UDP.
        assert_answers(engine.address(), 8);
        engine.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn message_timeout_restarts_for_each_pipelined_message() {
        let engine = start_with_limits(TcpLimits {
            message_timeout: Duration::from_millis(200),
            ..TcpLimits::default()
        });
        let mut stream = engine.connect();
        // Each write completes one message and begins the next, so the server always holds a
        // partial message. That goes on for at least 500 ms, longer than the timeout.
        let bytes = framed(&query(7));
        let (head, tail) = bytes.split_at(5);
        stream.write_all(head).unwrap();
        for _ in 0..100 {
            std::thread::sleep(Duration::from_millis(5));
            stream.write_all(&[tail, head].concat()).unwrap();
            assert_eq!(read_framed(&mut stream)[..2], [0, 7]);
        }
        engine.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn client_that_reads_no_answers_is_disconnected() {
        let engine = start_with_limits(TcpLimits {
            write_timeout: Duration::from_millis(50),
            ..TcpLimits::default()
        });
        let mut stream = engine.connect();
        let large_query = framed(&vec![0; 60_000]);

        // The unread answers fill the socket buffers. A write fails once the server has hung up.
        while stream.write_all(&large_query).is_ok() {}
        engine.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn connection_over_limit_is_closed_and_others_survive() {
        assert_enforces_limit(TcpLimits { max_connections: 2, ..TcpLimits::default() }).await;
        assert_enforces_limit(TcpLimits { max_client_connections: 2, ..TcpLimits::default() })
            .await;
    }

    /// Asserts that `limits` allow two connections, and that a third is closed without affecting
    /// them.
    async fn assert_enforces_limit(limits: TcpLimits) {
        let engine = start_with_limits(limits);
        let mut open: Vec<_> = (0..2).map(|_| engine.connect()).collect();
        for stream in &mut open {
            exchange_tcp(stream, &query(1));
        }

        assert!(is_closed(&mut engine.connect()));

        let text = engine.metrics.to_openmetrics();
        assert!(text.contains("herald_dns_tcp_rejected_total 1"), "{text}");
        assert!(text.contains("herald_dns_tcp_connections 2"), "{text}");
        assert_eq!(exchange_tcp(&mut open[0], &query(2))[..2], [0, 2]);
        engine.stop().await;
        // Stopping closes the connections that are still open.
        assert!(is_closed(&mut open[1]));
    }
}

mod slow_path {
    use std::fmt::Write as _;

    use super::*;

    /// Loads the example zone that ships with herald, `zones/example.zone`.
    fn zones() -> StaticZones {
        StaticZones::load(Path::new("../../../zones")).unwrap()
    }

    /// Encodes a query with id 77. `edns` is the advertised UDP size, or `None` for no OPT record.
    fn question(name: &str, record: RecordType, edns: Option<u16>) -> Vec<u8> {
        let mut message = Message::new(77, MessageType::Query, OpCode::Query);
        message.metadata.recursion_desired = true;
        message.add_query(Query::query(name.parse::<Name>().unwrap(), record));
        if let Some(size) = edns {
            message.edns.insert(Edns::new()).set_max_payload(size);
        }
        message.to_vec().unwrap()
    }

    fn decode_message(bytes: &[u8]) -> Message {
        Message::from_vec(bytes).unwrap()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn static_zone_is_answered_over_udp_and_tcp() {
        let engine = start_engine(&config(), zones(), || AlwaysSlow);
        let bytes = question("www.example.", RecordType::A, Some(1_232));
        let answer = decode_message(&exchange_udp(&engine.client(), &bytes));
        assert_eq!(answer.metadata.id, 77);
        assert!(answer.metadata.authoritative);
        // The zone file has two A records for `www`.
        assert_eq!(answer.answers.len(), 2);

        let mut stream = engine.connect();
        assert_eq!(decode_message(&exchange_tcp(&mut stream, &bytes)).answers.len(), 2);

        let missing = question("nowhere.example.", RecordType::A, None);
        let answer = decode_message(&exchange_udp(&engine.client(), &missing));
        assert_eq!(answer.metadata.response_code, ResponseCode::NXDomain);
        assert!(matches!(answer.authorities[0].data, RData::SOA(_)));
        engine.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn slow_path_query_and_its_stale_answer_are_counted_once() {
        let engine = start_engine(&config(), StaticZones::none(), Stale::default);
        exchange_udp(&engine.client(), &query(7));
        let mut stream = engine.connect();
        for _ in 0..2 {
            exchange_tcp(&mut stream, &query(7));
        }

        let text = engine.metrics.to_openmetrics();
        for line in [
            "herald_dns_questions_total{transport=\"udp\",type=\"SRV\"} 1",
            "herald_dns_questions_total{transport=\"tcp\",type=\"SRV\"} 2",
            "herald_dns_slow_path_queries_total{transport=\"udp\"} 1",
            "herald_dns_slow_path_queries_total{transport=\"tcp\"} 2",
            "herald_dns_stale_answers_total{transport=\"udp\"} 1",
            "herald_dns_stale_answers_total{transport=\"tcp\"} 2",
            "herald_dns_partial_answers_total{transport=\"udp\"} 1",
            "herald_dns_partial_answers_total{transport=\"tcp\"} 2",
        ] {
            assert!(text.contains(line), "{line} is not in\n{text}");
        }
        engine.stop().await;
    }

    #[cfg(target_os = "linux")]
    #[tokio::test(flavor = "multi_thread")]
    async fn slow_path_answer_is_sent_from_queried_address() {
        let addresses = vec!["0.0.0.0".parse().unwrap()];
        let engine = start_engine(&Config { addresses, ..config() }, zones(), || AlwaysSlow);
        let destination = SocketAddr::new("127.0.0.5".parse().unwrap(), engine.address().port());
        let bytes = question("www.example.", RecordType::AAAA, None);
        assert_eq!(decode_message(&exchange_udp(&client(destination), &bytes)).answers.len(), 1);
        engine.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn answer_respects_client_size_limit() {
        let directory = temp_directory("limits");
        let mut text =
            String::from("@ 60 IN SOA ns host 1 1 1 1 1\n@ IN NS ns\nns IN A 192.0.2.1\n");
        for host in 0..100 {
            writeln!(text, "big IN A 192.0.2.{host}").unwrap();
        }
        std::fs::write(directory.join("limits.test.zone"), text).unwrap();
        let zones = StaticZones::load(&directory).unwrap();
        assert_eq!(zones.origins(), ["limits.test."]);
        let engine = start_engine(&config(), zones.clone(), || AlwaysSlow);

        // An advertised size below 512 bytes counts as 512.
        for (edns, max_bytes) in [(None, 512), (Some(100), 512), (Some(1_000), 1_000)] {
            let query = question("big.limits.test.", RecordType::A, edns);
            let reply = exchange_udp(&engine.client(), &query);
            assert!(reply.len() <= max_bytes, "{} of {max_bytes}", reply.len());
            assert!(decode_message(&reply).metadata.truncation);
        }

        let mut stream = engine.connect();
        let bytes = question("big.limits.test.", RecordType::A, None);
        let answer = decode_message(&exchange_tcp(&mut stream, &bytes));
        assert_eq!((answer.answers.len(), answer.metadata.truncation), (100, false));
        engine.stop().await;
        std::fs::remove_dir_all(directory).unwrap();

        // A client outside the local networks gets no large datagram.
        let bytes = question("big.limits.test.", RecordType::A, Some(4_096));
        let settings = SlowPathSources::from(zones.clone()).settings.load_full();
        for (client, truncated) in [("127.0.0.1", false), ("192.0.2.1", true)] {
            let received = ReceivedQuery {
                length: bytes.len(),
                transport: Transport::Udp,
                source: SocketAddr::new(client.parse().unwrap(), 5_353),
            };
            let Some((_, answer)) = zones.answer(&bytes, &received, &settings) else {
                panic!("no answer to {client}");
            };
            assert_eq!(decode_message(&answer).metadata.truncation, truncated, "{client}");
            assert_eq!(answer.len() <= 1_232, truncated, "{client}");
        }
    }

    /// Asserts that `bytes` is a SERVFAIL response, with an OPT record if and only if `edns` is
    /// true.
    fn assert_failure(bytes: &[u8], edns: bool) {
        let answer = decode_message(bytes);
        assert_eq!(answer.metadata.response_code, ResponseCode::ServFail);
        assert_eq!(answer.metadata.id, 77);
        assert!(answer.metadata.recursion_desired);
        assert_eq!(answer.queries.len(), 1);
        assert_eq!(answer.edns.is_some(), edns);
        if edns {
            // An extended error (option 15) of two bytes: code 22, No Reachable Authority
            // (RFC 8914).
            assert!(bytes.ends_with(&[0, 15, 0, 2, 0, 22]));
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn timed_out_or_rejected_query_gets_servfail() {
        // With no concurrency, a query waits until its deadline.
        let timing_out = SlowPathConfig {
            max_concurrent: 0,
            deadline: Duration::from_millis(20),
            ..SlowPathConfig::default()
        };
        let full = SlowPathConfig { max_queries: 0, ..SlowPathConfig::default() };
        for (limits, metric) in
            [(timing_out, "dns_slow_path_timeouts"), (full, "dns_slow_path_rejected")]
        {
            let engine = start_engine(&Config { slow: limits, ..config() }, zones(), || AlwaysSlow);
            for edns in [None, Some(1_232)] {
                let bytes = question("www.example.", RecordType::A, edns);
                assert_failure(&exchange_udp(&engine.client(), &bytes), edns.is_some());
                let mut stream = engine.connect();
                assert_failure(&exchange_tcp(&mut stream, &bytes), edns.is_some());
            }

            let text = engine.metrics.to_openmetrics();
            // Two transports, each with and without EDNS.
            assert!(text.contains(&format!("herald_{metric}_total 4")), "{text}");
            engine.stop().await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn failed_query_is_counted_as_neither_timed_out_nor_rejected() {
        let engine = start_engine(&config(), StaticZones::none(), || AlwaysSlow);
        // `AlwaysSlow` has no answer to a query this short.
        let answer = decode_message(&exchange_udp(&engine.client(), &query(7)));
        assert_eq!(answer.metadata.response_code, ResponseCode::ServFail);
        let text = engine.metrics.to_openmetrics();
        for metric in ["timeouts", "rejected"] {
            let line = format!("herald_dns_slow_path_{metric}_total 0");
            assert!(text.contains(&line), "{line} is not in\n{text}");
        }
        engine.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn cname_answer_gets_servfail_if_the_slow_path_is_full() {
        /// Answers from the static zones, and leaves the CNAME for the slow path to follow.
        struct Aliasing;
        impl Handler for Aliasing {
            fn handle(&mut self, received: &ReceivedQuery, buffer: &mut [u8]) -> Action {
                let settings = SlowPathSources::from(zones()).settings.load_full();
                let answered = zones().answer(&buffer[..received.length], received, &settings);
                let (action, answer) = answered.unwrap();
                assert!(matches!(action, Action::Alias { .. }));
                buffer[..answer.len()].copy_from_slice(&answer);
                action
            }
        }

        let slow = SlowPathConfig { max_queries: 0, ..SlowPathConfig::default() };
        let engine = start_engine(&Config { slow, ..config() }, zones(), || Aliasing);
        for edns in [None, Some(1_232)] {
            // In the zone file, `ftp` is a CNAME.
            let query = question("ftp.example.", RecordType::A, edns);
            assert_failure(&exchange_udp(&engine.client(), &query), edns.is_some());
        }
        engine.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn name_outside_static_zones_is_answered_by_the_handler() {
        let engine = start_engine(&config(), zones(), || AlwaysSlow);
        let bytes = question("web.service.consul.", RecordType::A, None);
        let answer = decode_message(&exchange_udp(&engine.client(), &bytes));
        assert_eq!(answer.metadata.response_code, ResponseCode::YXDomain);
        let mut stream = engine.connect();
        let answer = decode_message(&exchange_tcp(&mut stream, &bytes));
        assert_eq!(answer.metadata.response_code, ResponseCode::YXDomain);
        engine.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn unanswered_malformed_query_gets_header_only_servfail() {
        let engine = start_engine(&config(), zones(), || AlwaysSlow);
        let mut bytes = query(77);
        // Announce one question, whose first label claims 60 bytes but has only two.
        bytes[5] = 1;
        bytes.extend_from_slice(&[60, 1, 2]);
        let answer = exchange_udp(&engine.client(), &bytes);
        assert_eq!(answer, [0, 77, QR, SERVFAIL, 0, 0, 0, 0, 0, 0, 0, 0]);
        engine.stop().await;
    }
}

mod initial_state {
    use super::*;

    /// Starts an engine whose initial state (the catalog) is not loaded yet. Call `set_loaded` on
    /// the returned `Freshness` to mark the state as loaded.
    fn start_unloaded(config: &Config) -> (TestEngine, Arc<Freshness>) {
        let freshness = Arc::new(Freshness::new());
        let sources = SlowPathSources {
            freshness: Arc::clone(&freshness),
            ..SlowPathSources::from(StaticZones::none())
        };
        (start_engine(config, sources, || AlwaysSlow), freshness)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn query_waits_for_initial_state() {
        let (engine, freshness) = start_unloaded(&config());
        // `AlwaysSlow` answers only queries of at least 20 bytes.
        let mut long = query(1);
        long.resize(30, 0);
        let client = engine.client();
        client.send(&long).unwrap();
        let mut stream = engine.connect();
        stream.write_all(&framed(&long)).unwrap();

        // No answer arrives before the state is loaded.
        client.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
        assert!(client.recv(&mut [0; 64]).is_err());

        freshness.set_loaded();
        client.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        let mut answer = [0; 64];
        client.recv(&mut answer).unwrap();
        assert_eq!(answer[..4], [0, 1, QR, YXDOMAIN]);
        assert_eq!(read_framed(&mut stream)[..4], [0, 1, QR, YXDOMAIN]);
        engine.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn rejected_query_gets_no_servfail_before_initial_state() {
        let slow = SlowPathConfig { max_queries: 0, ..SlowPathConfig::default() };
        let (engine, freshness) = start_unloaded(&Config { slow, ..config() });
        let client = engine.client();
        client.send(&query(1)).unwrap();
        while engine.handle.totals().received == 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        // The worker has finished the first query once it receives the next one.
        client.send(&query(2)).unwrap();
        while engine.handle.totals().received == 1 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }

        freshness.set_loaded();
        let answer = exchange_udp(&client, &query(3));

        // Query 1 was rejected before the state was loaded, so it got no reply. The first reply is
        // a SERVFAIL for query 2, if that was rejected late enough, or else for query 3.
        assert_eq!(answer[3] & 0x0f, SERVFAIL);
        assert_ne!(answer[..2], [0, 1]);
        engine.stop().await;
    }
}

mod zones {
    use super::*;

    /// Writes `text` to a zone file, and returns the error from loading it.
    fn load_error(file: &str, text: &str) -> String {
        let directory = temp_directory(file);
        std::fs::write(directory.join(file), text).unwrap();
        let error = StaticZones::load(&directory).unwrap_err().to_string();
        std::fs::remove_dir_all(directory).unwrap();
        error
    }

    #[test]
    fn error_for_a_bad_file_contains_file_and_reason() {
        for (file, text, reason) in [
            ("soa.zone", "@ 60 IN A 192.0.2.1\n", "SOA record must be present"),
            ("type.zone", "@ IN WHAT 1\n", "WHAT"),
            // The line has 9 bytes before the 5,000 bytes of text.
            ("long.zone", &format!("@ IN TXT {}\n", "x".repeat(5_000)), "line 1 has 5009 bytes"),
            ("include.zone", "$INCLUDE /etc/passwd\n", "$INCLUDE is not supported"),
            ("a..b.zone", "", "not a domain name"),
        ] {
            let error = load_error(file, text);
            assert!(error.contains(file) && error.contains(reason), "{error}");
        }
    }

    #[test]
    fn error_for_a_missing_directory_contains_its_path() {
        let error = StaticZones::load(Path::new("/nonexistent/zones")).unwrap_err();
        assert!(error.to_string().starts_with("cannot read zones in /nonexistent/zones: "));
    }

    #[test]
    fn shipped_example_zone_loads() {
        assert_eq!(StaticZones::load(Path::new("../../../zones")).unwrap().origins(), ["example."]);
    }
}

/// Creates an empty directory for one test.
fn temp_directory(name: &str) -> std::path::PathBuf {
    let unique = format!("herald-{name}-{}", uuid::Uuid::new_v4());
    let directory = std::env::temp_dir().join(unique);
    std::fs::create_dir(&directory).unwrap();
    directory
}

#[tokio::test(flavor = "multi_thread")]
async fn panic_drops_one_query_and_is_counted() {
    with_and_without_batching(|config| {
        let engine = start_engine(&config, StaticZones::none(), Panicking::default);
        let client = engine.client();

        // Query 13 panics. Queries 2 and 3 are answered only if the handler is replaced.
        for id in [1, 13, 2, 3] {
            client.send(&query(id)).unwrap();
        }

        for id in [1, 2, 3] {
            let mut answer = [0; 64];
            client.recv(&mut answer).unwrap();
            assert_eq!(answer[1], id);
        }
        let totals = engine.settled_totals();
        assert_eq!((totals.answered, totals.dropped), (3, 1));
        let text = engine.metrics.to_openmetrics();
        assert!(text.contains("herald_dns_panics_total{transport=\"udp\"} 1"));
    });
}
