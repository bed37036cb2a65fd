//! Starts the history once every server can keep it, and enters each leadership into it.
//!
//! **Invariant**: no command gets a time while a server of the cluster may be unable to read one. A
//! server that gossip does not know counts as unable: just after a start, gossip knows nobody.

use std::time::Duration;

use rand::RngExt as _;

use super::duty::Duty;
use super::members::Members;
use crate::gossip::tags;
use crate::raft::{Raft, ServerId, Status};
use crate::store::history::KIND_LEAD;
use crate::store::{Command, Operation, Reader};
use crate::task::Tasks;
use crate::types::{Member, MemberStatus, NodeName, RequestContext};

/// Pause before the leader tries again to name itself.
const RETRY: Duration = Duration::from_secs(1);

/// Has this server put the time into commands while it leads, and name itself after each election.
pub fn start_history(members: impl Members, reader: Reader, raft: &Raft, tasks: &Tasks) {
    raft.stamp_commands_if(move |status| {
        reader.state().history.count() > 0 || all_keep_history(status, &members.members())
    });
    Announcer(raft.clone()).start(raft, tasks);
}

fn all_keep_history(status: &Status, members: &[Member]) -> bool {
    let servers = members.iter().filter_map(tags::Server::of);
    let servers = servers.filter(|it| it.is_herald() && it.status != MemberStatus::Left);
    let (able, older): (Vec<_>, Vec<_>) = servers.partition(|it| it.commands >= Some(KIND_LEAD));
    let is_able = |id| able.iter().any(|it| it.id.map(ServerId::from) == Some(id));
    // An older server that is not in the cluster yet, or no longer, would be taken in.
    older.is_empty() && status.is_initialized() && status.servers.iter().all(|it| is_able(it.id))
}

struct Announcer(Raft);

impl Duty for Announcer {
    async fn lead(&mut self) {
        while self.announce().await.is_none() {
            tokio::time::sleep(RETRY).await;
        }
    }
}

impl Announcer {
    async fn announce(&self) -> Option<()> {
        let (raft, status) = (&self.0, self.0.status());
        raft.stamps_commands().then_some(())?;
        let own = status.servers.iter().find(|it| it.id == raft.id())?;
        let name: NodeName = own.peer.name.parse().ok()?;
        let command = Command::new(rand::rng().random(), [Operation::Lead(name, status.term)]);
        let context = RequestContext {
            leader_only: true,
            ..RequestContext::default()
        };
        raft.propose(&context, command).await.ok().map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leader::fixture::{id, peer, server, with};
    use crate::raft::Server;

    #[test]
    fn the_history_waits_for_a_server_that_is_older_or_unknown() {
        let in_log = |number| Server {
            id: id(number),
            peer: peer(number),
            voter: number == 1,
        };
        let status = Status {
            servers: vec![in_log(1), in_log(2)],
            ..Status::default()
        };
        let new = |number| with(server(number, 0), "cmd", &KIND_LEAD.to_string());
        assert!(all_keep_history(&status, &[new(1), new(2)]));
        assert!(!all_keep_history(&status, &[new(1), server(2, 0)]));
        assert!(!all_keep_history(&status, &[new(1), new(3)]));
        assert!(!all_keep_history(&status, &[new(1), new(2), server(3, 0)]));
        assert!(!all_keep_history(&Status::default(), &[new(1)]));
    }
}
