use std::net::SocketAddr;
use std::sync::Arc;

use async_trait::async_trait;
use tokio::sync::{oneshot, watch};

use herald_base::conn_limit::shares::Share;
use herald_base::metrics::Metrics;
use herald_base::task::Tasks;
use herald_store::catalog::{Deregistration, Operation};
use herald_store::{Command, open_server, stored};
use herald_types::{Consistency, Index};

use super::*;
use crate::peer::Asks;
use crate::proposer::ForwardInbox;
use crate::status::Status;
use crate::{self as raft, FreshError, Identity, Raft};

/// Records the target and size of each batch, and never responds.
struct Silent(mpsc::Sender<(ServerId, usize)>);

#[async_trait]
impl Asks for Silent {
    async fn propose(
        &self,
        leader: ServerId,
        _: SocketAddr,
        commands: Vec<Bytes>,
    ) -> Result<Vec<Result<Outcome, ProposeError>>, AskError> {
        self.0.try_send((leader, commands.len())).unwrap();
        std::future::pending().await
    }

    async fn read_index(
        &self,
        _: ServerId,
        _: SocketAddr,
        _: Consistency,
    ) -> Result<Result<Index, FreshError>, AskError> {
        std::future::pending().await
    }

    async fn is_in_cluster(&self, _: SocketAddr) -> std::io::Result<bool> {
        std::future::pending().await
    }

    async fn identify(&self, _: ServerId, _: SocketAddr) -> std::io::Result<Identity> {
        std::future::pending().await
    }
}

fn following(leader: u128) -> Arc<Status> {
    Arc::new(Status {
        leader: Some(ServerId(leader)),
        leader_address: Some(([127, 0, 0, 1], 8300).into()),
        ..Status::default()
    })
}

async fn alone(tasks: &Tasks) -> Raft {
    raft::alone(open_server().0, &Metrics::new(), tasks).await
}

fn command() -> Bytes {
    let gone = "gone".parse().unwrap();
    stored::encode(&Command::new(
        0,
        vec![Operation::Deregister(Deregistration::Node(gone))],
    ))
}

fn queued() -> (
    QueuedCommand,
    oneshot::Receiver<Result<Outcome, SubmitError>>,
) {
    let (answer, outcome) = oneshot::channel();
    let caller = Caller {
        leader_only: false,
        answer: Some(answer),
        sent: false,
    };
    let command = command();
    let reservation = Share::new(0).try_hold(0).unwrap().into();
    (
        QueuedCommand {
            command,
            reservation,
            caller,
        },
        outcome,
    )
}

#[tokio::test]
async fn what_comes_meanwhile_goes_together_and_to_the_next_leader_at_once() {
    let tasks = Tasks::new();
    let raft = alone(&tasks).await;
    // Given a leader with the maximum number of batches in flight.
    let mut core = raft.node.core.clone();
    let (asked, mut batches) = mpsc::channel(THERE_MAX + 1);
    core.asks = Arc::new(Silent(asked));
    core.status = watch::channel(following(2)).0;
    let status = core.status.clone();
    let (queue, waiting) = mpsc::channel(64);
    let (_porter, brought) = mpsc::channel(1);
    let told = async {
        let mut outcomes = Vec::new();
        let mut push = async || {
            let (queued, outcome) = queued();
            outcomes.push(outcome);
            assert!(queue.send(queued).await.is_ok());
        };
        for _ in 0..THERE_MAX {
            push().await;
            assert_eq!(batches.recv().await, Some((ServerId(2), 1)));
        }
        // When more commands arrive, they wait.
        for _ in 0..3 {
            push().await;
        }
        for _ in 0..10 {
            tokio::task::yield_now().await;
        }
        assert!(batches.try_recv().is_err());
        // Then a new leader gets them, although the first has not responded.
        status.send_replace(following(3));
        assert_eq!(batches.recv().await, Some((ServerId(3), 3)));
    };
    tokio::select! {
        () = Sender::new(core, 512).run(waiting, brought) => panic!("it has ended"),
        () = told => {}
    }
    assert!(tasks.stop(Duration::from_secs(10)).await);
}

#[tokio::test]
async fn what_others_bring_is_not_brought_further() {
    let tasks = Tasks::new();
    let raft = alone(&tasks).await;
    let mut core = raft.node.core.clone();
    let (asked, mut batches) = mpsc::channel(1);
    core.asks = Arc::new(Silent(asked));
    core.status = watch::channel(following(2)).0;
    let (_queue, waiting) = mpsc::channel(1);
    let (porter, brought) = mpsc::channel(1);
    let porter = ForwardInbox {
        queue: porter,
        backlog: Share::new(1 << 20),
    };
    let results = tokio::select! {
        () = Sender::new(core, 512).run(waiting, brought) => panic!("it has ended"),
        results = porter.bring(vec![command(); 2]) => results,
    };
    assert_eq!(
        results,
        [Err(SubmitError::NotLeading), Err(SubmitError::NotLeading)]
    );
    assert!(batches.try_recv().is_err());
    assert!(tasks.stop(Duration::from_secs(10)).await);
}

#[tokio::test]
async fn everybody_gets_the_outcomes_of_their_own_commands() {
    let tasks = Tasks::new();
    let raft = alone(&tasks).await;
    let core = raft.node.core.clone();
    let (queue, waiting) = mpsc::channel(4);
    let (porter, brought) = mpsc::channel(1);
    let porter = ForwardInbox {
        queue: porter,
        backlog: Share::new(1 << 20),
    };
    let ((first, one), (second, two)) = (queued(), queued());
    assert!(queue.send(first).await.is_ok());
    assert!(queue.send(second).await.is_ok());
    let mut sender = std::pin::pin!(Sender::new(core, 512).run(waiting, brought));
    let told = async { tokio::join!(porter.bring(vec![command(); 3]), one, two) };
    let (theirs, one, two) = tokio::select! {
        () = &mut sender => panic!("it has ended"),
        told = told => told,
    };
    let ours = [one.unwrap(), two.unwrap()];
    let mut all: Vec<_> = ours.iter().chain(&theirs).cloned().collect();
    let index = |outcome: &Result<Outcome, SubmitError>| match outcome {
        Ok(Outcome::Applied { index, .. }) => index.0,
        other => panic!("{other:?}"),
    };
    // Each caller's commands are in order, and none is applied twice.
    assert!(index(&ours[0]) < index(&ours[1]));
    assert!(theirs.is_sorted_by_key(index));
    all.sort_by_key(index);
    assert_eq!(all.iter().map(index).collect::<Vec<_>>(), [2, 3, 4, 5, 6]);
    assert!(tasks.stop(Duration::from_secs(10)).await);
}
