use tokio::time::timeout;

use herald_runtime::task::Tasks;
use herald_store::catalog::{Deregistration, Operation};
use herald_store::{Reader, open_server};
use herald_types::{Index, NodeId};

use super::*;
use crate::status::Role;
use crate::{self as raft, Config, Raft};

/// Returns a command that deregisters a node that does not exist.
fn command() -> Command {
    Command::new(0, vec![Operation::Deregister(Deregistration::Node("gone".parse().unwrap()))])
}

async fn start_raft(tasks: &Tasks) -> (Raft, Reader) {
    let (writer, reader) = open_server();
    let raft = raft::start_single_node(writer, &Metrics::new(), tasks).await;
    (raft, reader)
}

/// Returns a proposer whose queue is never drained, and the receiver of that queue. Keep the
/// receiver, or the queue closes.
fn stalled_proposer(
    raft: &Raft,
    max_queue_length: usize,
) -> (Proposer, mpsc::Receiver<QueuedCommand>) {
    let (queue, queued) = mpsc::channel(max_queue_length + RESERVED_QUEUE_LENGTH);
    let proposer = Proposer {
        queue,
        max_queue_length,
        backlog: Quota::new(MAX_BACKLOG_BYTES),
        reserved_backlog: Quota::new(RESERVED_BACKLOG_BYTES),
        core: raft.node.core.clone(),
        metrics: ProposerMetrics::default(),
    };
    (proposer, queued)
}

#[tokio::test]
async fn commands_get_consecutive_indexes() {
    let tasks = Tasks::new();
    let (raft, reader) = start_raft(&tasks).await;

    // Index 0 is the bootstrap entry and index 1 is the leader's blank entry, so commands start at
    // 2.
    for index in (2..=4).map(Index) {
        let outcome = raft.propose(&RequestContext::default(), command()).await;
        assert_eq!(outcome, Ok(Outcome::applied(index)));
        assert_eq!(reader.applied(), index);
    }
    assert!(tasks.stop(Duration::from_secs(10)).await);
}

#[tokio::test]
async fn concurrent_commands_are_all_applied() {
    let tasks = Tasks::new();
    let (raft, reader) = start_raft(&tasks).await;
    let context = RequestContext::default();

    let proposed = (0..1_000).map(|_| raft.propose(&context, command()));
    let outcomes = futures_util::future::join_all(proposed).await;

    assert!(outcomes.iter().all(Result::is_ok));
    // The commands have the indexes 2 to 1,001.
    assert_eq!(reader.applied(), Index(1_001));
    assert!(tasks.stop(Duration::from_secs(10)).await);
}

#[tokio::test]
async fn propose_fails_after_shutdown() {
    let tasks = Tasks::new();
    let (raft, _reader) = start_raft(&tasks).await;
    assert!(tasks.stop(Duration::from_secs(10)).await);

    let outcome = raft.propose(&RequestContext::default(), command()).await;

    assert_eq!(outcome, Err(ProposeError::NoLeader));
}

#[tokio::test]
async fn threads_exit_when_the_last_handle_is_dropped() {
    let tasks = Tasks::new();
    let (raft, reader) = start_raft(&tasks).await;
    let mut status = raft.subscribe_status();

    drop(raft);

    let ended = async { while status.changed().await.is_ok() {} };
    assert!(timeout(Duration::from_secs(10), ended).await.is_ok());
    // The reader is still usable. No command was applied.
    assert_eq!(reader.applied(), Index(0));
}

#[tokio::test(start_paused = true)]
async fn full_queue_rejects_and_slow_queue_times_out() {
    let tasks = Tasks::new();
    let (raft, _reader) = start_raft(&tasks).await;
    let max_queue_length = 1;
    let (proposer, _queued) = stalled_proposer(&raft, max_queue_length);
    let limit = Duration::from_secs(3);
    let context = RequestContext { deadline: Some(limit), ..RequestContext::default() };

    let (waiting, rejected) =
        tokio::join!(proposer.propose(&context, command()), proposer.propose(&context, command()));

    assert_eq!(waiting, Err(ProposeError::Deadline { limit }));
    assert_eq!(rejected, Err(ProposeError::Busy { limit: max_queue_length }));
    assert_eq!(proposer.metrics.rejected.get(), 1);
    assert_eq!(proposer.metrics.timeouts.get(), 1);
}

#[tokio::test(start_paused = true)]
async fn backlog_counts_bytes_even_after_callers_time_out() {
    let tasks = Tasks::new();
    let (raft, _reader) = start_raft(&tasks).await;
    let (mut proposer, mut queued) = stalled_proposer(&raft, 100);
    // The backlog holds exactly two commands.
    proposer.backlog = Quota::new(2 * stored::encode(&command()).len());
    let context = RequestContext::default();
    let is_queued = async || {
        let outcome = proposer.propose(&context, command()).await;
        !matches!(outcome, Err(ProposeError::Backlog { .. }))
    };

    assert!(is_queued().await);
    assert!(is_queued().await);
    assert!(!is_queued().await);

    // Taking a command off the queue frees its share of the backlog.
    drop(queued.recv().await);
    assert!(is_queued().await);
}

#[tokio::test(start_paused = true)]
async fn own_command_is_queued_while_callers_fill_the_queue_and_the_backlog() {
    let tasks = Tasks::new();
    let (raft, _reader) = start_raft(&tasks).await;
    // One command fills both the queue and the backlog.
    let (mut proposer, queued) = stalled_proposer(&raft, 1);
    proposer.backlog = Quota::new(stored::encode(&command()).len());
    let caller = RequestContext::default();
    let first = proposer.propose(&caller, command()).await;
    assert!(matches!(first, Err(ProposeError::Deadline { .. })));
    let second = proposer.propose(&caller, command()).await;
    assert_eq!(second, Err(BACKLOG_FULL));

    let own = proposer.propose(&RequestContext::own(None), command()).await;

    // Nothing drains the queue, so a command that gets into it times out.
    assert!(matches!(own, Err(ProposeError::Deadline { .. })), "{own:?}");
    // The queue holds `first` and `own`.
    assert_eq!(queued.len(), 2);
}

#[tokio::test]
async fn command_that_cannot_be_applied_stops_writes_but_not_reads() {
    let tasks = Tasks::new();
    // The store has already applied index 7, so it cannot apply the first command, which gets index
    // 2.
    let (mut writer, reader) = open_server();
    writer.apply(vec![(Index(7), command())]).unwrap();
    let raft = raft::start_single_node(writer, &Metrics::new(), &tasks).await;
    let context = RequestContext::default();

    // The outcome is reported as unknown: the command is in the log, and another release might be
    // able to apply it.
    let outcome = raft.propose(&context, command()).await;
    assert!(matches!(outcome, Err(ProposeError::Deadline { .. })));

    let mut status = raft.subscribe_status();
    let stopped = status.wait_for(|status| status.role == Role::Stopped).await;
    assert_eq!(stopped.unwrap().leader, None);

    let outcome = raft.propose(&context, command()).await;
    assert_eq!(outcome, Err(ProposeError::NoLeader));
    assert_eq!(reader.state().applied(), Index(7));
    assert!(tasks.stop(Duration::from_secs(10)).await);
}

#[tokio::test]
async fn command_waits_for_a_leader_up_to_the_hold_timeout() {
    let tasks = Tasks::new();
    let (writer, _reader) = open_server();
    let mut config = Config::in_memory(NodeId::random(), "one", ([127, 0, 0, 1], 8300).into());
    config.hold_timeout = Duration::from_millis(300);
    let servers = [(config.id, config.peer.clone())].into();
    let metrics = Metrics::new();
    let storage = raft::Storage::open(config, &tasks).await.unwrap();
    let raft = raft::start(storage, writer, Arc::new(()), &metrics, &tasks).await.unwrap();
    let context = RequestContext::default();

    // The cluster is not bootstrapped yet, so there is no leader.
    let start = clock::monotonic();
    let outcome = raft.propose(&context, command()).await;
    assert_eq!(outcome, Err(ProposeError::NoLeader));
    assert!(start.elapsed() >= Duration::from_millis(300));

    // A command that is waiting succeeds once a leader is elected.
    let (outcome, bootstrapped) =
        tokio::join!(raft.propose(&context, command()), raft.bootstrap(servers));
    assert_eq!(bootstrapped, Ok(()));
    // Indexes 0 and 1 are the bootstrap entry and the leader's blank entry.
    assert_eq!(outcome, Ok(Outcome::applied(Index(2))));
    assert!(tasks.stop(Duration::from_secs(10)).await);
}

#[tokio::test]
async fn oversized_command_is_rejected_without_effect() {
    let tasks = Tasks::new();
    let (raft, reader) = start_raft(&tasks).await;
    let mut large = command();
    let operation = large.operations[0].clone();
    // Each operation takes more bytes than its node name, so this many exceed the limit.
    large.operations = vec![operation; MAX_COMMAND_BYTES / "gone".len()];
    let bytes = stored::encode(&large).len();
    let before = reader.applied();

    let outcome = raft.propose(&RequestContext::default(), large).await;

    let limit = MAX_COMMAND_BYTES;
    assert_eq!(outcome, Err(ProposeError::TooLarge { bytes, limit }));
    assert_eq!(reader.applied(), before);
    let outcome = raft.propose(&RequestContext::default(), command()).await;
    assert!(outcome.is_ok());
    assert!(tasks.stop(Duration::from_secs(10)).await);
}
