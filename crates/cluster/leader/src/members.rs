//! The members of the LAN gossip pool, as the leader's background tasks see them.

use std::sync::Arc;

use tokio::sync::watch;

use herald_gossip::pool::Pool;
use herald_gossip::tags;
use herald_raft::{Peer, ServerId, Status};
use herald_store as store;
use herald_types::{Datacenter, Member, MemberStatus};

use super::config::LocalServer;

/// A source of gossip members.
pub trait MemberSource: Send + Sync + 'static {
    /// Returns the pool's latest snapshot of all members.
    fn members(&self) -> Arc<[Member]>;

    /// Returns a receiver that is notified whenever the members change.
    fn members_changed(&self) -> watch::Receiver<u64>;

    /// Returns whether an agent of this name, which is not a member now, used to be one.
    fn was_member(&self, _name: &str) -> bool {
        false
    }

    /// Returns whether an agent of this name, which is not a member now, was recently forced to leave.
    fn was_forced_out(&self, _name: &str) -> bool {
        false
    }

    /// Returns whether this agent appears to be cut off from the pool: there are other members, but
    /// it has not heard from any of them for a long time.
    fn is_isolated(&self) -> bool {
        false
    }

    /// Returns whether `member` answers a ping within a second, whatever its status.
    fn answers_ping(&self, _member: &Member) -> impl Future<Output = bool> + Send {
        async { false }
    }
}

impl MemberSource for Pool {
    fn members(&self) -> Arc<[Member]> {
        Self::members(self)
    }
    fn members_changed(&self) -> watch::Receiver<u64> {
        Self::members_changed(self)
    }
    fn was_member(&self, name: &str) -> bool {
        Self::was_member(self, name)
    }
    fn was_forced_out(&self, name: &str) -> bool {
        Self::was_forced_out(self, name)
    }
    fn is_isolated(&self) -> bool {
        Self::is_isolated(self)
    }
    fn answers_ping(&self, member: &Member) -> impl Future<Output = bool> + Send {
        Self::responds_to_ping(self, member)
    }
}

/// A fixed member list, for an agent without a pool.
impl MemberSource for Arc<[Member]> {
    fn members(&self) -> Self {
        Self::clone(self)
    }
    fn members_changed(&self) -> watch::Receiver<u64> {
        // The sender is dropped immediately, so the function `changed` below never completes for
        // this receiver.
        watch::channel(0).1
    }
}

/// Returns the newest operation kind that every server of a datacenter can apply. A kind is the
/// number of an operation type in the Raft log; later releases add higher numbers. Failed servers
/// are included, since they may come back.
pub fn newest_kind(datacenter: &Datacenter, status: &Status, members: &[Member]) -> u16 {
    members
        .iter()
        .filter_map(tags::Server::from_member)
        .filter(|server| server.datacenter == *datacenter && server.status != MemberStatus::Left)
        // Once there is a cluster, count only its servers. Any holder of the gossip key can claim
        // to be an old server, and that claim must not block writes, such as the deletion of a
        // token.
        .filter(|server| !status.is_initialized() || is_in_cluster(server, status))
        .filter_map(|server| server.max_command_kind)
        .min()
        .unwrap_or(store::LATEST_KIND)
}

/// Returns whether the Raft configuration has a server with the ID and the name in `claim`.
fn is_in_cluster(claim: &tags::Server, status: &Status) -> bool {
    status.servers.iter().any(|server| has_id(claim, server.id) && server.peer.name == claim.name)
}

fn has_id(server: &tags::Server, id: ServerId) -> bool {
    server.id.map(ServerId::from) == Some(id)
}

/// Returns whether every server in the cluster is known to support operations of this kind. A
/// server that gossip does not list is assumed not to support them, because gossip lists no members
/// just after startup.
pub(super) fn all_can_apply(kind: u16, status: &Status, members: &[Member]) -> bool {
    let (capable, older): (Vec<_>, Vec<_>) = members
        .iter()
        .filter_map(tags::Server::from_member)
        .filter(|server| server.is_herald() && server.status != MemberStatus::Left)
        // `None` sorts first, so a server that advertises no kind counts as older.
        .partition(|server| server.max_command_kind >= Some(kind));
    // An older server that is not in the cluster yet counts too, because the leader will add it.
    if !older.is_empty() {
        return false;
    }

    let is_capable = |id| capable.iter().any(|server| has_id(server, id));
    status.is_initialized() && status.servers.iter().all(|server| is_capable(server.id))
}

/// Waits for a change. Never completes once the sender is gone.
pub(super) async fn changed<T>(changes: &mut watch::Receiver<T>) {
    if changes.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// A server as seen through gossip.
pub(super) struct GossipServer {
    pub(super) id: ServerId,
    pub(super) peer: Peer,
    /// The server's `bootstrap_expect` setting, or 0 if it has none.
    pub(super) expect: u32,
    /// Whether the server has the `bootstrap` setting.
    pub(super) bootstrap: bool,
    /// Whether the server may become a voter, which a read replica may not.
    pub(super) may_vote: bool,
    pub(super) status: MemberStatus,
    /// The newest operation kind that the server can apply, if it advertises one.
    pub(super) newest_kind: Option<u16>,
}

/// Lists the other herald servers of this datacenter.
pub(super) fn other_servers(
    local: &LocalServer,
    members: &[Member],
) -> impl Iterator<Item = GossipServer> {
    let servers = members.iter().filter_map(tags::Server::from_member);
    let peers =
        servers.filter(|server| server.is_herald() && server.datacenter == local.datacenter);
    peers.filter_map(|server| {
        let id = ServerId::from(server.id?);
        if id == local.id {
            return None;
        }
        Some(GossipServer {
            id,
            peer: Peer { name: server.name, address: server.address },
            expect: server.expect,
            bootstrap: server.bootstrap,
            may_vote: !server.read_replica,
            status: server.status,
            newest_kind: server.max_command_kind,
        })
    })
}
