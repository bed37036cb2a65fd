//! How an agent learns of the other agents: through gossip, or else from a server.

use std::sync::Arc;

use tokio::sync::{broadcast, watch};

use herald_gossip::membership::Membership;
use herald_gossip::pool::Pool;
use herald_gossip::serf::UserEvent;
use herald_presence::Presence;
use herald_types::{Member, MemberStatus};

/// An agent's source of members and events. Clones share it.
#[derive(Clone, Debug)]
pub(crate) enum Peers {
    /// The gossip pools. A server always has them.
    Gossip(Membership),
    /// The stream of a client agent with `gossip = false`.
    Servers(Arc<Presence>),
}

impl Peers {
    pub(crate) fn gossip(&self) -> Option<&Membership> {
        match self {
            Self::Gossip(membership) => Some(membership),
            Self::Servers(_) => None,
        }
    }

    pub(crate) fn lan(&self) -> Option<&Pool> {
        Some(&self.gossip()?.lan)
    }

    pub(crate) fn wan(&self) -> Option<&Pool> {
        self.gossip()?.wan.as_ref()
    }

    /// Returns this agent and the servers of its datacenter; with gossip, all of its LAN pool.
    pub(crate) fn members(&self) -> Arc<[Member]> {
        match self {
            Self::Gossip(membership) => membership.lan.members(),
            Self::Servers(presence) => presence.members(),
        }
    }

    pub(crate) fn members_changed(&self) -> watch::Receiver<u64> {
        match self {
            Self::Gossip(membership) => membership.lan.members_changed(),
            Self::Servers(presence) => presence.members_changed(),
        }
    }

    pub(crate) fn subscribe_events(&self) -> broadcast::Receiver<UserEvent> {
        match self {
            Self::Gossip(membership) => membership.lan.subscribe_events(),
            Self::Servers(presence) => presence.subscribe_events(),
        }
    }

    /// Estimates the number of agents in the datacenter.
    pub(crate) fn count(&self) -> usize {
        match self {
            Self::Gossip(membership) => {
                let members = membership.lan.members();
                members.iter().filter(|member| member.status == MemberStatus::Alive).count()
            }
            Self::Servers(presence) => presence.node_count(),
        }
    }
}
