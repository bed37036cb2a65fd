//! Runs openraft's storage test suite against the in-memory and the on-disk log, with a minimal
//! state machine.

use std::io;
use std::sync::Arc;

use futures_util::{Stream, StreamExt};
use openraft::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder, StorageError};
use parking_lot::Mutex;

use super::{LogStore, Peer, ServerId, Tasks, TempDir, Types};
use crate::types::ApplyResult;

impl From<u64> for ServerId {
    fn from(id: u64) -> Self {
        Self(id.into())
    }
}

impl Default for Peer {
    fn default() -> Self {
        Self { name: String::new(), address: ([127, 0, 0, 1], 8300).into() }
    }
}

/// A state machine that tracks only the applied index and the membership.
#[derive(Clone, Default)]
struct MinimalStateMachine {
    applied: Option<LogIdOf<Types>>,
    servers: StoredMembershipOf<Types>,
    snapshot: Arc<Mutex<Option<SnapshotMetaOf<Types>>>>,
}

impl RaftSnapshotBuilder<Types> for MinimalStateMachine {
    type SnapshotData = ();

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<Types, ()>> {
        let meta = SnapshotMetaOf::<Types> {
            last_log_id: self.applied,
            last_membership: self.servers.clone(),
        };
        *self.snapshot.lock() = Some(meta.clone());
        Ok(SnapshotOf::<Types, ()> { meta, snapshot: () })
    }
}

impl RaftStateMachine<Types> for MinimalStateMachine {
    type SnapshotData = ();
    type SnapshotBuilder = Self;

    async fn applied_state(
        &mut self,
    ) -> io::Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>)> {
        Ok((self.applied, self.servers.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            self.applied = Some(entry.log_id);
            if let EntryPayload::Membership(servers) = entry.payload {
                self.servers = StoredMembershipOf::<Types>::new(Some(entry.log_id), servers);
            }
            if let Some(responder) = responder {
                responder.send(ApplyResult(None));
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<Types>, (): ()) -> io::Result<()> {
        self.applied = meta.last_log_id;
        self.servers = meta.last_membership.clone();
        *self.snapshot.lock() = Some(meta.clone());
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<Types, ()>>> {
        let meta = self.snapshot.lock().clone();
        Ok(meta.map(|meta| SnapshotOf::<Types, ()> { meta, snapshot: () }))
    }
}

#[derive(Clone, Copy)]
enum Storage {
    Memory,
    Segments,
}

/// Builds a new log and state machine for each test of the suite.
struct Builder {
    storage: Storage,
    max_recent_bytes: usize,
}

impl StoreBuilder<Types, LogStore, MinimalStateMachine, (TempDir, Tasks)> for Builder {
    async fn build(
        &self,
    ) -> Result<((TempDir, Tasks), LogStore, MinimalStateMachine), StorageError<Types>> {
        let directory = TempDir::new();
        let tasks = Tasks::new();
        let path = match self.storage {
            Storage::Memory => None,
            Storage::Segments => Some(directory.0.as_path()),
        };
        let log = LogStore::open_with(path, self.max_recent_bytes, &tasks).unwrap();
        Ok(((directory, tasks), log, MinimalStateMachine::default()))
    }
}

async fn run_suite(storage: Storage, max_recent_bytes: usize) {
    let builder = Builder { storage, max_recent_bytes };
    Suite::test_all(builder).await.unwrap();
}

#[tokio::test]
async fn in_memory_log_conforms() {
    run_suite(Storage::Memory, usize::MAX).await;
}

#[tokio::test]
async fn on_disk_log_conforms() {
    run_suite(Storage::Segments, usize::MAX).await;
}

#[tokio::test]
async fn on_disk_log_without_cache_conforms() {
    run_suite(Storage::Segments, 0).await;
}
