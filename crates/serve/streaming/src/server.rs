//! The state that all subscriptions of a server share.

use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;

use herald_api::Api;
use herald_raft::Raft;
use herald_runtime::conn_limit::quota::QuotaPool;
use herald_runtime::metrics::metrics;
use herald_runtime::rate_limit::RequestLimiter;
use herald_runtime::task::Tasks;

use crate::topic::Topics;

/// How long a server without a leader keeps a connection.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(10);

metrics! {
    /// Metrics of the streaming backend.
    pub(crate) struct StreamingMetrics {
        pub(crate) open: Gauge = "subscriptions", "Open subscriptions of Consul agents' streaming backend";
        pub(crate) events: Counter = "subscription_events", "Changes that were sent to subscribers";
        pub(crate) resets: Counter = "subscription_resets",
            "Subscriptions that had to begin again: they were too slow, their permissions changed, or a snapshot was restored";
    }
}

/// What the subscriptions of a server share.
pub(crate) struct Server {
    pub(crate) api: Api,
    pub(crate) topics: Arc<Topics>,
    pub(crate) raft: Raft,
    pub(crate) limiter: Arc<RequestLimiter>,
    /// Limits the number of subscriptions.
    pub(crate) quota: QuotaPool,
    /// Limits the buffers of the snapshots that are being sent.
    pub(crate) snapshot_bytes: QuotaPool,
    pub(crate) metrics: StreamingMetrics,
    pub(crate) tasks: Tasks,
}

impl Server {
    /// Waits until this server has been without a leader for longer than an election takes. The
    /// caller then closes the connection, because an agent tries another server only when its
    /// connection ends.
    pub(crate) async fn cut_off(&self) {
        loop {
            self.raft.leader_lost().await;
            tokio::time::sleep(LEADERLESS_TIMEOUT).await;
            if self.raft.status().leader_lost {
                return;
            }
        }
    }
}
