//! Feeds systemd's watchdog for as long as the agent is not stuck.
//!
//! A restart cures a stuck thread. It does not cure a full or slow disk, a restore or a lost quorum,
//! and would only interrupt DNS, so none of those stops the feed.

use herald_raft::Raft;
use herald_runtime::activation::notify;
use herald_runtime::task::Tasks;

/// How often the watchdog is fed within its timeout.
const FEEDS_PER_TIMEOUT: u32 = 10;

/// Starts the feed if the service manager expects one. It runs on the agent's main runtime, so it
/// also stops if that is stuck. `raft` is `None` on a client agent.
pub fn start(raft: Option<Raft>, tasks: &Tasks) {
    let Some(timeout) = notify::watchdog_timeout() else {
        return;
    };
    tasks.spawn_named("watchdog", async move {
        loop {
            if !raft.as_ref().is_some_and(Raft::is_stuck) {
                notify::feed_watchdog();
            }
            tokio::time::sleep(timeout / FEEDS_PER_TIMEOUT).await;
        }
    });
}
