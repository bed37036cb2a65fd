//! The messages, in MessagePack. A receiver ignores fields that it does not know.

use std::time::Duration;

use herald_acl::object::Digest;
use herald_api::methods::members::MemberRecord;
use herald_types::NodeId;
use herald_wire::{Blob, record};

/// The method with which the leader reads a server's roster.
pub const ROSTER: &str = "Status.Roster";

/// Interval between an agent's heartbeats.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
/// A server ends a stream on which it has received nothing for this long.
pub(crate) const SILENCE_TIMEOUT: Duration = Duration::from_secs(6);
/// How long after its last contact an agent fails.
pub(crate) const FAILURE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a server holds a call of [`ROSTER`] while nothing changes.
pub(crate) const ROSTER_WAIT: Duration = Duration::from_secs(1);

/// A hash of a node's name and ID. Anybody may read a roster, so it has no names.
pub(crate) type AgentKey = u64;

record! {
    /// The request with which an agent opens its stream. `Returning` says that its node has been in
    /// a catalog.
    Hello {
        "Datacenter" datacenter: String,
        "Token" token: String,
        "Node" node: String,
        "ID" id: String,
        "Returning" is_returning: bool,
    }

    /// The only message of an agent. With `Moving`, it ends the stream in favour of another server.
    Heartbeat {
        "Moving" is_moving: bool [rpc_omit_zero],
    }

    /// A message of a server. The first one has a status.
    Notice<'a> {
        "Status" status: Option<Status>,
        "Event" event: Option<Event<'a>>,
    }

    /// What an agent needs to know of the cluster.
    Status {
        "Servers" servers: Vec<MemberRecord>,
        // Rounded up to a power of two, so that it seldom changes.
        "Nodes" node_count: u64,
        // Whether the leader reads this server's roster.
        "Monitored" is_monitored: bool,
        // Changes whenever committed writes may have been lost: at a restore or a recovery.
        "Epoch" epoch: u64,
        // Whether the catalog has the agent's node.
        "Registered" is_registered: bool,
    }

    /// A user event of the LAN pool, with its Lamport time.
    Event<'a> {
        "Time" time: u64,
        "Name" name: String,
        "Payload" payload: Blob<'a>,
    }

    /// Asks for the roster once its version differs from `Version`.
    RosterRequest {
        "Version" version: u64,
    }

    /// A server's roster. The lists are empty if the version is the requested one.
    RosterReport {
        "Version" version: u64,
        "Connected" connected: Vec<AgentKey>,
        "Closed" closed: Vec<AgentKey>,
        "Silent" silent: Vec<AgentKey>,
    }
}

/// Returns the key of an agent. It depends on the name's spelling, as a token's rules do.
pub(crate) fn agent_key(name: &str, id: NodeId) -> AgentKey {
    let digest = Digest::of_bytes(format!("{id}{name}").as_bytes());
    u64::from_le_bytes(*digest.as_bytes().first_chunk().expect("a digest has 32 bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_depends_on_the_id_and_on_the_spelling_of_the_name() {
        let id = NodeId::from_u128(1);

        assert_ne!(agent_key("web", id), agent_key("WEB", id));
        assert_ne!(agent_key("web", id), agent_key("web", NodeId::from_u128(2)));
    }
}
