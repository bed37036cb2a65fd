//! `Operator.*` methods: autopilot, the Raft peers, upgrades, and reports about the servers.
//!
//! Most of them need what only the leader knows, such as how far each server has replicated the log.
//! They implement [`LeaderCall`], and any other server forwards them to the leader.

mod autopilot;
mod health;
mod peers;
mod periodic;
mod report;
mod responses;
mod upgrade;

use std::time::Duration;

use herald_acl::Access;
use herald_gossip::tags;
use herald_raft::ServerId;
use herald_store::{State, cluster};
use herald_types::{MemberStatus, RequestContext};

pub use self::autopilot::{AutopilotChange, GetAutopilot, SetAutopilot};
pub use self::health::{ClusterHealth, GetHealth, ServerHealth};
pub use self::peers::{RemovePeerByAddress, RemovePeerById, TransferLeader};
pub(super) use self::periodic::start;
pub use self::report::{Backup, GetReport, GetUsage, ServerReport, Summary, Usage};
pub use self::responses::{AutopilotState, ServerState, TransferResponse, UsageResponse};
pub use self::upgrade::{FinalizeUpgrade, GetUpgrade, Upgrade};
use crate::method::Write;
use crate::server::Server;
pub use crate::wire::stored::autopilot::AutopilotConfig;
use crate::wire::{Decode, Encode, decode, encode};
use crate::{Api, MethodError, Permission, Resource};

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
            // This server is the leader.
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
    /// Commits an operation. Fails, rather than forwards it, if this server is not the leader.
    pub(super) async fn commit_cluster(
        &self,
        context: &RequestContext,
        operation: cluster::Operation,
    ) -> Result<(), MethodError> {
        self.commit_as_leader(context, vec![operation.into()]).await.map(drop)
    }

    /// Returns the servers that gossip lists in this datacenter.
    fn gossip_servers(&self) -> GossipServers {
        let Some(membership) = &self.membership else {
            return GossipServers(Vec::new());
        };
        let members = membership.lan.members();
        let servers = members
            .iter()
            .filter_map(tags::Server::from_member)
            .filter(|server| server.datacenter == self.config.datacenter)
            .collect();
        GossipServers(servers)
    }
}

/// The servers of this datacenter, according to gossip.
struct GossipServers(Vec<tags::Server>);

impl GossipServers {
    /// Finds a server by ID. After a rename, gossip lists a server under both names, and the entry
    /// that is alive is preferred.
    fn find(&self, id: ServerId) -> Option<&tags::Server> {
        let matching = self.0.iter().filter(|server| server.id.map(ServerId::from) == Some(id));
        matching.max_by_key(|server| server.status == MemberStatus::Alive)
    }
}

/// Converts a duration to nanoseconds, the unit of the agent RPC.
fn nanoseconds(duration: Duration) -> i64 {
    duration.as_nanos().try_into().unwrap_or(i64::MAX)
}
