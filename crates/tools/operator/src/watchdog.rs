//! Feeds systemd's watchdog for as long as the agent is not stuck.
//!
//! If the feeding stops, systemd restarts the agent, which cures a stuck thread. A restart does not
//! help with a full or slow disk, a running restore or a lost quorum, and would only interrupt DNS.
//! So the feeding continues in those cases.

use herald_raft::Raft;
use herald_runtime::activation::notify;
use herald_runtime::task::Tasks;

/// How often the watchdog is fed within its timeout.
const FEEDS_PER_TIMEOUT: u32 = 10;

/// Starts to feed the watchdog if the service manager expects that. The task runs on the agent's
/// main runtime, so the feeding also stops if that runtime is stuck. `raft` is `None` on a client
/// agent.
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
