//! A load on a log of its own, for `benches/raft.rs`.

use std::collections::VecDeque;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::alias::{EntryOf, LogIdOf, OneshotReceiverOf};
use openraft::impls::leader_id_adv::LeaderId;
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
use openraft::type_config::TypeConfigExt;

use herald::clock;
use herald::raft::LogStore;
use herald::raft::types::{Proposal, ServerId, Types};
use herald::task::Tasks;

const FILE: &str = "log.redb";

/// The entries to append.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Load {
    /// Entries, one append each.
    pub(crate) entries: u64,
    /// Appends that are not acknowledged yet, at most.
    pub(crate) in_flight: usize,
    /// Octets of each command.
    pub(crate) octets: usize,
    /// Entries that are kept; older ones are purged as it goes on.
    pub(crate) kept: u64,
}

/// Appends to a new log in `directory`, or in memory, until everything is acknowledged. How long
/// that took, without what opening and closing take. The file is then copied to `image`, as it would
/// be after a kill.
pub(crate) async fn run(
    directory: Option<&Path>,
    image: Option<&Path>,
    load: Load,
    tasks: &Tasks,
) -> anyhow::Result<Duration> {
    let mut log = LogStore::open(directory, tasks)?;
    let octets = Bytes::from(vec![7; load.octets]);
    let mut acknowledgements = VecDeque::new();
    let start = clock::monotonic();
    for index in 0..load.entries {
        let log_id = position(index);
        let payload = EntryPayload::Normal(Proposal(octets.clone()));
        let (caller, told) = Types::oneshot();
        let entry = EntryOf::<Types> { log_id, payload };
        log.append([entry], IOFlushed::signal(caller)).await?;
        acknowledgements.push_back(told);
        if acknowledgements.len() >= load.in_flight.max(1) {
            acknowledged(&mut acknowledgements).await?;
        }
        if let Some(purged) = index.checked_sub(load.kept)
            && purged % 1_000 == 0
        {
            log.purge(position(purged)).await?;
        }
    }
    while !acknowledgements.is_empty() {
        acknowledged(&mut acknowledgements).await?;
    }
    let took = start.elapsed();
    if let (Some(directory), Some(image)) = (directory, image) {
        fs::create_dir_all(image)?;
        fs::copy(directory.join(FILE), image.join(FILE))?;
    }
    close(log, tasks).await;
    Ok(took)
}

/// Opens the log in `directory` and closes it. How many entries it has, and how long the opening
/// took.
pub(crate) async fn open(directory: &Path, tasks: &Tasks) -> anyhow::Result<(usize, Duration)> {
    let start = clock::monotonic();
    let mut log = LogStore::open(Some(directory), tasks)?;
    let took = start.elapsed();
    let entries = log.try_get_log_entries(..).await?;
    close(log, tasks).await;
    Ok((entries.len(), took))
}

/// Waits until the file is closed.
async fn close(log: LogStore, tasks: &Tasks) {
    drop(log);
    tasks.stop(Duration::from_secs(60)).await;
}

fn position(index: u64) -> LogIdOf<Types> {
    let (term, node_id) = (1, ServerId(1));
    LogIdOf::<Types>::new(LeaderId { term, node_id }, index)
}

/// Waits for the oldest one; those that lasted with it are there then.
async fn acknowledged(
    waiting: &mut VecDeque<OneshotReceiverOf<Types, io::Result<()>>>,
) -> io::Result<()> {
    match waiting.pop_front() {
        Some(first) => first.await.map_err(io::Error::other)?,
        None => Ok(()),
    }
}
