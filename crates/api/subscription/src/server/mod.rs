//! The server's side of all subscriptions.

mod admission;
mod follower;
mod hub;
mod session;
mod shared;
mod updates;

use std::sync::Arc;

use herald_rpc::MessageStream;
use herald_runtime::conn_limit::quota::QuotaPool;
use herald_runtime::metrics::{GaugeGuard, Metrics};
use herald_runtime::task::Tasks;
use herald_store::Reader;
use herald_types::ServiceName;

pub use self::follower::{ServiceChanges, ServiceFollower};
use self::hub::Hub;
use self::session::Session;
pub use self::shared::{Host, Peer};
use self::shared::{ServerMetrics, Shared};
use self::updates::SharedUpdates;

/// Maximum number of watches of all agents, which take about 500 MB. One address may have a quarter.
const MAX_WATCHES: usize = 2 << 20;

/// Serves subscriptions.
#[derive(derive_more::Debug)]
pub struct Server {
    #[debug(skip)]
    shared: Shared,
}

impl Server {
    /// Starts to follow the changes of the state that `reader` reads.
    pub fn start(
        host: Arc<dyn Host>,
        reader: Reader,
        metrics: &Metrics,
        tasks: &Tasks,
    ) -> Arc<Self> {
        let metrics = ServerMetrics::new(metrics);
        let shared = Shared {
            host,
            hub: Hub::new(reader.clone()),
            reader,
            updates: SharedUpdates::new(metrics.encoded.clone()),
            quota: QuotaPool::new(MAX_WATCHES, MAX_WATCHES / 4),
            metrics,
        };
        let server = Arc::new(Self { shared });
        let running = Arc::clone(&server);
        tasks.spawn_named("subscriptions", async move {
            let Shared { hub, updates, .. } = &running.shared;
            tokio::join!(hub.run(), updates.expire());
        });
        server
    }

    /// Serves one subscription until it ends.
    pub async fn serve(&self, stream: MessageStream<'_>, peer: Peer<'_>) {
        let _open = GaugeGuard::new(&self.shared.metrics.sessions);
        let address = peer.address;
        let Err(error) = Session::new(&self.shared, peer).run(stream).await;
        tracing::debug!("the subscription of {address} has ended: {error}");
    }

    /// Starts to track the changes of a service, for a caller in this process.
    pub fn follow(&self, service: ServiceName) -> ServiceFollower<'_> {
        ServiceFollower::new(&self.shared.hub, service)
    }

    /// Tells the agents at once that this server has lost or found a leader.
    pub fn leader_changed(&self) {
        self.shared.hub.wake_all();
    }
}
