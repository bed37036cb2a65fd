//! `Operator.*` methods: autopilot, the Raft peers, upgrades, and reports about the servers.
//!
//! Most of them need what only the leader knows, such as how far each server has replicated the log.
//! They implement [`LeaderCall`], and any other server passes them on.

mod autopilot;
mod health;
mod peers;
mod report;
mod upgrade;

use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;

use herald_acl::Access;
use herald_gossip::tags;
use herald_raft::ServerId;
use herald_runtime::metrics::{Metrics, metrics, set_count};
use herald_runtime::task::Tasks;
use herald_store::{State, cluster};
use herald_types::{MemberStatus, RequestContext};

pub use self::autopilot::{AutopilotChange, GetAutopilot, SetAutopilot};
pub use self::health::{ClusterHealth, GetHealth, ServerHealth};
pub use self::peers::{RemovePeerByAddress, RemovePeerById, TransferLeader};
pub use self::report::{Backup, GetReport, GetUsage, ServerReport, Summary, Usage};
pub use self::upgrade::{FinalizeUpgrade, GetUpgrade, Upgrade};
use crate::method::Write;
use crate::server::Server;
pub use crate::wire::stored::autopilot::AutopilotConfig;
use crate::wire::{Decode, Encode, decode, encode};
use crate::{Api, MethodError, Permission, Resource};

/// The interval at which a server does the periodic work of this module.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A request that only the leader can execute.
pub trait LeaderCall: for<'a> Decode<'a> + Encode + Send + Sync + 'static {
    /// The agent RPC method name.
    const METHOD: &'static str;
    /// The access to `operator` that the caller needs.
    const ACCESS: Access;
    /// The result.
    type Reply: for<'a> Decode<'a> + Encode + Send;

    /// Executes the request on the leader.
    fn run(
        self,
        leader: &Server,
        context: &RequestContext,
    ) -> impl Future<Output = Result<Self::Reply, MethodError>> + Send;
}

/// Makes a [`LeaderCall`] a method that any agent accepts.
#[derive(Debug)]
pub struct OnLeader<M>(M);

impl<M: LeaderCall> Write for OnLeader<M> {
    const METHOD: &'static str = M::METHOD;
    const CHANGES_STATE: bool = matches!(M::ACCESS, Access::Write);
    type Request<'a> = M;
    type Reply = M::Reply;

    fn new(request: M) -> Result<Self, MethodError> {
        Ok(Self(request))
    }

    fn encode_request(&self) -> Vec<u8> {
        encode(&self.0)
    }

    fn required_permissions<'a>(&'a self, _: &'a State) -> Vec<Permission<'a>> {
        vec![Resource::Operator.access(M::ACCESS, "")]
    }

    async fn run(self, server: &Server, context: &RequestContext) -> Result<M::Reply, MethodError> {
        match server.call_leader(context, M::METHOD, || self.encode_request()).await? {
            Some(reply) => Ok(decode(&reply)?),
            None => self.0.run(server, context).await,
        }
    }
}

impl Api {
    /// Executes `request` on the leader.
    ///
    /// # Errors
    /// The caller lacks the permission, there is no leader, or the leader rejects the request.
    pub async fn on_leader<M: LeaderCall>(
        &self,
        context: &RequestContext,
        request: M,
    ) -> Result<M::Reply, MethodError> {
        let result = Box::pin(self.write(context, OnLeader(request))).await;
        result.map_err(MethodError::restore_invalid)
    }
}

impl Server {
    /// Commits an operation while this server is the leader.
    pub(super) async fn commit_cluster(
        &self,
        context: &RequestContext,
        operation: cluster::Operation,
    ) -> Result<(), MethodError> {
        self.commit_as_leader(context, vec![operation.into()]).await.map(drop)
    }

    /// Returns the servers that gossip lists in this datacenter.
    fn gossip_servers(&self) -> GossipServers {
        let members = self.membership.as_ref().map(|it| it.lan.members()).unwrap_or_default();
        let servers = members.iter().filter_map(tags::Server::from_member);
        GossipServers(servers.filter(|it| it.datacenter == self.config.datacenter).collect())
    }
}

/// The servers of this datacenter, according to gossip.
struct GossipServers(Vec<tags::Server>);

impl GossipServers {
    /// Finds a server by ID. A renamed machine appears twice, and its live member is preferred.
    fn find(&self, id: ServerId) -> Option<&tags::Server> {
        let matching = self.0.iter().filter(|it| it.id.map(ServerId::from) == Some(id));
        matching.max_by_key(|it| it.status == MemberStatus::Alive)
    }
}

metrics! {
    /// Autopilot's view of the cluster. Only the leader has one; the other servers report 0.
    struct AutopilotMetrics {
        unhealthy: Gauge = "autopilot_unhealthy_servers",
            "Servers that are dead, slow to respond or behind; 0 except on the leader";
        tolerance: Gauge = "autopilot_failure_tolerance",
            "Voters that may fail without a loss of the quorum; 0 except on the leader";
        removed: Gauge = "autopilot_removed_servers",
            "Dead servers that were removed from the voters and have not left; 0 except on the leader";
    }
}

/// Starts a server's periodic work: tracking health, raising the format, and cleaning up after
/// restores.
pub(super) fn start(api: &Api, metrics: &Metrics, tasks: &Tasks) {
    let Ok(server) = api.server().cloned() else {
        return;
    };
    let metrics = AutopilotMetrics::new(metrics);
    tasks.spawn(upgrade::initialize_format_as_leader(server.clone()));
    tasks.spawn(async move {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let is_leader = server.raft.status().is_leader();
            let health = if is_leader { server.health() } else { ClusterHealth::default() };
            set_count(
                &metrics.unhealthy,
                health.servers.iter().filter(|it| !it.is_healthy).count(),
            );
            set_count(&metrics.removed, health.removed.len());
            metrics.tolerance.set(health.failure_tolerance);
            // Followers keep track of this too, so that an election does not restart the wait.
            let is_due = server.time_until_finalized() == Some(Duration::ZERO);
            if is_leader {
                server.discard_staged().await;
                if is_due && let Err(error) = server.finalize_upgrade().await {
                    tracing::warn!("cannot switch to the new data format, will retry: {error}");
                }
            }
        }
    });
}

/// Converts a duration to nanoseconds, as the agent RPC has them.
fn nanoseconds(duration: Duration) -> i64 {
    duration.as_nanos().try_into().unwrap_or(i64::MAX)
}
