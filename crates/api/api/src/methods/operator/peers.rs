//! Removes servers from the Raft configuration, transfers leadership, and guards a server's leave.

use itertools::Itertools as _;

use herald_acl::Access;
use herald_document::quote_truncated;
use herald_gossip::tags;
use herald_raft::{MembershipChange, Server as Peer, ServerId};
use herald_types::{MemberStatus, RequestContext};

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
        let peer = leader.find_peer("id", &self.id, |it| it.id.to_string())?;
        leader.remove_peer(&peer, self.force).await
    }
}

impl LeaderCall for RemovePeerByAddress {
    const METHOD: &'static str = "Operator.RaftRemovePeerByAddress";
    const ACCESS: Access = Access::Write;
    type Reply = ();

    async fn run(self, leader: &Server, _: &RequestContext) -> Result<(), MethodError> {
        let peer = leader.find_peer("address", &self.address, |it| it.peer.address.to_string())?;
        leader.remove_peer(&peer, self.force).await
    }
}

impl LeaderCall for TransferLeader {
    const METHOD: &'static str = "Operator.TransferLeader";
    const ACCESS: Access = Access::Write;
    type Reply = String;

    async fn run(self, leader: &Server, _: &RequestContext) -> Result<String, MethodError> {
        let target =
            (!self.id.is_empty()).then(|| leader.find_peer("id", &self.id, |it| it.id.to_string()));
        let (target, raft) = (target.transpose()?.map(|it| it.id), &leader.raft);
        if target != Some(raft.id()) && !raft.transfer_leadership(target).await {
            let reason = "cannot find peer: leadership can only go to another voter that responds";
            return Err(MethodError::InvalidAs500(reason.to_owned()));
        }
        let status = raft.status();
        let successor = status.servers.iter().find(|it| Some(it.id) == status.leader);
        Ok(successor.map(|it| it.peer.name.clone()).unwrap_or_default())
    }
}

impl Server {
    /// Finds the peer whose `field`, which `what` names, is `value`. A node name stands for its ID.
    fn find_peer(
        &self,
        what: &str,
        value: &str,
        field: fn(&Peer) -> String,
    ) -> Result<Peer, MethodError> {
        let status = self.raft.status();
        let peer = status.servers.iter().find(|it| {
            field(it).eq_ignore_ascii_case(value) || what == "id" && it.peer.name == value
        });
        peer.cloned().ok_or_else(|| {
            let value = quote_truncated(value);
            MethodError::InvalidAs500(format!(
                "{what} {value} was not found in the Raft configuration"
            ))
        })
    }

    async fn remove_peer(&self, peer: &Peer, force: bool) -> Result<(), MethodError> {
        let (name, contacts) = (&peer.peer.name, self.raft.contacts());
        let is_alive = |it: &Peer| {
            it.id == self.raft.id() || contacts.get(&it.id).is_some_and(|it| it.responsive)
        };
        let status = self.raft.status();
        let others = status.servers.iter().filter(|it| it.voter && it.id != peer.id);
        let (alive, dead): (Vec<_>, Vec<_>) = others.partition(|it| is_alive(it));
        let refusal = if alive.is_empty() && dead.is_empty() {
            "Need at least one voter in configuration".to_owned()
        } else if alive.len() <= dead.len() {
            format!("without {name}, the voters that are alive would not be a majority")
        } else if is_alive(peer) && !force {
            format!(
                "{name} is alive, and would be added again: run `herald leave` there, or pass -force"
            )
        } else {
            let removed =
                self.raft.change_membership(MembershipChange::Remove([peer.id].into())).await;
            removed.map_err(|error| MethodError::InvalidAs500(error.to_string()))?;
            tracing::warn!("servers: {name} is removed on request");
            return Ok(());
        };
        Err(MethodError::InvalidAs500(refusal))
    }
}

impl Api {
    /// Returns why this agent should not leave: it is a voter, and the others would have no quorum.
    pub async fn objection_to_leave(&self) -> Option<String> {
        let server = self.server().ok()?;
        let (status, own_id, lan) =
            (server.raft.status(), server.raft.id(), &server.membership.as_ref()?.lan);
        let voters = || status.servers.iter().filter(|it| it.voter);
        voters().find(|it| it.id == own_id)?;
        // Gossip lists a server as alive for several seconds after its death, so ask each one.
        let members = lan.members();
        let responds = async |peer: &Peer| {
            let mut alive = members.iter().filter(|it| it.status == MemberStatus::Alive);
            match alive.find(|it| tags::node_id(it).map(ServerId::from) == Some(peer.id)) {
                Some(member) => lan.responds_to_ping(member).await,
                None => false,
            }
        };
        let (mut alive, mut dead) = (Vec::new(), Vec::new());
        let others = voters().filter(|it| it.id != own_id).collect_vec();
        if others.is_empty() && status.servers.len() > 1 {
            let reason = "this is the only voter, and the other servers cannot take over; add servers until three vote, or pass -force";
            return Some(reason.to_owned());
        }
        for peer in others {
            if responds(peer).await {
                alive.push(peer);
            } else {
                dead.push(peer);
            }
        }
        (!dead.is_empty() && alive.len() <= dead.len()).then(|| {
            format!(
                "without this server, {} of {} voters would be alive, which is no quorum; bring back or \
                 remove {} first, or pass -force",
                alive.len(),
                alive.len() + dead.len(),
                dead.iter().map(|it| &it.peer.name).join(", ")
            )
        })
    }
}
