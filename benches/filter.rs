//! Filter benchmarks: evaluation per row of `health/service`, and parsing.

mod support;

use std::hint::black_box;
use std::sync::Arc;

use criterion::{Criterion, Throughput};

use herald_api::filter::{Filter, HealthRow, RowKind};
use herald_store::State;
use herald_types::Datacenter;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Instances of the service that is read.
const ROWS: usize = 1_000;

/// The filters to measure, by name.
const FILTERS: [(&str, &str); 6] = [
    ("port", "Service.Port == 80"),
    ("tag", "v1 in Service.Tags"),
    ("address", "Node.Address == `10.0.0.7`"),
    ("meta", "Node.Meta.rack == 7 and Service.Meta.version != v1"),
    ("checks", "not Checks.Status != passing"),
    ("matches", "Service.ID matches `-[0-9]*7$`"),
];

fn main() {
    let mut criterion = Criterion::default().configure_from_args();
    rows(&mut criterion);
    parse(&mut criterion);
    criterion.final_summary();
}

/// Times filtering all rows of a `health/service` response, which has one row per instance.
/// Throughput is in rows.
fn rows(criterion: &mut Criterion) {
    // `ROWS` nodes, and one service with `ROWS` instances.
    let (_writer, reader) = support::filled_catalog(ROWS, 1, ROWS);
    let state = reader.state();
    let datacenter: Datacenter = "dc1".parse().expect("the datacenter name is valid");
    let mut group = criterion.benchmark_group("filter/rows");
    group.throughput(Throughput::Elements(ROWS as u64));
    group.bench_function("none", |bencher| {
        bencher.iter(|| health_rows(&state, &datacenter).map(black_box).count());
    });
    for (name, text) in FILTERS {
        let filter = Filter::parse(text, RowKind::Health).expect("the filter is valid");
        group.bench_function(name, |bencher| {
            bencher.iter(|| {
                let rows = health_rows(&state, &datacenter);
                rows.filter(|row| filter.matches(row)).count()
            });
        });
    }
    group.finish();
}

fn health_rows<'a>(
    state: &'a Arc<State>,
    datacenter: &'a Datacenter,
) -> impl Iterator<Item = HealthRow<'a>> {
    let service = state.catalog.service(&support::service_name(0));
    let instances = service.into_iter().flat_map(|entry| entry.instances());
    instances.filter_map(move |instance| {
        let node = state.catalog.node(&instance.node)?;
        Some(HealthRow { node, instance, datacenter })
    })
}

/// Times parsing a filter.
fn parse(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("filter/read");
    for (name, text) in FILTERS {
        group.bench_function(name, |bencher| {
            bencher.iter(|| Filter::parse(black_box(text), RowKind::Health));
        });
    }
    group.finish();
}
