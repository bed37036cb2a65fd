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
    Voter {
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
    // A client agent cannot tell whether a remote datacenter's servers run herald or Consul.
    let is_remote = api.is_remote(context);
    // Servers that run Consul implement only the `Peers` lookup. `Voters` is herald's own.
    let addresses = if is_remote || api.may_reach_consul(context) {
        api.lookup::<Peers>(context).await?
    } else {
        api.lookup::<Voters>(context).await?
    };
    let servers = members.iter().filter_map(tags::Server::from_member);
    let servers: Vec<_> = servers.collect();
    let stopped_names = members.iter().filter(|member| {
        member.status == MemberStatus::Alive && member.tags.contains_key(tags::RAFT_STOPPED)
    });
    let stopped_names: Vec<_> = stopped_names.map(|member| &member.name).collect();
    let to_voter = |address: String| {
        let candidates = servers.iter().filter(|it| it.address.to_string() == address);
        // A renamed machine appears as two members; prefer the live one.
        let server = candidates.max_by_key(|it| it.status == MemberStatus::Alive);
        let raft_stopped = server.is_some_and(|it| stopped_names.contains(&&it.name));
        Voter {
            name: server.map_or(&address, |it| &it.name).clone(),
            is_leader: address == leader,
            is_alive: !raft_stopped
                && server.map_or(is_remote, |it| it.status == MemberStatus::Alive),
            raft_stopped,
            address,
        }
    };
    let mut voters: Vec<_> = addresses.into_iter().map(to_voter).collect();
    voters.sort_by(|left, right| left.name.cmp(&right.name));
    Ok(voters)
}
