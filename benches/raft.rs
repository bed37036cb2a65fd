//! Raft log benchmarks: appends per second on disk and in memory, the size of the log, and the
//! time to open it.
//!
//! An append to disk counts as complete once it is synced. Set `HERALD_BENCH_DIRECTORY` to a
//! directory on the disk to be measured.

#![expect(clippy::print_stdout, reason = "benches print their results")]

mod support;

use std::collections::VecDeque;
use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use criterion::{BenchmarkId, Criterion, Throughput};
use openraft::EntryPayload;
use openraft::alias::{EntryOf, LogIdOf};
use openraft::impls::leader_id_adv::LeaderId;
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use support::disk::Scratch;
use tokio::runtime::Runtime;

use herald_raft::LogStore;
use herald_raft::types::{Proposal, ServerId, Types};
use herald_runtime::clock::monotonic;
use herald_runtime::task::Tasks;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The size of a command: about that of a registration with one check.
const COMMAND_BYTES: usize = 300;
const SEGMENTS: &str = "segments";
const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);

/// The entries to append.
#[derive(Clone, Copy)]
struct Load {
    /// Number of entries, each appended separately.
    entries: u64,
    /// Maximum unacknowledged appends.
    in_flight: usize,
    /// Number of entries to retain. Older entries are purged while new ones are appended.
    retained: u64,
}

fn main() -> Result<()> {
    let scratch = Scratch::new(std::env::var_os("HERALD_BENCH_DIRECTORY").map(Into::into))?;
    println!("{}", scratch.describe()?);
    let runtime = Runtime::new()?;
    let mut criterion = Criterion::default().configure_from_args();
    appends(&mut criterion, &runtime, &scratch);
    runtime.block_on(growth(&scratch))?;
    criterion.final_summary();
    Ok(())
}

fn appends(criterion: &mut Criterion, runtime: &Runtime, scratch: &Scratch) {
    for (name, on_disk) in [("disk", true), ("memory", false)] {
        let mut group = criterion.benchmark_group(format!("raft/append/{name}"));
        group.sample_size(10);
        // Each case is the number of appends in flight and the number of entries to append.
        for (in_flight, entries) in [(1, 100), (64, 5_000), (512, 20_000)] {
            // A smoke run, which only checks that the benchmark works, appends a tenth of the
            // entries.
            let load = Load {
                entries: support::full_or_smoke(entries, entries / 10),
                in_flight,
                retained: u64::MAX,
            };
            let run = |_| {
                let directory = on_disk.then(|| scratch.new_path());
                let elapsed = runtime.block_on(append(directory.as_deref(), None, load))?;
                directory.map(fs::remove_dir_all).transpose()?;
                anyhow::Ok(elapsed)
            };
            group.throughput(Throughput::Elements(load.entries));
            group.bench_function(BenchmarkId::from_parameter(in_flight), |bencher| {
                bencher.iter_custom(|rounds| {
                    let total: Result<_> = (0..rounds).map(run).sum();
                    total.expect("the disk works")
                });
            });
        }
        group.finish();
    }
}

/// Measures the size of the log file after continuous appending and purging. Then measures the time
/// to open the file after a clean shutdown and after a simulated kill.
async fn growth(scratch: &Scratch) -> Result<()> {
    let entries = support::full_or_smoke(1_000_000, 5_000);
    let retained = entries / 10;
    let load = Load { entries, in_flight: 512, retained };
    let (directory, crash_image) = (scratch.new_path(), scratch.new_path());
    let elapsed = append(Some(&directory), Some(&crash_image), load).await?;
    println!(
        "raft/growth: {entries} entries of {COMMAND_BYTES} bytes, {retained} retained, in \
         {elapsed:?}: {} MiB",
        fs::read_dir(directory.join(SEGMENTS))?
            .map(|it| Ok(it?.metadata()?.len()))
            .sum::<Result<u64>>()?
            >> 20
    );
    for (event, directory) in [("a shutdown", &directory), ("a kill", &crash_image)] {
        let (tasks, start) = (Tasks::new(), monotonic());
        let mut log = LogStore::open(Some(directory), &tasks)?;
        let elapsed = start.elapsed();
        let entries = log.try_get_log_entries(..).await?.len();
        println!("raft/open: {entries} entries after {event} in {elapsed:?}");
        drop(log);
        tasks.stop(CLOSE_TIMEOUT).await;
    }
    Ok(())
}

/// Appends `load` to a new log in `directory`, or in memory if that is `None`. Returns the time
/// until every append was acknowledged.
///
/// If `crash_image` is given, the log is copied to that directory while it is still open. The
/// copy is what a killed process would leave behind.
async fn append(
    directory: Option<&Path>,
    crash_image: Option<&Path>,
    load: Load,
) -> Result<Duration> {
    let tasks = Tasks::new();
    let mut log = LogStore::open(directory, &tasks)?;
    let command = Bytes::from(vec![7; COMMAND_BYTES]);
    let (mut in_flight, start) = (VecDeque::new(), monotonic());
    for index in 0..load.entries {
        let (log_id, payload) = (log_id(index), EntryPayload::Normal(Proposal(command.clone())));
        let (sender, flushed) = Types::oneshot();
        log.append([EntryOf::<Types> { log_id, payload }], IOFlushed::signal(sender)).await?;
        in_flight.push_back(flushed);
        if in_flight.len() >= load.in_flight
            && let Some(oldest) = in_flight.pop_front()
        {
            oldest.await??;
        }
        // Purge once every 1,000 entries.
        if let Some(purged) = index.checked_sub(load.retained)
            && purged % 1_000 == 0
        {
            log.purge(self::log_id(purged)).await?;
        }
    }
    for flushed in in_flight {
        flushed.await??;
    }
    let elapsed = start.elapsed();
    if let Some((directory, image)) = directory.zip(crash_image) {
        // Wait for the last purge, which may remove a segment.
        log.save_vote(&openraft::Vote::new(2, ServerId(1))).await?;
        fs::create_dir_all(image.join(SEGMENTS))?;
        for segment in fs::read_dir(directory.join(SEGMENTS))? {
            let segment = segment?;
            fs::copy(segment.path(), image.join(SEGMENTS).join(segment.file_name()))?;
        }
    }
    drop(log);
    tasks.stop(CLOSE_TIMEOUT).await;
    Ok(elapsed)
}

fn log_id(index: u64) -> LogIdOf<Types> {
    let (term, node_id) = (1, ServerId(1));
    LogIdOf::<Types>::new(LeaderId { term, node_id }, index)
}
