//! Connects the subscriptions of herald's agents to this server's API and Raft.

use std::sync::Arc;
use std::time::Duration;

use herald_api::wire::{WriteHeader, decode, encode};
use herald_api::{Api, MethodError, Permissions, Resource};
use herald_raft::{Raft, Status};
use herald_rpc::{
    BoxFuture, Call, CallResult, MAX_AGENT_MESSAGE_BYTES, MessageStream, ServiceError,
};
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;
use herald_store::Reader;
use herald_subscription::protocol::{CloseReason, Contact};
use herald_subscription::{Host, Peer, Server};
use herald_types::RequestContext;

/// During a dry run, how often a channel starts anew if its token may depend on the default policy.
/// Its reads would otherwise be missing once the findings have been reset.
const DRY_RUN_RENEWAL: Duration = Duration::from_secs(60);

/// Serves subscriptions.
pub(crate) struct Subscriptions {
    api: Api,
    pub(crate) server: Arc<Server>,
}

struct ApiHost {
    api: Api,
    raft: Raft,
}

impl Subscriptions {
    pub(crate) fn start(
        api: &Api,
        reader: &Reader,
        raft: &Raft,
        metrics: &Metrics,
        tasks: &Tasks,
    ) -> Self {
        let host = ApiHost { api: api.clone(), raft: raft.clone() };
        let server = Server::start(Arc::new(host), reader.clone(), metrics, tasks);
        tasks.spawn_named("subscription-leader", report_leader(raft.clone(), Arc::clone(&server)));
        Self { api: api.clone(), server }
    }

    /// Answers the call with which an agent starts its subscription.
    pub(super) async fn accept(&self, call: Call<'_>) -> CallResult {
        // The request stays in memory for as long as the subscription, outside any quota.
        if call.body.len() > MAX_AGENT_MESSAGE_BYTES {
            let message = format!("rpc: the request has more than {MAX_AGENT_MESSAGE_BYTES} bytes");
            return Err(ServiceError::BadRequest(message));
        }
        let header: WriteHeader<'_> =
            decode(call.body).map_err(|error| ServiceError::BadRequest(error.to_string()))?;
        if header.datacenter != self.api.datacenter().as_str() {
            return Err(MethodError::NoPathToDatacenter.into());
        }
        self.api.wait_for_state().await?;
        Ok(encode(&()).into())
    }

    /// Serves the stream of an accepted call. See [`Peer::may_read`].
    pub(super) async fn serve(
        &self,
        call: Call<'_>,
        stream: MessageStream<'_>,
        may_read: impl Fn() -> bool + Send + Sync,
    ) {
        let header: WriteHeader<'_> = decode(call.body).unwrap_or_default();
        let peer = Peer {
            address: call.peer.to_canonical(),
            crossed_wan: header.crossed_wan,
            may_read: &may_read,
        };
        self.server.serve(stream, peer).await;
    }
}

/// Tells `server` whenever a leader is lost or found.
async fn report_leader(raft: Raft, server: Arc<Server>) {
    let knows_leader = |status: &Status| status.leader.is_some() && !status.leader_lost;
    let mut statuses = raft.subscribe_status();
    let mut knew_leader = false;
    while statuses.wait_for(|status| knows_leader(status) != knew_leader).await.is_ok() {
        knew_leader = !knew_leader;
        server.leader_changed();
    }
}

impl Host for ApiHost {
    fn contact(&self) -> Contact {
        let meta = self.api.freshness();
        Contact { has_leader: meta.has_leader(), last_contact: meta.last_contact }
    }

    fn cluster(&self) -> u64 {
        // A server that has accepted a subscription has a state, and so a cluster.
        self.raft.cluster_fingerprint().unwrap_or_default()
    }

    fn catch_up(&self) -> BoxFuture<'_, bool> {
        // Without a leader, let the agent try another server at once.
        Box::pin(async move { self.contact().has_leader && self.api.catch_up().await.is_ok() })
    }

    fn authorize<'a>(
        &'a self,
        context: &'a RequestContext,
    ) -> BoxFuture<'a, Result<Arc<Permissions>, CloseReason>> {
        Box::pin(async move {
            match self.api.authorize(context, &[]).await {
                Ok(permissions) => Ok(permissions),
                Err(error) if error.is_denied() => Err(CloseReason::Refused),
                Err(_) => Err(CloseReason::Unavailable),
            }
        })
    }

    fn permissions_changed<'a>(
        &'a self,
        context: &'a RequestContext,
        permissions: &'a Permissions,
    ) -> BoxFuture<'a, ()> {
        let is_recorded = self.api.access().is_dry_run()
            && !permissions.reads_all(&[Resource::Node, Resource::Service]);
        Box::pin(async move {
            tokio::select! {
                () = self.api.permissions_replaced(context, permissions) => {}
                () = tokio::time::sleep(DRY_RUN_RENEWAL), if is_recorded => {}
            }
        })
    }
}
