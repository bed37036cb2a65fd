//! Keeps DNS updated with the networks of the host's interfaces, which can change at run time.
//! Hosts on these networks may get large answers over UDP.

use std::sync::Arc;
use std::time::Duration;

use herald_base::task::Tasks;

use super::reload::Reloader;
use crate::config::Config;

/// Interval at which the interfaces are polled. Until the next poll, hosts on a new network get the
/// normal size limit and retry over TCP.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Polls the interfaces for as long as the agent runs.
pub(super) fn watch_interfaces(reloader: &Arc<Reloader>, tasks: &Tasks) {
    let reloader = Arc::clone(reloader);
    tasks.spawn(async move {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            reloader.set_local_networks(Config::local_networks()).await;
        }
    });
}
