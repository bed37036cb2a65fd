//! Enables the cluster's history of changes once every server supports it, and records each new
//! leader in it. The history is built from Raft commands that carry a timestamp, so enabling it
//! means that the leader starts to timestamp commands.
//!
//! **Invariant**: no command is timestamped while any server in the cluster may be unable to read
//! timestamps.

use herald_raft::Raft;
use herald_runtime::task::Tasks;
use herald_store::history::KIND_LEAD;
use herald_store::{Operation, Reader};
use herald_types::NodeName;

use super::duty::{Duty, RETRY_DELAY, propose};
use super::members::{MemberSource, all_can_apply};

/// Makes this server timestamp commands while it leads, and record its leadership after each
/// election.
pub fn start_history(members: impl MemberSource, reader: Reader, raft: &Raft, tasks: &Tasks) {
    raft.set_timestamp_rule(move |status| {
        // An existing history entry proves that all servers already supported timestamps.
        // Otherwise, all servers must support `KIND_LEAD`, the kind of operation that records a
        // leader. A server that supports this kind can also read timestamps.
        reader.state().history.count() > 0 || all_can_apply(KIND_LEAD, status, &members.members())
    });
    let announcer = Announcer { raft: raft.clone() };
    announcer.start(raft, tasks);
}

/// The duty that records this server's leadership in the history.
struct Announcer {
    raft: Raft,
}

impl Duty for Announcer {
    const NAME: &'static str = "leader-history";

    async fn lead(&mut self) {
        while !self.announce().await {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

impl Announcer {
    /// Records this server's leadership. Returns `false` if that must be retried, for example
    /// because timestamps are not enabled yet.
    async fn announce(&self) -> bool {
        let status = self.raft.status();
        if !self.raft.timestamps_enabled() {
            return false;
        }
        let local_id = self.raft.id();
        let Some(local_server) = status.servers.iter().find(|server| server.id == local_id) else {
            return false;
        };
        let Ok(name) = local_server.peer.name.parse::<NodeName>() else {
            return false;
        };
        propose(&self.raft, Operation::RecordLeader(name, status.term)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{id, peer, server, with_tag};
    use herald_raft::{Server, Status};
    use herald_types::Member;

    /// Returns the status of a cluster that consists of the servers 1 and 2.
    fn two_servers() -> Status {
        let in_log = |number| Server { id: id(number), peer: peer(number), voter: number == 1 };
        Status { servers: vec![in_log(1), in_log(2)], ..Status::default() }
    }

    /// Returns a server that can apply `KIND_LEAD`. The `cmd` tag advertises the newest operation
    /// kind that a server can apply.
    fn upgraded(number: u8) -> Member {
        with_tag(server(number, 0), "cmd", &KIND_LEAD.to_string())
    }

    /// Returns a server that can apply only kind 1.
    fn old(number: u8) -> Member {
        with_tag(server(number, 0), "cmd", "1")
    }

    #[test]
    fn history_waits_for_older_or_unknown_server() {
        let status = two_servers();

        assert!(all_can_apply(KIND_LEAD, &status, &[upgraded(1), upgraded(2)]));
        // Server 2 is not upgraded.
        assert!(!all_can_apply(KIND_LEAD, &status, &[upgraded(1), old(2)]));
        // Server 2 is in the cluster, but gossip does not list it.
        assert!(!all_can_apply(KIND_LEAD, &status, &[upgraded(1), upgraded(3)]));
        // An older server is about to be added to the cluster.
        assert!(!all_can_apply(KIND_LEAD, &status, &[upgraded(1), upgraded(2), old(3)]));
        // There is no cluster yet.
        assert!(!all_can_apply(KIND_LEAD, &Status::default(), &[upgraded(1)]));
    }

    /// Unlike `all_can_apply`, `newest_kind` limits ordinary writes, and any member can claim to be
    /// an old server.
    #[test]
    fn newest_kind_ignores_old_server_outside_the_cluster() {
        let status = two_servers();
        let newest = |members: &[_]| crate::newest_kind(&"dc1".parse().unwrap(), &status, members);

        assert_eq!(newest(&[upgraded(1), upgraded(2), old(3)]), KIND_LEAD);
        assert_eq!(newest(&[upgraded(1), old(2)]), 1);
    }
}
