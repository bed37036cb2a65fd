use std::net::SocketAddr;
use std::sync::Arc;

use async_trait::async_trait;
use tokio::sync::{oneshot, watch};
use tokio_util::task::TaskTracker;

use herald_runtime::conn_limit::quota::Quota;
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;
use herald_store::catalog::{Deregistration, Operation};
use herald_store::{Command, open_server, stored};
use herald_types::{Consistency, Index};

use super::*;
use crate::peer::PeerClient;
use crate::proposer::ForwardInbox;
use crate::status::Status;
use crate::{self as raft, FreshnessError, Identity, Raft};

/// More than any of these tests sends at once.
const MAX_BATCH_LENGTH: usize = 512;

/// Records the leader and the number of commands of each batch, and never responds.
struct SilentClient(mpsc::Sender<(ServerId, usize)>);

#[async_trait]
impl PeerClient for SilentClient {
    async fn propose(
        &self,
        leader: ServerId,
        _: SocketAddr,
        commands: Vec<Bytes>,
    ) -> Result<Vec<Result<Outcome, ProposeError>>, PeerError> {
        self.0.try_send((leader, commands.len())).unwrap();
        std::future::pending().await
    }

    async fn read_index(
        &self,
        _: ServerId,
        _: SocketAddr,
        _: Consistency,
    ) -> Result<Result<Index, FreshnessError>, PeerError> {
        std::future::pending().await
    }

    async fn admit(
        &self,
        _: ServerId,
        _: SocketAddr,
        _: crate::types::Admission,
    ) -> Result<(), PeerError> {
        std::future::pending().await
    }

    async fn check_in(&self, _: ServerId, _: SocketAddr) -> Result<(), PeerError> {
        std::future::pending().await
    }

    async fn is_in_cluster(&self, _: SocketAddr) -> std::io::Result<bool> {
        std::future::pending().await
    }

    async fn identify(&self, _: ServerId, _: SocketAddr) -> std::io::Result<Identity> {
        std::future::pending().await
    }
}

/// Returns the status of a follower whose leader has the ID `leader`.
fn follower_status(leader: u128) -> Arc<Status> {
    Arc::new(Status {
        leader: Some(ServerId(leader)),
        leader_address: Some(([127, 0, 0, 1], 8300).into()),
        ..Status::default()
    })
}

async fn start_raft(tasks: &Tasks) -> Raft {
    raft::start_single_node(open_server().0, &Metrics::new(), tasks).await
}

fn command() -> Bytes {
    let gone = "gone".parse().unwrap();
    stored::encode(&Command::new(0, vec![Operation::Deregister(Deregistration::Node(gone))]))
}

type PendingOutcome = oneshot::Receiver<Result<Outcome, SubmitError>>;

/// Adds a command to `queue`, and returns the receiver of its outcome.
async fn enqueue(queue: &mpsc::Sender<QueuedCommand>) -> PendingOutcome {
    let (responder, outcome) = oneshot::channel();
    let caller = Caller { leader_only: false, responder: Some(responder), sent: false };
    let command = command();
    // The reservation is empty, because these tests do not limit the memory of queued commands.
    let reservation = Quota::new(0).try_reserve(0).unwrap().into();
    assert!(queue.send(QueuedCommand { command, reservation, caller }).await.is_ok());
    outcome
}

fn forward_inbox(queue: mpsc::Sender<ForwardedBatch>) -> ForwardInbox {
    ForwardInbox { queue, backlog: Quota::new(1 << 20), in_flight: TaskTracker::new() }
}

#[tokio::test]
async fn waiting_commands_are_batched_and_sent_to_the_next_leader() {
    let tasks = Tasks::new();
    let raft = start_raft(&tasks).await;
    // Make the server look like a follower of server 2, which never responds.
    let mut core = raft.node.core.clone();
    let (recorder, mut batches) = mpsc::channel(MAX_REMOTE_BATCHES + 1);
    core.peer_client = Arc::new(SilentClient(recorder));
    core.status = watch::channel(follower_status(2)).0;
    let status = core.status.clone();
    let (queue, waiting) = mpsc::channel(64);
    let (_inbox, forwarded) = mpsc::channel(1);

    let scenario = async {
        // The batcher drops a command whose receiver is gone, so keep the receivers.
        let mut outcomes = Vec::new();
        // Send commands until the maximum number of batches is in flight to the leader.
        for _ in 0..MAX_REMOTE_BATCHES {
            outcomes.push(enqueue(&queue).await);
            assert_eq!(batches.recv().await, Some((ServerId(2), 1)));
        }

        // Further commands wait.
        for _ in 0..3 {
            outcomes.push(enqueue(&queue).await);
        }
        // Let the batcher run, so that it would send them if it could.
        for _ in 0..10 {
            tokio::task::yield_now().await;
        }
        assert!(batches.try_recv().is_err());

        // A new leader, server 3, gets the three waiting commands in one batch, although the old
        // leader has not responded.
        status.send_replace(follower_status(3));
        assert_eq!(batches.recv().await, Some((ServerId(3), 3)));
    };
    let run_batcher = Batcher::new(core, MAX_BATCH_LENGTH).run(waiting, forwarded);
    tokio::select! {
        () = run_batcher => panic!("the batcher exited"),
        () = scenario => {}
    }
    assert!(tasks.stop(Duration::from_secs(10)).await);
}

#[tokio::test]
async fn forwarded_commands_are_not_forwarded_again() {
    let tasks = Tasks::new();
    let raft = start_raft(&tasks).await;
    let mut core = raft.node.core.clone();
    let (recorder, mut batches) = mpsc::channel(1);
    core.peer_client = Arc::new(SilentClient(recorder));
    core.status = watch::channel(follower_status(2)).0;
    let (_queue, waiting) = mpsc::channel(1);
    let (inbox_queue, forwarded) = mpsc::channel(1);
    let inbox = forward_inbox(inbox_queue);

    let run_batcher = Batcher::new(core, MAX_BATCH_LENGTH).run(waiting, forwarded);
    let results = tokio::select! {
        () = run_batcher => panic!("the batcher exited"),
        results = inbox.submit(vec![command(); 2]) => results,
    };

    assert_eq!(results, [Err(SubmitError::NotLeader), Err(SubmitError::NotLeader)]);
    assert!(batches.try_recv().is_err());
    assert!(tasks.stop(Duration::from_secs(10)).await);
}

#[tokio::test]
async fn each_caller_gets_its_own_outcomes() {
    let tasks = Tasks::new();
    let raft = start_raft(&tasks).await;
    let core = raft.node.core.clone();
    let (queue, waiting) = mpsc::channel(4);
    let (inbox_queue, forwarded) = mpsc::channel(1);
    let inbox = forward_inbox(inbox_queue);
    let first = enqueue(&queue).await;
    let second = enqueue(&queue).await;

    let mut batcher = std::pin::pin!(Batcher::new(core, MAX_BATCH_LENGTH).run(waiting, forwarded));
    let scenario = async { tokio::join!(inbox.submit(vec![command(); 3]), first, second) };
    let (forwarded_outcomes, first_outcome, second_outcome) = tokio::select! {
        () = &mut batcher => panic!("the batcher exited"),
        outcomes = scenario => outcomes,
    };

    let local_outcomes = [first_outcome.unwrap(), second_outcome.unwrap()];
    let mut all: Vec<_> = local_outcomes.iter().chain(&forwarded_outcomes).cloned().collect();
    let index = |outcome: &Result<Outcome, SubmitError>| match outcome {
        Ok(Outcome::Applied { index, .. }) => index.0,
        other => panic!("{other:?}"),
    };
    // Each caller's commands are in order, and none is applied twice.
    assert!(index(&local_outcomes[0]) < index(&local_outcomes[1]));
    assert!(forwarded_outcomes.is_sorted_by_key(index));
    all.sort_by_key(index);
    // Indexes 0 and 1 are the bootstrap entry and the leader's blank entry.
    assert_eq!(all.iter().map(index).collect::<Vec<_>>(), [2, 3, 4, 5, 6]);
    assert!(tasks.stop(Duration::from_secs(10)).await);
}
