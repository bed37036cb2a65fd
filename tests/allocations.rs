//! Checks that the hot paths do not allocate once warmed up: receiving and answering a UDP query,
//! applying a `?filter=` expression to one row of a response, and handling a gossip probe.
//!
//! The allocation counter covers every thread of the process, so everything runs in one test and
//! the client must not allocate either.

#![expect(clippy::unwrap_used, reason = "a failure here is a failed test")]

#[path = "allocations/gossip.rs"]
mod gossip;

use std::alloc::System;
use std::net::UdpSocket;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use prometheus_client::metrics::counter::Counter;
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};

use herald_api::filter::{Filter, HealthRow, RowKind};
use herald_dns::{
    self as dns, Action, Config, Freshness, Handler, Options, ReceivedQuery, Responder,
    ResponseLimiter, Settings, Sources, StaticZones,
};
use herald_dns_tap::{Sent, Tap};
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;
use herald_store::catalog::{Operation, Registration};
use herald_store::{Command, open_server};
use herald_types::{Address, Locality, LocalityMode, Meta, Node, Service, Weights};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// Number of queries sent before measuring starts.
const WARM_UP: usize = 2_000;
/// Number of queries whose allocations are counted.
const COUNTED: usize = 20_000;

/// Number of queries in flight at a time, so that the DNS server receives them in batches.
const BURST: usize = 20;

/// The numbers of the record types.
const TYPE_A: u8 = 1;
const TYPE_PTR: u8 = 12;
const TYPE_SRV: u8 = 33;

/// The response (QR) bit in byte 2 of a DNS header.
const QR_BIT: u8 = 0x80;
/// The authoritative answer (AA) bit in byte 2 of a DNS header.
const AA_BIT: u8 = 0x04;

/// Whether the DNS server handles datagrams in batches.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Batching {
    On,
    Off,
}

/// A handler that echoes each query with the response (QR) bit set.
struct Echo;

impl Handler for Echo {
    fn handle(&mut self, received: &ReceivedQuery, buffer: &mut [u8]) -> Action {
        buffer[2] |= QR_BIT;
        Action::Send(received.length)
    }
}

/// Builds a query for `name` and the numeric `record_type`, with ID 7 and the RD bit set.
fn query(name: &str, record_type: u8) -> Vec<u8> {
    // The header has two bytes each for the ID, the flags and the four section counts.
    let mut query = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        query.push(u8::try_from(label.len()).unwrap());
        query.extend_from_slice(label.as_bytes());
    }
    // The root label that ends the name, then the record type and the class IN.
    query.extend_from_slice(&[0, 0, record_type, 0, 1]);
    query
}

/// Builds what a DNS responder reads: default settings, and a catalog in which `web` has ten
/// instances, each on its own node. Five nodes are in zone `a`, and five in zone `b`.
fn sources() -> Sources {
    let (mut writer, catalog) = open_server();
    for number in 1..=10 {
        let node = Node {
            id: None,
            name: format!("node-{number}").parse().unwrap(),
            address: Address::from_text(&format!("10.0.0.{number}")),
            tagged_addresses: [].into(),
            meta: Locality::new("eu", ["a", "b"][number % 2]).unwrap().add_to(&Meta::default()),
            locality: None,
        };
        let service = Service {
            id: "web".parse().unwrap(),
            name: "web".parse().unwrap(),
            tags: ["v1".into()].into(),
            address: Address::from_text(""),
            port: 8080,
            meta: Meta::default(),
            weights: Weights { passing: 1, warning: 1 },
            enable_tag_override: false,
            tagged_addresses: None,
            passthrough: None,
        };
        let registration = Registration {
            node,
            skip_node_update: false,
            service: Some(service),
            checks: Vec::new(),
        };
        let operations = vec![Operation::Register(Box::new(registration))];
        let request_id = 0;
        let command = Command::new(request_id, operations);
        writer.apply(vec![(writer.applied().next(), command)]).unwrap();
    }
    let options = Options::new("dc1".parse().unwrap(), "node-1".parse().unwrap());
    Sources {
        datacenters: herald_dns::Datacenters::default(),
        catalog,
        settings: Arc::new(ArcSwap::from_pointee(Settings::new(options).unwrap())),
        freshness: Arc::new(Freshness::fresh()),
        unencodable: Counter::default(),
        partial_answer_log: Some(Arc::default()),
        tap: Tap::default(),
    }
}

/// Sends `count` queries, cycling through `queries`. Asserts that each response is NOERROR and has
/// `answers` answer records.
fn send_queries(client: &UdpSocket, queries: &[Vec<u8>], answers: u8, count: usize) {
    let mut buffer = [0; 1_500];
    for _ in 0..count / BURST {
        for query in queries.iter().cycle().take(BURST) {
            client.send(query).unwrap();
        }
        for _ in 0..BURST {
            let length = client.recv(&mut buffer).unwrap();
            // The response has a complete header with the QR bit set. The low half of byte 3 is the
            // RCODE, and byte 7 is the low byte of the answer count.
            assert!(length >= 12 && buffer[2] & QR_BIT != 0);
            assert_eq!((buffer[3] & 0x0f, buffer[7]), (0, answers));
        }
    }
}

/// Starts a DNS server on `addresses`, warms it up with [`WARM_UP`] queries, and returns the number
/// of allocations during the next [`COUNTED`] queries. Each response must have `answers` answer
/// records.
fn count_allocations<H: Handler>(
    addresses: &[&str],
    batching: Batching,
    handlers: impl Fn() -> H + Send + Sync + 'static,
    queries: &[Vec<u8>],
    answers: u8,
) -> usize {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let tasks = Tasks::new();
    let config = Config {
        addresses: addresses.iter().map(|text| text.parse().unwrap()).collect(),
        port: 0,
        workers: NonZeroUsize::new(1),
        batching: batching == Batching::On,
        // Prevents load shedding on a slow machine.
        queue_deadline: Duration::from_secs(60),
        queue_target: Duration::from_secs(60),
        ..Config::default()
    };
    let handle = {
        let _guard = runtime.enter();
        dns::start(&config, StaticZones::none(), handlers, &Metrics::new(), &tasks).unwrap()
    };

    let mut target = handle.addresses()[0];
    // A wildcard listener accepts queries for any loopback address.
    if target.ip().is_unspecified() {
        target.set_ip([127, 0, 0, 5].into());
    }
    let client = UdpSocket::bind("127.0.0.1:0").unwrap();
    client.connect(target).unwrap();
    client.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    // A wildcard listener has another worker for IPv6, which allocates while it starts. Warm that
    // worker up too, so that its start is over before counting begins.
    if handle.addresses().iter().any(std::net::SocketAddr::is_ipv6)
        && let Ok(ipv6_client) = UdpSocket::bind("[::1]:0")
    {
        ipv6_client.connect(("::1", target.port())).unwrap();
        ipv6_client.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        send_queries(&ipv6_client, queries, answers, WARM_UP);
    }
    send_queries(&client, queries, answers, WARM_UP);

    let region = Region::new(ALLOCATOR);
    send_queries(&client, queries, answers, COUNTED);
    let change = region.change();

    runtime.block_on(tasks.stop(Duration::from_secs(2)));
    change.allocations + change.reallocations
}

#[test]
fn steady_state_does_not_allocate() {
    udp_query_does_not_allocate();
    rate_limit_does_not_allocate();
    zone_aware_answer_does_not_allocate();
    tap_does_not_allocate();
    filtering_a_row_does_not_allocate();
    gossip::probe_does_not_allocate();
    gossip::acking_a_ping_does_not_allocate();
    gossip::compound_does_not_allocate();
    gossip::hostile_input_allocates_little();
    gossip::push_pull_header_does_not_preallocate();
}

fn zone_aware_answer_does_not_allocate() {
    let sources = sources();
    let mut options = Options::new("dc1".parse().unwrap(), "node-1".parse().unwrap());
    options.routing.mode = LocalityMode::Zone;
    options.routing.own = Locality::new("eu", "a").map(Arc::new);
    // Allow all ten instances in an answer, so that an answer of five shows that the zone was used.
    options.udp_answer_limit = 10;
    sources.settings.store(Arc::new(Settings::new(options).unwrap()));
    let responder = move || Responder::new(sources.clone());
    let queries = [query("web.service.consul", TYPE_A), query("v1.web.service.consul", TYPE_A)];

    let allocations = count_allocations(&["127.0.0.1"], Batching::On, responder, &queries, 5);

    assert_eq!(allocations, 0, "zone-aware");
}

/// Covers the tap, through which a DNS worker records its answers for the statistics on callers and
/// for a live stream of queries. Nothing reads the records, so the case of a full buffer is covered
/// too.
fn tap_does_not_allocate() {
    let tap = Tap::default();
    let producer = tap.producer();
    // The stream selects names that start with `w`, from any client and with any status.
    let _tail = tap.tail(herald_dns_tap::Filter::parse("w*", "", "").unwrap());
    tap.set_counting(true);
    let mut answer = query("web.service.consul", TYPE_A);
    answer[2] = QR_BIT | AA_BIT;
    let record = |number: usize| {
        // Each answer goes to another client address.
        let client = (std::net::Ipv4Addr::from_bits(number.try_into().unwrap()), 53).into();
        let sent = Sent { message: &answer, client: &client, arrived: Duration::ZERO };
        producer.batch().unwrap().record(sent, Duration::ZERO);
    };
    record(0);

    let region = Region::new(ALLOCATOR);
    (0..COUNTED).for_each(record);
    let change = region.change();

    assert_eq!(change.allocations + change.reallocations, 0, "tap");
}

/// Covers answers to public addresses, below and above the rate limit. The queries of the other
/// cases come from loopback, which is exempt.
fn rate_limit_does_not_allocate() {
    let limiter = ResponseLimiter::new(sources().settings);
    let mut answer = query("web.service.consul", TYPE_A);
    // Counts the answers to one client that the limit truncates. `third_byte` selects its network.
    let mut count_limited = |third_byte| {
        let client = [198, 51, third_byte, 7].into();
        let outcomes = (0..COUNTED).filter_map(|_| limiter.limit(client, &mut answer));
        outcomes.count()
    };
    // Warm up with another network, so that the measured network starts below the limit.
    count_limited(100);

    let region = Region::new(ALLOCATOR);
    let truncated = count_limited(101);
    let change = region.change();

    assert!((1..COUNTED).contains(&truncated), "{truncated}");
    assert_eq!(change.allocations + change.reallocations, 0, "rate limit");
}

/// Covers every operator and field type, except regular expressions, which keep a cache.
fn filtering_a_row_does_not_allocate() {
    let state = sources().catalog.state();
    let datacenter = "dc1".parse().unwrap();
    let expression = "not (Node.Address == `10.0.0.99` or Node.ID == x or Node.Meta.rack == 7) \
        and Service.Port == 8080 and v1 in Service.Tags and v2 not in Service.Tags \
        and Service.Meta is empty and Checks is empty and not Checks.Status != passing \
        and Service.EnableTagOverride == false and Node.Node contains node \
        and Service.TaggedAddresses.lan.Port != 80 and Service.Kind == ``";
    let filter = Filter::parse(expression, RowKind::Health).unwrap();

    let region = Region::new(ALLOCATOR);
    let mut matched = 0;
    for node in state.catalog.nodes() {
        for instance in node.instances() {
            let row = HealthRow { node, instance, datacenter: &datacenter };
            if filter.matches(&row) {
                matched += 1;
            }
        }
    }
    let change = region.change();

    assert_eq!(matched, 10);
    assert_eq!(change.allocations + change.reallocations, 0, "filtering");
}

/// Covers the UDP server alone, with the `Echo` handler, and then with the real `Responder`.
fn udp_query_does_not_allocate() {
    let queries = [query("web.service.consul", TYPE_SRV)];
    for addresses in [&["127.0.0.1"][..], &["0.0.0.0"], &["127.0.0.1", "127.0.0.2"]] {
        // An echoed query has 0 answer records.
        let allocations = count_allocations(addresses, Batching::On, || Echo, &queries, 0);
        assert_eq!(allocations, 0, "batched on {addresses:?}");
    }
    let allocations = count_allocations(&["127.0.0.1"], Batching::Off, || Echo, &queries, 0);
    assert_eq!(allocations, 0, "without batching");

    let sources = sources();
    let responder = move || Responder::new(sources.clone());
    for (case, name, record_type) in [
        ("SRV", "web.service.consul", TYPE_SRV),
        ("A", "web.service.consul", TYPE_A),
        ("A of a tag", "v1.web.service.dc1.consul", TYPE_A),
        ("RFC 2782 SRV", "_web._tcp.service.consul", TYPE_SRV),
    ] {
        let queries = [query(name, record_type)];
        // Without EDNS, a UDP response has only 3 of the 10 instances.
        let allocations =
            count_allocations(&["127.0.0.1"], Batching::On, responder.clone(), &queries, 3);
        assert_eq!(allocations, 0, "{case}");
    }
    let single_record_queries =
        [query("node-7.node.consul", TYPE_A), query("7.0.0.10.in-addr.arpa", TYPE_PTR)];
    let allocations =
        count_allocations(&["0.0.0.0"], Batching::On, responder, &single_record_queries, 1);
    assert_eq!(allocations, 0, "nodes and reverse names");
}
