//! A client agent's copy of the failover policies, which DNS reads. A policy lists the datacenters to
//! which a service fails over.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::sync::{Notify, SetOnce};

use herald_api::{Api, MIN_READ_INTERVAL, MethodError};
use herald_runtime::task::Tasks;
use herald_types::{Failover, Index};

/// Delay after a failed read.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Delay before the next read if the servers cannot list the policies, for example because they run
/// Consul or an older herald version.
const UNSUPPORTED_RETRY_DELAY: Duration = Duration::from_secs(60);

/// A client agent's copy of the failover policies. Clones share it.
#[derive(Clone, Debug)]
pub struct Failovers(Arc<Replica>);

#[derive(Debug, Default)]
struct Replica {
    by_name: Arc<ArcSwap<BTreeMap<String, Failover>>>,
    /// Signals the first use. An agent that gets no DNS queries never reads the list.
    requested: Notify,
    /// Set once a server has responded, with or without the list.
    loaded: SetOnce<()>,
}

impl Failovers {
    /// Creates an empty copy, which is kept up to date from the first [`Failovers::load`] on.
    pub fn start(api: &Api, tasks: &Tasks) -> Self {
        let replica = Arc::<Replica>::default();
        tasks.spawn_named("failover-policies", Arc::clone(&replica).watch(api.clone()));
        Self(replica)
    }

    /// Returns the cell that always holds the latest policies, by service name in lower case.
    pub fn policies(&self) -> Arc<ArcSwap<BTreeMap<String, Failover>>> {
        Arc::clone(&self.0.by_name)
    }

    /// Waits until the policies have been fetched from a server once.
    pub async fn load(&self) {
        self.0.requested.notify_one();
        self.0.loaded.wait().await;
    }
}

impl Replica {
    /// Keeps the copy up to date with blocking queries, starting at its first use.
    async fn watch(self: Arc<Self>, api: Api) {
        self.requested.notified().await;

        let mut index = Index::ZERO;
        let mut invalidations = api.access().dns_changes.subscribe();
        loop {
            // `take` leaves `index` at zero, and only a successful read sets it again. So the read
            // after a failure or an invalidation does not block.
            let min_index = std::mem::take(&mut index);
            let result = tokio::select! {
                result = self.read(&api, min_index) => result,
                // The DNS token or its permissions have changed, so other services may be visible.
                Ok(()) = invalidations.changed() => continue,
            };
            let delay = match result {
                Ok(Some(new_index)) => {
                    index = new_index;
                    MIN_READ_INTERVAL
                }
                Ok(None) => UNSUPPORTED_RETRY_DELAY,
                Err(error) => {
                    tracing::debug!("failed to read the failover policies: {error}");
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                }
            };

            // Signal even if the list is unavailable, or `load` would wait forever. Later calls to
            // `set` fail harmlessly.
            drop(self.loaded.set(()));
            // An invalidation ends the delay early. It leaves the list's Raft index the same, so the
            // next read must not block.
            if tokio::time::timeout(delay, invalidations.changed()).await.is_ok() {
                index = Index::ZERO;
            }
        }
    }

    /// Waits until the list of policies is newer than the Raft index `index`, stores the list and
    /// returns its index. Returns `None` if the servers do not provide the list, or deny access to
    /// it.
    async fn read(&self, api: &Api, index: Index) -> Result<Option<Index>, MethodError> {
        let Some(policies) = api.failover_policies(index).await? else {
            return Ok(None);
        };
        self.by_name.store(Arc::new(policies.by_name));
        Ok(Some(policies.index))
    }
}
