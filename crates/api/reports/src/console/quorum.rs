//! Reports which servers are voters and which of them are alive. Works without a leader.

use herald_api::methods::status::{Leader, Peers, Voters};
use herald_api::{Api, MethodError};
use herald_gossip::tags;
use herald_types::{Member, MemberStatus, RequestContext};
use herald_wire::record;

// In `record!`, each field starts with its name on the wire. `=> omit_zero` leaves a field out of
// the JSON if it is zero or empty.
record! {
    /// A voting server. If it is not a known gossip member, its address is used as its name.
    Voter: Deserialize {
        "Name" name: String,
        "Address" address: String,
        "Leader" is_leader: bool,
        "Alive" is_alive: bool,
        // Whether Raft has stopped on this server. Such a server is still a live gossip member, but
        // does not count as alive here because it cannot vote.
        "RaftStopped" raft_stopped: bool => omit_zero,
    }
}

/// Lists the voters in a server's Raft configuration, ordered by name, with their status in
/// this agent's `members`. Voters of a remote datacenter count as alive unless `members` says
/// otherwise.
///
/// # Errors
/// The lookup of the leader or of the voters failed.
pub async fn voters(
    api: &Api,
    context: &RequestContext,
    members: &[Member],
) -> Result<Vec<Voter>, MethodError> {
    let leader = api.lookup::<Leader>(context).await?;
    // A client agent cannot tell whether a remote datacenter's servers run herald or Consul, so
    // treat them as Consul's.
    let is_remote = api.is_remote(context);
    // Servers that run Consul implement only the `Peers` lookup. `Voters` is herald's own.
    let addresses = if is_remote || api.may_reach_consul(context) {
        api.lookup::<Peers>(context).await?
    } else {
        api.lookup::<Voters>(context).await?
    };

    let servers: Vec<_> = members.iter().filter_map(tags::Server::from_member).collect();
    let mut voters = Vec::new();
    for address in addresses {
        let is_leader = address == leader;
        // A renamed machine appears as two members; prefer the live one.
        let server = servers
            .iter()
            .filter(|server| server.address.to_string() == address)
            .max_by_key(|server| server.status == MemberStatus::Alive);
        let voter = if let Some(server) = server {
            let raft_stopped = has_raft_stopped(members, &server.name);
            let is_alive = server.status == MemberStatus::Alive && !raft_stopped;
            Voter { name: server.name.clone(), address, is_leader, is_alive, raft_stopped }
        } else {
            Voter {
                name: address.clone(),
                address,
                is_leader,
                // The servers of a remote datacenter need not be among `members`.
                is_alive: is_remote,
                raft_stopped: false,
            }
        };
        voters.push(voter);
    }
    voters.sort_by(|left, right| left.name.cmp(&right.name));
    Ok(voters)
}

/// Returns whether the live member with this name advertises that its Raft has stopped.
fn has_raft_stopped(members: &[Member], name: &str) -> bool {
    members.iter().any(|member| {
        member.name == name
            && member.status == MemberStatus::Alive
            && member.tags.contains_key(tags::RAFT_STOPPED)
    })
}
