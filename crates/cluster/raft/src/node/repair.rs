//! Replaces the latest snapshot if it has been damaged on the disk.
//!
//! A running server reads its snapshot only to send it to another server, so that is when damage
//! shows. Without a replacement, openraft would send the damaged file again and again.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use herald_runtime::task::{named, spawn_blocking};

use crate::core::Core;
use crate::problem::{Problem, ProblemKind};
use crate::signals::Signals;
use crate::snapshots::SnapshotStore;

/// Minimum time between two checks, each of which reads the whole snapshot.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Spawns the task. It runs on openraft's thread and ends with it.
pub(super) fn start(core: &Core, snapshots: &SnapshotStore, signals: &Signals) {
    let failed = Arc::clone(&signals.snapshot_failed);
    let task = run(core.clone(), snapshots.clone(), failed);
    drop(tokio::runtime::Handle::current().spawn(named("raft-repair", task)));
}

async fn run(core: Core, snapshots: SnapshotStore, transfer_failed: Arc<Notify>) {
    loop {
        transfer_failed.notified().await;
        // Subscribe first, or a snapshot that is stored during the check would be missed.
        let mut stored = snapshots.subscribe();
        if let Some(damage) = find_damage(&snapshots).await {
            core.problems.report(Problem::DamagedSnapshot(damage));
            // The state in memory is intact, so a new snapshot repairs the damage. openraft ignores
            // this trigger while it is already taking a snapshot, but that snapshot replaces the
            // damaged one too. The trigger fails only once openraft has stopped.
            if core.openraft.trigger().snapshot().await.is_err() {
                return;
            }
            // The wait cannot fail, because `snapshots` owns the sender.
            drop(stored.changed().await);
            core.problems.resolve(ProblemKind::DamagedSnapshot);
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Returns why the latest snapshot cannot be read. Returns `None` if it is intact, if there is no
/// snapshot, or if the check did not finish.
async fn find_damage(snapshots: &SnapshotStore) -> Option<String> {
    let (_, image) = snapshots.latest()?;
    let verified = spawn_blocking(move || image.verify()).await.ok()?;
    verified.err().map(|damage| damage.to_string())
}
