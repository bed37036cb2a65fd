//! Keeps DNS updated with the networks of this machine's interfaces, which can change at run time.
//! DNS allows larger UDP answers to clients on these networks than to other clients.

use std::sync::Arc;
use std::time::Duration;

use herald_config::Config;
use herald_runtime::task::Tasks;

use super::reload::Reloader;

/// Interval at which the interfaces are polled. Until the next poll, clients on a new network get
/// the normal UDP size limit, and retry over TCP if an answer is truncated.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Polls the interfaces for as long as the agent runs.
pub(super) fn watch_interfaces(reloader: &Arc<Reloader>, tasks: &Tasks) {
    let reloader = Arc::clone(reloader);
    tasks.spawn_named("interfaces", async move {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            reloader.set_local_networks(Config::local_networks()).await;
        }
    });
}
