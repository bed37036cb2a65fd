//! Removes servers from the Raft configuration, transfers leadership, and guards a server's leave.

use itertools::Itertools as _;

use herald_acl::Access;
use herald_document::quote_truncated;
use herald_gossip::pool::Pool;
use herald_gossip::tags;
use herald_raft::{MembershipChange, Server as RaftServer, ServerId};
use herald_types::{Member, MemberStatus, RequestContext};

use super::LeaderCall;
use crate::server::Server;
use crate::wire::record;
use crate::{Api, MethodError};

record! {
    /// Removes the server with an ID. One that is alive is removed only with `Force`.
    RemovePeerById {
        "ID" id: String,
        "Force" force: bool,
    }

    /// Like [`RemovePeerById`], for the server at an address and port.
    RemovePeerByAddress {
        "Address" address: String,
        "Force" force: bool,
    }

    /// Transfers leadership to the voter with an ID, or to the most up-to-date one if that is empty.
    /// Returns the name of the new leader.
    TransferLeader {
        "ID" id: String,
    }
}

impl LeaderCall for RemovePeerById {
    const METHOD: &'static str = "Operator.RaftRemovePeerByID";
    const ACCESS: Access = Access::Write;
    type Reply = ();

    async fn run(self, leader: &Server, _: &RequestContext) -> Result<(), MethodError> {
        let target = leader.find_peer_by_id(&self.id)?;
        leader.remove_peer(&target, self.force).await
    }
}

impl LeaderCall for RemovePeerByAddress {
    const METHOD: &'static str = "Operator.RaftRemovePeerByAddress";
    const ACCESS: Access = Access::Write;
    type Reply = ();

    async fn run(self, leader: &Server, _: &RequestContext) -> Result<(), MethodError> {
        let target = leader.find_peer_by_address(&self.address)?;
        leader.remove_peer(&target, self.force).await
    }
}

impl LeaderCall for TransferLeader {
    const METHOD: &'static str = "Operator.TransferLeader";
    const ACCESS: Access = Access::Write;
    type Reply = String;

    async fn run(self, leader: &Server, _: &RequestContext) -> Result<String, MethodError> {
        let raft = &leader.raft;
        let target =
            if self.id.is_empty() { None } else { Some(leader.find_peer_by_id(&self.id)?.id) };

        // A transfer to the leader itself succeeds without doing anything.
        let is_to_itself = target == Some(raft.id());
        if !is_to_itself {
            let is_transferred = raft.transfer_leadership(target).await;
            if !is_transferred {
                let reason =
                    "cannot find peer: leadership can only go to another voter that responds";
                return Err(MethodError::InvalidAs500(reason.to_owned()));
            }
        }

        let status = raft.status();
        let successor = status.servers.iter().find(|server| Some(server.id) == status.leader);
        Ok(successor.map(|server| server.peer.name.clone()).unwrap_or_default())
    }
}

impl Server {
    /// Finds a peer by its ID or its node name.
    fn find_peer_by_id(&self, id: &str) -> Result<RaftServer, MethodError> {
        let status = self.raft.status();
        let found = status.servers.iter().find(|server| {
            server.id.to_string().eq_ignore_ascii_case(id) || server.peer.name == id
        });
        found.cloned().ok_or_else(|| peer_not_found("id", id))
    }

    fn find_peer_by_address(&self, address: &str) -> Result<RaftServer, MethodError> {
        let status = self.raft.status();
        let found = status
            .servers
            .iter()
            .find(|server| server.peer.address.to_string().eq_ignore_ascii_case(address));
        found.cloned().ok_or_else(|| peer_not_found("address", address))
    }

    async fn remove_peer(&self, target: &RaftServer, force: bool) -> Result<(), MethodError> {
        if let Some(reason) = self.objection_to_removal(target, force) {
            return Err(MethodError::InvalidAs500(reason));
        }
        let change = MembershipChange::Remove([target.id].into());
        let result = self.raft.change_membership(change).await;
        result.map_err(|error| MethodError::InvalidAs500(error.to_string()))?;
        tracing::warn!("servers: {} is removed on request", target.peer.name);
        Ok(())
    }

    /// Returns why `target` must not be removed, if there is a reason.
    fn objection_to_removal(&self, target: &RaftServer, force: bool) -> Option<String> {
        let contacts = self.raft.contacts();
        let is_alive = |id: ServerId| {
            id == self.raft.id() || contacts.get(&id).is_some_and(|contact| contact.responsive)
        };
        let status = self.raft.status();
        // The voters that would remain.
        let (alive, dead): (Vec<_>, Vec<_>) = status
            .servers
            .iter()
            .filter(|server| server.voter && server.id != target.id)
            .partition(|voter| is_alive(voter.id));

        let name = &target.peer.name;
        if alive.is_empty() && dead.is_empty() {
            Some("Need at least one voter in configuration".to_owned())
        } else if alive.len() <= dead.len() {
            Some(format!("without {name}, the voters that are alive would not be a majority"))
        } else if is_alive(target.id) && !force {
            Some(format!(
                "{name} is alive, and would be added again: run `herald leave` there, or pass -force"
            ))
        } else {
            None
        }
    }
}

impl Api {
    /// Returns why this agent should not leave: it is a voter, and the other voters would have no
    /// quorum. Returns `None` if it may leave, as a client agent or a cluster's only server always
    /// may.
    pub async fn objection_to_leave(&self) -> Option<String> {
        let local = self.server().ok()?;
        let lan = &local.membership.as_ref()?.lan;
        let status = local.raft.status();
        let own_id = local.raft.id();
        let is_voter = status.servers.iter().any(|server| server.voter && server.id == own_id);
        if !is_voter {
            return None;
        }

        let other_voters = status
            .servers
            .iter()
            .filter(|server| server.voter && server.id != own_id)
            .collect_vec();
        if other_voters.is_empty() && status.servers.len() > 1 {
            let reason = "this is the only voter, and the other servers cannot take over; add servers until three vote, or pass -force";
            return Some(reason.to_owned());
        }

        // Gossip lists a server as alive for several seconds after its death, so ping each one.
        let members = lan.members();
        let mut alive = Vec::new();
        let mut dead = Vec::new();
        for voter in other_voters {
            if responds_to_ping(lan, &members, voter.id).await {
                alive.push(voter);
            } else {
                dead.push(voter);
            }
        }
        let is_only_server = alive.is_empty() && dead.is_empty();
        if is_only_server || alive.len() > dead.len() {
            return None;
        }

        Some(format!(
            "without this server, {} of {} voters would be alive, which is no quorum; bring back or \
             remove {} first, or pass -force",
            alive.len(),
            alive.len() + dead.len(),
            dead.iter().map(|voter| &voter.peer.name).join(", ")
        ))
    }
}

/// Returns whether the server `id` is a live member of the pool and responds to a ping.
async fn responds_to_ping(lan: &Pool, members: &[Member], id: ServerId) -> bool {
    let live_member = members.iter().find(|member| {
        member.status == MemberStatus::Alive
            && tags::node_id(member).map(ServerId::from) == Some(id)
    });
    match live_member {
        Some(member) => lan.responds_to_ping(member).await,
        None => false,
    }
}

fn peer_not_found(field: &str, value: &str) -> MethodError {
    let value = quote_truncated(value);
    MethodError::InvalidAs500(format!("{field} {value} was not found in the Raft configuration"))
}
