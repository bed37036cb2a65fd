//! The remote datacenters as DNS sees them: which ones exist, and the caches of those that are
//! queried. An entry is a local copy of one service or node that is kept up to date. A datacenter is
//! *watched* while this agent keeps a cache of it.
//!
//! Each watched datacenter has its own partial catalog, which holds only the services and nodes
//! that have entries. A `NameCache` fills it. The submodule `remote_state` holds each DNS
//! worker thread's state for these datacenters. `maintenance` is the task that prefetches names for
//! failover, and stops watching unused datacenters.
//!
//! A service's *failover list* names the datacenters that DNS tries while the service has no usable
//! local instance.
//!
//! **Invariant**: at most `MAX_WATCHED` datacenters are watched, and each has a bounded number of
//! entries.
//!
//! **Invariant**: a name in a known datacenter is reported as missing only after a server there has
//! said so.

mod datacenters;
mod maintenance;
mod remote_state;
mod watched;

use std::sync::Arc;

use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;
use herald_store::Reader;

pub use self::datacenters::Datacenters;
pub(crate) use self::datacenters::LIST_TTL;
pub(crate) use self::remote_state::{RemoteLookup, RemoteState, RemoteStates};
use self::watched::Backend;
use super::cluster::Cluster;
use super::failovers::Failovers;

impl Datacenters {
    /// Lets DNS query remote datacenters through `cluster`. `catalog` and `failovers` are those of
    /// the local datacenter.
    pub fn attach(
        &self,
        cluster: Arc<dyn Cluster>,
        catalog: Reader,
        failovers: Failovers,
        metrics: &Metrics,
        tasks: &Tasks,
    ) {
        self.0.backend.get_or_init(|| Backend {
            cluster,
            catalog,
            failovers,
            tasks: tasks.clone(),
        });

        let list = Arc::clone(&self.0.list);
        #[expect(clippy::cast_precision_loss, reason = "only displayed as a metric")]
        let count = move || {
            let list = list.load();
            let counts = list.watched().map(|watched| watched.cache.count());
            counts.sum::<usize>() as f64
        };
        let help = "DNS names in other datacenters that this agent caches and keeps up to date";
        metrics.register_gauge_fn("views_remote", help, count);

        tasks.spawn_named("dns-remote-datacenters", maintenance::run(self.clone()));
    }
}
