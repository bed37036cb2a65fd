//! DNS answer benchmarks: bytes in, bytes out, no socket.

mod support;

use std::hint::black_box;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use criterion::{BenchmarkId, Criterion, Throughput};
use support::{XorShift, filled_catalog, full_or_smoke};

use herald_dns::{Action, Handler, Options, ReceivedQuery, Responder, Transport};
use herald_runtime::clock;
use herald_store::{Reader, Writer};
use herald_types::Status;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Rate of concurrent writes in [`whole_catalog`].
const WRITES_PER_SECOND: u32 = 10_000;
/// Size of the buffer that the DNS server passes to its query handler.
const BUFFER_BYTES: usize = 65_535;
/// Instances per service in [`whole_catalog`].
const INSTANCES: usize = 10;
/// Number of queries prepared for uniformly random names.
const QUERIES: usize = 1 << 16;

fn main() {
    let mut criterion = Criterion::default().configure_from_args();
    single(&mut criterion);
    growth(&mut criterion);
    whole_catalog(&mut criterion);
    criterion.final_summary();
}

/// One responder with its buffer.
struct BenchResponder {
    responder: Responder,
    buffer: Vec<u8>,
}

impl BenchResponder {
    fn new(catalog: Reader, configure: impl FnOnce(&mut Options)) -> Self {
        let datacenter = "dc1".parse().expect("the datacenter name is valid");
        let mut options = Options::new(datacenter, support::node_name(0));
        configure(&mut options);
        Self {
            responder: Responder::new(support::dns_sources(catalog, options)),
            buffer: vec![0; BUFFER_BYTES],
        }
    }

    /// Answers `query` into the buffer, and returns the length of the response.
    fn respond(&mut self, query: &Query) -> usize {
        let received = ReceivedQuery {
            length: query.length,
            transport: Transport::Udp,
            source: SocketAddr::from(([127, 0, 0, 1], 5353)),
        };
        self.buffer[..query.length].copy_from_slice(&query.bytes[..query.length]);
        match self.responder.handle(&received, &mut self.buffer) {
            Action::Send(length) => length,
            other => panic!("{other:?}"),
        }
    }

    /// Returns the number of answer records for a query.
    fn answer_count(&mut self, query: &Query) -> usize {
        self.respond(query);
        // Bytes 6 and 7 of the header are ANCOUNT.
        usize::from(u16::from_be_bytes([self.buffer[6], self.buffer[7]]))
    }
}

/// An encoded query, stored inline.
#[derive(Clone, Copy)]
struct Query {
    bytes: [u8; 64],
    length: usize,
}

impl Query {
    /// Encodes a query. `edns` is the UDP payload size to advertise, or `None` to omit EDNS.
    fn new(name: &str, qtype: u8, edns: Option<u16>) -> Self {
        // The header: ID 0x1234, recursion desired, one question.
        let mut bytes = b"\x12\x34\x01\0\0\x01\0\0\0\0\0\0".to_vec();
        for label in name.split('.') {
            bytes.push(u8::try_from(label.len()).expect("labels are short"));
            bytes.extend(label.as_bytes());
        }
        // The root label, the type, and the class IN.
        bytes.extend([0, 0, qtype, 0, 1]);
        if let Some(payload_size) = edns {
            // Set ARCOUNT to 1, and append an OPT record (type 41).
            bytes[11] = 1;
            let [high, low] = payload_size.to_be_bytes();
            bytes.extend([0, 0, 41, high, low, 0, 0, 0, 0, 0, 0]);
        }
        let length = bytes.len();
        bytes.resize(64, 0);
        Self { bytes: bytes.try_into().expect("names are short"), length }
    }
}

const A: u8 = 1;
const SRV: u8 = 33;

fn no_metadata(options: &mut Options) {
    options.enable_additional_node_meta_txt = false;
}

/// A responder whose catalog is filled on first use, so that benchmarks filtered out on the command
/// line skip the filling.
struct LazyResponder {
    /// The number of nodes, of services, and of instances per service.
    shape: (usize, usize, usize),
    configure: fn(&mut Options),
    filled: Option<(Writer, BenchResponder)>,
}

impl LazyResponder {
    fn new(shape: (usize, usize, usize), configure: fn(&mut Options)) -> Self {
        Self { shape, configure, filled: None }
    }

    /// Returns the responder, after asserting that the number of answer records for `query` is in
    /// the range `answers`.
    fn responder(&mut self, query: &Query, answers: Range<usize>) -> &mut BenchResponder {
        let (_, responder) = self.filled.get_or_insert_with(|| {
            let (nodes, services, instances) = self.shape;
            let (writer, catalog) = filled_catalog(nodes, services, instances);
            (writer, BenchResponder::new(catalog, self.configure))
        });
        let answer_count = responder.answer_count(query);
        assert!(answers.contains(&answer_count), "{answer_count} answers");
        responder
    }
}

/// Benchmarks answers from a catalog with a single service, which has either 1 or 1,000 instances.
fn single(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("dns/answer");
    group.throughput(Throughput::Elements(1));
    // Each tuple is the number of nodes, of services, and of instances per service.
    let mut single_instance = LazyResponder::new((1, 1, 1), no_metadata);
    let mut single_instance_txt = LazyResponder::new((1, 1, 1), |_| {});
    let mut many = LazyResponder::new((100, 1, 1000), |_| {});
    let service = "service-0.service.consul";
    // Each case: benchmark ID, responder, name, type, EDNS payload size, and the range in which the
    // number of answer records must be.
    for (id, lazy, name, qtype, edns, answers) in [
        ("srv/1", &mut single_instance, service, SRV, Some(1232), 1..2),
        ("srv/1_txt", &mut single_instance_txt, service, SRV, Some(1232), 1..2),
        ("srv/3_of_1000", &mut many, service, SRV, None, 3..4),
    ] {
        let query = Query::new(name, qtype, edns);
        group.bench_function(id, |bencher| {
            let responder = lazy.responder(&query, answers.clone());
            bencher.iter(|| black_box(responder.respond(&query)));
        });
    }
    for (id, lazy, name, qtype, edns, answers) in [
        ("a/1", &mut single_instance, service, A, Some(1232), 1..2),
        ("a/3_of_1000", &mut many, service, A, None, 3..4),
    ] {
        let query = Query::new(name, qtype, edns);
        group.bench_function(id, |bencher| {
            let responder = lazy.responder(&query, answers.clone());
            bencher.iter(|| black_box(responder.respond(&query)));
        });
    }
    for (id, name, qtype, answers) in [
        ("srv/edns_of_1000", service, SRV, 20..40),
        ("a/edns_of_1000", service, A, 60..80),
        ("nxdomain", "no.service.consul", A, 0..1),
        ("node", "node-7.node.consul", A, 1..2),
    ] {
        let query = Query::new(name, qtype, Some(1232));
        group.bench_function(id, |bencher| {
            let responder = many.responder(&query, answers.clone());
            bencher.iter(|| black_box(responder.respond(&query)));
        });
    }
    group.finish();
}

/// Benchmarks an SRV answer of three records for services with increasing numbers of instances.
fn growth(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("dns/answer/srv/growth");
    group.throughput(Throughput::Elements(1));
    for instances in [10, 100, 1000, 10_000] {
        let mut lazy = LazyResponder::new((instances.min(1000), 1, instances), |_| {});
        let query = Query::new("service-0.service.consul", SRV, None);
        group.bench_function(BenchmarkId::from_parameter(instances), |bencher| {
            let responder = lazy.responder(&query, 3..4);
            bencher.iter(|| black_box(responder.respond(&query)));
        });
    }
    group.finish();
}

/// Benchmarks one hot name and uniformly random names, in catalogs of up to a million instances,
/// while another thread writes.
fn whole_catalog(criterion: &mut Criterion) {
    let sizes = [("1k", 1000), ("100k", 100_000), ("1M", 1_000_000)];
    // A smoke run, which only checks that the benchmark works, uses only the smallest size.
    for (label, instances) in &sizes[..full_or_smoke(3, 1)] {
        let (services, nodes) = (instances / INSTANCES, instances / 100);
        let query = |service| Query::new(&format!("service-{service}.service.consul"), A, None);
        let hot = query(services / 2);
        let mut lazy = LazyResponder::new((nodes, services, INSTANCES), no_metadata);
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let mut bench = |kind: &str, queries: &[Query]| {
                let mut group = criterion.benchmark_group(format!("dns/answer/catalog/{kind}"));
                group.throughput(Throughput::Elements(1));
                let mut next = 0;
                group.bench_function(*label, |bencher| {
                    // Fill the catalog if that has not happened yet.
                    lazy.responder(&hot, 3..4);
                    let (writer, responder) = lazy.filled.take().expect("filled just now");
                    stop.store(false, Ordering::Relaxed);
                    let writing = scope.spawn(|| write(writer, nodes, *instances, &stop));
                    let mut responder = responder;
                    bencher.iter(|| {
                        next = (next + 1) % queries.len();
                        black_box(responder.respond(&queries[next]))
                    });
                    stop.store(true, Ordering::Relaxed);
                    let writer = writing.join().expect("the writer thread does not panic");
                    lazy.filled = Some((writer, responder));
                });
                group.finish();
            };
            bench("hot", &[hot]);
            let mut rng = XorShift::new();
            let names = (0..full_or_smoke(QUERIES, 100)).map(|_| query(rng.below(services)));
            bench("uniform", &names.collect::<Vec<_>>());
        });
    }
}

/// Updates random checks in batches of ten, at a steady rate, until `stop` is set.
fn write(mut writer: Writer, nodes: usize, instances: usize, stop: &AtomicBool) -> Writer {
    const BATCH: u32 = 10;
    let (mut rng, start) = (XorShift::new(), clock::monotonic());
    let mut written = 0;
    while !stop.load(Ordering::Relaxed) {
        let due = Duration::from_secs(1) * written / WRITES_PER_SECOND;
        if let Some(early) = due.checked_sub(start.elapsed()) {
            std::thread::sleep(early);
        }
        let changes = (0..BATCH).map(|_| {
            let number = rng.below(instances);
            let passes = rng.below(2) == 0;
            let status = if passes { Status::Passing } else { Status::Warning };
            support::set_status(number % nodes, number, status)
        });
        support::apply(&mut writer, changes);
        written += BATCH;
    }
    writer
}
