//! Keeps DNS told of the networks of this machine's interfaces, which come and go while the agent
//! runs: their hosts may get long answers over UDP.

use std::sync::Arc;
use std::time::Duration;

use herald_base::task::Tasks;

use super::reload::Reloader;
use crate::config::Config;

/// Time between two looks at the interfaces. Until the next one, hosts of a new network get answers
/// as short as others do, and ask again over TCP.
const PERIOD: Duration = Duration::from_secs(10);

/// Looks at the interfaces for as long as the agent runs.
pub(super) fn follow(reloader: &Arc<Reloader>, tasks: &Tasks) {
    let reloader = Arc::clone(reloader);
    tasks.spawn(async move {
        loop {
            tokio::time::sleep(PERIOD).await;
            reloader.set_own_networks(Config::own_networks()).await;
        }
    });
}
