//! Catalog benchmarks: the time to apply and publish changes, the time of the lookups that a DNS
//! worker makes, and memory use.
//!
//! `HERALD_BENCH_INSTANCES` sets the number of instances for the memory measurement (default
//! 1,000,000).

#![expect(clippy::print_stdout, reason = "benches print their results")]

mod support;

use std::hint::black_box;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use criterion::{BatchSize, BenchmarkId, Criterion, Throughput};
use support::{XorShift, filled_catalog, full_or_smoke};

use herald_runtime::clock;
use herald_store::catalog::index::{ServiceView, Slot};
use herald_store::{State, open_server, snapshot};
use herald_types::Status;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The size of each service in the catalogs that are filled with many services.
const INSTANCES_PER_SERVICE: usize = 100;
/// Rate of concurrent writes in [`lookup_hot`].
const WRITES_PER_SECOND: u32 = 10_000;
/// The index of the instance that [`lookup_hot`] picks. Any instance of the service would do.
const HOT_INSTANCE: usize = 7;

fn main() {
    let mut criterion = Criterion::default().configure_from_args();
    memory();
    check_change(&mut criterion);
    register(&mut criterion);
    node_fails(&mut criterion);
    lookup_hot(&mut criterion);
    lookup_uniform(&mut criterion);
    criterion.final_summary();
}

/// Measures resident memory per instance, with 100 instances per service and per node.
fn memory() {
    let variable = std::env::var("HERALD_BENCH_INSTANCES").ok();
    let requested: Option<usize> = variable.and_then(|text| text.parse().ok());
    // `full_or_smoke` returns its second argument in a smoke run, which only checks that the
    // benchmarks work.
    let instances = requested.unwrap_or(full_or_smoke(1_000_000, 2_000));
    let services = instances / INSTANCES_PER_SERVICE;
    let nodes = services;

    let bytes_before = support::resident_bytes();
    let start = clock::monotonic();
    let (writer, reader) = filled_catalog(nodes, services, INSTANCES_PER_SERVICE);
    let elapsed = start.elapsed();
    let bytes = support::resident_bytes().saturating_sub(bytes_before);
    println!(
        "catalog/memory: {} bytes per instance at {instances} instances \
         ({} MiB; filled in {elapsed:.2?}, {:.2?} per instance)",
        bytes / instances,
        bytes >> 20,
        elapsed / u32::try_from(instances).unwrap_or(u32::MAX),
    );

    snapshot(&reader.state(), instances);
    drop((writer, reader));
}

/// Times writing a snapshot, reading it, and installing it in an empty catalog.
fn snapshot(state: &State, instances: usize) {
    let mut bytes = Vec::new();
    let start = clock::monotonic();
    snapshot::write(state, &mut bytes).expect("writing to memory cannot fail");
    let written = start.elapsed();

    let start = clock::monotonic();
    let restored = snapshot::read(&mut &bytes[..]).expect("the snapshot was just written");
    let read = start.elapsed();

    let (mut writer, reader) = open_server();
    let start = clock::monotonic();
    writer.install(restored).expect("the catalog is empty");
    let installed = start.elapsed();

    let start = clock::monotonic();
    assert_eq!(reader.state().digest(), state.digest());
    println!(
        "catalog/snapshot: {} bytes per instance at {instances} instances; written in \
         {written:.2?}, read in {read:.2?}, installed in {installed:.2?}; digest in {:.2?}",
        bytes.len() / instances,
        // Two digests were computed.
        start.elapsed() / 2,
    );
}

/// Times toggling one check between passing and critical, in a service of 10 or of 10,000
/// instances. Each of 10,000 nodes runs an instance of the large service, and ten also run the
/// small one.
fn check_change(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("catalog/apply/check_change");
    let nodes = full_or_smoke(10_000, 1_000);
    // The arguments are the number of nodes, of services, and of instances per service.
    let (mut writer, _reader) = filled_catalog(nodes, 1, nodes);
    // Service 1 is the small one. Its instance numbers follow those of the large service.
    // `support::register` takes the numbers of the node, the service and the instance.
    let small = (0..10).map(|node| support::register(node, 1, nodes + node, Status::Passing));
    support::apply(&mut writer, small);

    for instances in [10, nodes] {
        // The number of the service's first instance.
        let first = if instances == nodes { 0 } else { nodes };
        let mut rng = XorShift::new();
        let mut failing = vec![false; instances];
        let mut next_toggle = || {
            let index = rng.below(instances);
            failing[index] = !failing[index];
            // The service's instance at `index` is on the node with the same number.
            support::set_status(index, first + index, status(failing[index]))
        };
        group.bench_function(BenchmarkId::from_parameter(instances), |bencher| {
            bencher.iter_batched(
                &mut next_toggle,
                |operation| support::apply(&mut writer, [operation]),
                BatchSize::SmallInput,
            );
        });
    }
}

fn status(failing: bool) -> Status {
    if failing { Status::Critical } else { Status::Passing }
}

/// Times registering new instances, each with a check, in a catalog of 100,000.
fn register(criterion: &mut Criterion) {
    let services = full_or_smoke(1_000, 10);
    let nodes = services;
    let (mut writer, _reader) = filled_catalog(nodes, services, INSTANCES_PER_SERVICE);
    // The numbers of the new instances follow those of the existing instances.
    let mut number = services * INSTANCES_PER_SERVICE;
    let mut next_registration = || {
        number += 1;
        support::register(number % nodes, number % services, number, Status::Passing)
    };
    let mut group = criterion.benchmark_group("catalog/apply/register");
    // Apply the registrations one at a time, and in batches of 64.
    for batch in [1_usize, 64] {
        group.throughput(Throughput::Elements(batch as u64));
        group.bench_function(BenchmarkId::from_parameter(batch), |bencher| {
            bencher.iter_batched(
                || (0..batch).map(|_| next_registration()).collect::<Vec<_>>(),
                |operations| support::apply(&mut writer, operations),
                BatchSize::SmallInput,
            );
        });
    }
}

/// Times failing and recovering a node with 1,000 services, each of which has instances on 10
/// nodes.
fn node_fails(criterion: &mut Criterion) {
    let (mut writer, _reader) = open_server();
    for node in 0..10 {
        support::apply(&mut writer, [support::register_node(node)]);
        let instances = (0..1_000).map(|service| {
            let number = node * 1_000 + service;
            support::register(node, service, number, Status::Passing)
        });
        support::apply(&mut writer, instances);
    }

    let mut failing = false;
    criterion.bench_function("catalog/apply/node_fails/1000", |bencher| {
        bencher.iter(|| {
            failing = !failing;
            let operation = support::set_node_status(0, status(failing));
            support::apply(&mut writer, [operation]);
        });
    });
}

/// Does what a DNS worker does for a cached name: loads the service's view (its current instances,
/// prepared for DNS) from `slot`, and picks the instance at `index`. Returns the port of that
/// instance, or 0 if there is none.
fn load(slot: &Slot<ServiceView>, index: usize) -> u16 {
    let loaded = slot.load();
    let Some(view) = loaded.as_ref() else {
        return 0;
    };
    let only_passing = false;
    let instances = view.all.eligible(only_passing).instances();
    instances.get(index).map_or(0, |instance| instance.port)
}

/// Times repeated lookups of one service, first without writes and then while another thread
/// updates that service.
fn lookup_hot(criterion: &mut Criterion) {
    // One service has an instance on each node.
    let nodes = 100;
    let (mut writer, reader) = filled_catalog(nodes, 1, nodes);
    let slot = reader.dns().service(b"service-0").expect("was filled");
    let mut group = criterion.benchmark_group("catalog/lookup/hot");
    group.bench_function("quiet", |bencher| {
        bencher.iter(|| load(black_box(&slot), black_box(HOT_INSTANCE)));
    });

    let stop = Arc::new(AtomicBool::new(false));
    let stopped = Arc::clone(&stop);
    let thread = std::thread::spawn(move || {
        let start = clock::monotonic();
        let mut written = 0_u32;
        while !stopped.load(Ordering::Relaxed) {
            let writes_due = start.elapsed().as_secs_f64() * f64::from(WRITES_PER_SECOND);
            while f64::from(written) < writes_due {
                // Toggle the check of instance 3, which is on node 3.
                let operation = support::set_status(3, 3, status(written.is_multiple_of(2)));
                support::apply(&mut writer, [operation]);
                written += 1;
            }
            std::thread::sleep(Duration::from_micros(100));
        }
        f64::from(written) / start.elapsed().as_secs_f64()
    });

    group.bench_function("writer", |bencher| {
        bencher.iter(|| load(black_box(&slot), black_box(HOT_INSTANCE)));
    });
    stop.store(true, Ordering::Relaxed);
    let rate = thread.join().expect("the writer does not panic");
    println!("catalog/lookup/hot/writer: {rate:.0} concurrent writes/s");
}

/// Times lookups of random services and instances in catalogs of increasing size. In the `cached`
/// case the service's slot, which holds its view, is already known. In the `by_name` case the slot
/// is looked up by name each time.
fn lookup_uniform(criterion: &mut Criterion) {
    let sizes: &[usize] = full_or_smoke(&[1_000, 10_000, 100_000, 1_000_000], &[1_000]);
    let mut group = criterion.benchmark_group("catalog/lookup/uniform");
    for &instances in sizes {
        let services = instances / INSTANCES_PER_SERVICE;
        let nodes = services;
        let (_writer, reader) = filled_catalog(nodes, services, INSTANCES_PER_SERVICE);
        let names: Vec<_> =
            (0..services).map(|number| support::service_name(number).folded()).collect();
        let slot = |name: &[u8]| reader.dns().service(name).expect("was filled");
        let slots: Vec<_> = names.iter().map(|name| slot(name)).collect();

        let mut rng = XorShift::new();
        group.bench_function(BenchmarkId::new("cached", instances), |bencher| {
            bencher.iter(|| load(&slots[rng.below(services)], rng.below(INSTANCES_PER_SERVICE)));
        });
        group.bench_function(BenchmarkId::new("by_name", instances), |bencher| {
            bencher.iter(|| {
                load(&slot(&names[rng.below(services)]), rng.below(INSTANCES_PER_SERVICE))
            });
        });
    }
}
