//! Enables the history once every server supports it, and records each leadership in it.
//!
//! **Invariant**: no command is timestamped while any server in the cluster may be unable to read
//! timestamps.

use herald_base::task::Tasks;
use herald_raft::Raft;
use herald_store::history::KIND_LEAD;
use herald_store::{Operation, Reader};
use herald_types::NodeName;

use super::duty::{Duty, RETRY, propose};
use super::members::{Members, all_can_apply};

/// Makes this server timestamp commands while it leads, and record its leadership after each
/// election.
pub fn start_history(members: impl Members, reader: Reader, raft: &Raft, tasks: &Tasks) {
    raft.stamp_commands_if(move |status| {
        reader.state().history.count() > 0 || all_can_apply(KIND_LEAD, status, &members.members())
    });
    Announcer(raft.clone()).start(raft, tasks);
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
        propose(raft, Operation::Lead(name, status.term)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{id, peer, server, with};
    use herald_raft::{Server, Status};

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
        assert!(all_can_apply(KIND_LEAD, &status, &[new(1), new(2)]));
        assert!(!all_can_apply(KIND_LEAD, &status, &[new(1), server(2, 0)]));
        assert!(!all_can_apply(KIND_LEAD, &status, &[new(1), new(3)]));
        assert!(!all_can_apply(
            KIND_LEAD,
            &status,
            &[new(1), new(2), server(3, 0)]
        ));
        assert!(!all_can_apply(KIND_LEAD, &Status::default(), &[new(1)]));
    }
}
