//! What a session needs to know of its server and its agent.

use std::net::IpAddr;
use std::sync::Arc;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;

use herald_acl::Permissions;
use herald_rpc::BoxFuture;
use herald_runtime::conn_limit::quota::QuotaPool;
use herald_runtime::metrics::metrics;
use herald_store::Reader;
use herald_types::RequestContext;

use super::hub::Hub;
use super::updates::SharedUpdates;
use crate::protocol::{CloseReason, Contact};

metrics! {
    /// Metrics of the subscriptions of herald's agents.
    pub(super) struct ServerMetrics {
        pub(super) sessions: Gauge = "agent_subscriptions", "Open subscriptions of herald agents";
        pub(super) watches: Gauge = "agent_subscription_names", "Names that herald agents watch at this server";
        pub(super) updates: Counter = "agent_subscription_updates", "Updates of names that were sent to herald agents";
        pub(super) encoded: Counter = "agent_subscription_encodings",
            "Updates of services that were encoded; agents with equal permissions share one";
    }
}

/// What subscriptions need from the rest of a server.
pub trait Host: Send + Sync + 'static {
    /// Returns how current this server's state is.
    fn contact(&self) -> Contact;

    /// Returns a number that is equal on the servers that share a Raft log, and differs on others.
    fn cluster(&self) -> u64;

    /// Waits until this server has caught up with the leader. Returns `false` if it cannot.
    fn catch_up(&self) -> BoxFuture<'_, bool>;

    /// Resolves the token of `context`.
    fn authorize<'a>(
        &'a self,
        context: &'a RequestContext,
    ) -> BoxFuture<'a, Result<Arc<Permissions>, CloseReason>>;

    /// Waits until the token of `context` no longer resolves to `permissions`.
    fn permissions_changed<'a>(
        &'a self,
        context: &'a RequestContext,
        permissions: &'a Permissions,
    ) -> BoxFuture<'a, ()>;
}

/// The agent at the other end of a subscription.
pub struct Peer<'a> {
    /// Its address, which has a quota of watches.
    pub address: IpAddr,
    /// Whether it is a server of another datacenter.
    pub crossed_wan: bool,
    /// Counts a new channel or watch against the rate limit for reads, and returns whether the
    /// limit allows it. If not, the request waits, while changes and heartbeats continue.
    pub may_read: &'a (dyn Fn() -> bool + Sync),
}

/// The state that all sessions use.
pub(super) struct Shared {
    pub(super) host: Arc<dyn Host>,
    pub(super) reader: Reader,
    pub(super) hub: Hub,
    pub(super) updates: SharedUpdates,
    pub(super) quota: QuotaPool,
    pub(super) metrics: ServerMetrics,
}
