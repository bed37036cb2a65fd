//! Starts a server from its storage: first the state machine, then openraft, on its own thread.

use std::sync::Arc;
use std::time::Duration;

use openraft::RaftMetrics;
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;

use herald_runtime::metrics::Metrics;
use herald_runtime::task::{Tasks, thread_runtime};
use herald_store::Writer;

use super::monitor::MonitorGuard;
use super::storage::{Storage, log_error};
use super::{Node, admission, check_in, monitor, observe, reads, repair};
use crate::commit_times::CommitTimes;
use crate::core::timers::{self, Timers};
use crate::core::vote_guard::VoteGuard;
use crate::core::{Core, OpenRaft};
use crate::log_store::LogStore;
use crate::network::{self, Network};
use crate::problem::Problems;
use crate::proposer;
use crate::signals::Signals;
use crate::state_machine::{ApplyProgress, StateMachine, recover};
use crate::types::{ServerId, Types};
use crate::{AddressHints, Raft, StartError};

/// Maximum wait for openraft to shut down.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum wait, at the start, until openraft's metrics show the stored log.
const STARTUP_REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum threads for the blocking work of Raft's runtime.
const MAX_BLOCKING_THREADS: usize = 4;

/// A server that has started, with the thread that monitors it.
struct RunningServer {
    handle: Raft,
    monitor: MonitorGuard,
}

/// Starts Raft from `storage` on its own thread, applying commands through `writer`. On return, the
/// log has been applied up to the last known commit index.
///
/// # Errors
/// [`StartError`].
pub async fn start(
    storage: Storage,
    writer: Writer,
    hints: Arc<dyn AddressHints>,
    metrics: &Metrics,
    tasks: &Tasks,
) -> Result<Raft, StartError> {
    // Raft gets a runtime of its own, so that a busy main runtime cannot delay heartbeats.
    let mut runtime = thread_runtime();
    runtime.enable_io().thread_name("herald-raft-io").max_blocking_threads(MAX_BLOCKING_THREADS);

    let (ready, started) = oneshot::channel();
    let thread_metrics = metrics.clone();
    let thread_tasks = tasks.clone();
    let main = async move {
        let interval = storage.config.monitor_interval;
        // `open` runs on the new thread, so that openraft spawns its tasks on that thread's
        // runtime.
        let opened = open(storage, writer, hints, &thread_metrics, &thread_tasks).await;
        let server = opened.and_then(|handle| {
            let node = &handle.node;
            let monitor = monitor::start(&node.core, &node.log, interval, &thread_tasks)
                .map_err(StartError::Thread)?;
            Ok(RunningServer { handle, monitor })
        });

        let stopping = thread_tasks.stopping();
        drop(thread_metrics);
        drop(thread_tasks);
        run(server, ready, stopping).await;
    };
    tasks.spawn_on_thread("herald-raft", runtime, main).map_err(StartError::Thread)?;

    started.await.map_err(|_| StartError::ShuttingDown)?
}

/// Sends the result of the start to `ready`, then shuts openraft down once the agent stops or the
/// node is dropped.
async fn run(
    server: Result<RunningServer, StartError>,
    ready: oneshot::Sender<Result<Raft, StartError>>,
    stopping: CancellationToken,
) {
    let RunningServer { handle, monitor } = match server {
        Ok(server) => server,
        Err(error) => {
            drop(ready.send(Err(error)));
            return;
        }
    };

    let node = &handle.node;
    // Keep only these parts of the node. Holding the node itself would prevent it from ever being
    // dropped.
    let raft = node.core.openraft.clone();
    let log = node.log.clone();
    let node_dropped = node.shutdown_guard.token().clone();

    // If the caller is gone, the node is dropped here, which ends the wait below.
    drop(ready.send(Ok(handle)));
    tokio::select! {
        () = stopping.cancelled() => {}
        () = node_dropped.cancelled() => {}
    }

    drop(monitor);
    let shutdown = tokio::time::timeout(SHUTDOWN_TIMEOUT, raft.shutdown());
    if shutdown.await.is_err() {
        tracing::warn!("Raft did not shut down within {SHUTDOWN_TIMEOUT:?}");
    }
    // Close the log only after the shutdown, so that openraft's last writes are still accepted.
    log.close();
}

/// Restores the state from `storage`, then starts openraft and the tasks around it.
async fn open(
    storage: Storage,
    writer: Writer,
    hints: Arc<dyn AddressHints>,
    metrics: &Metrics,
    tasks: &Tasks,
) -> Result<Raft, StartError> {
    let Storage { config, mut log, snapshots, loaded } = storage;
    // The network presents the cluster id in each handshake. A new server learns it only later.
    let (cluster, cluster_id) = watch::channel(log.cluster_id());
    let tls = config.tls.clone();
    let network = Network::new(config.id, cluster_id, hints, tls, config.source, metrics, tasks);
    let peer_client = Arc::new(network.peer_client());

    let (writer, position) = recover(writer, loaded, &mut log).await.map_err(log_error)?;
    let problems = Problems::default();
    let progress = ApplyProgress::new(metrics, problems.clone());
    let machine = StateMachine::start(writer, position, snapshots.clone(), progress.clone(), tasks)
        .map_err(StartError::Thread)?;

    let signals = Signals { lease: log.lease(), ..Signals::default() };
    let raft_config = timers::config(config.multiplier, config.compaction);
    let network = network.with_signals(signals.clone());
    let raft = start_openraft(config.id, raft_config, network, &log, machine).await?;
    // A server that may be missing entries must not stand for election.
    raft.runtime_config().elect(log.is_complete() && !log.is_left_out());

    let core = Core {
        id: config.id,
        openraft: raft,
        peer_client,
        status: watch::channel(Arc::default()).0,
        applied: progress.applied.clone(),
        lease: log.lease(),
        timers: Timers::new(config.multiplier),
        hold_timeout: config.hold_timeout,
        write_timeout: config.queue_limits.deadline,
        leaving: Arc::default(),
        timestamp_rule: Arc::default(),
        log_status: log.subscribe_status(),
        problems,
        activity: progress.activity.clone(),
        stuck_since: watch::Sender::default(),
        callers: Arc::default(),
        vote_guard: Arc::new(VoteGuard::new(log.is_complete())),
        last_heard: Arc::default(),
    };
    observe::start(&core, progress, &log, metrics);

    let (proposer, inbox) = proposer::start(&config.queue_limits, core.clone(), metrics);
    let node = Node {
        reads: reads::ReadQueues::start(&core),
        core,
        inbox,
        log,
        cluster,
        peer: config.peer.clone(),
        snapshots,
        runtime: tokio::runtime::Handle::current(),
        membership_lock: Arc::default(),
        shutdown_guard: CancellationToken::new().drop_guard(),
    };
    start_background_tasks(&node, &signals).await;

    let node = Arc::new(node);
    Ok(Raft {
        status: node.core.status.subscribe(),
        handler: network::handler(config.id, Arc::<Node>::clone(&node), metrics, tasks),
        node,
        proposer: Arc::new(proposer),
        commit_times: CommitTimes::new(metrics),
    })
}

/// Spawns the tasks for admissions, check-ins and snapshot repair. If a recovery has left this
/// server out, stops openraft instead.
async fn start_background_tasks(node: &Node, signals: &Signals) {
    if node.log.is_left_out() {
        node.core.stand_down().await;
        return;
    }
    admission::start(&node.core, &node.log, signals);
    check_in::start(&node.core);
    repair::start(&node.core, &node.snapshots, signals);
}

/// Starts openraft, and waits until its metrics show the stored log. Without that wait, the status
/// would list no servers right after the start.
async fn start_openraft(
    id: ServerId,
    config: openraft::Config,
    network: Network,
    log: &LogStore,
    machine: StateMachine,
) -> Result<OpenRaft, StartError> {
    let last_index = log.last_log_id().map(|last| last.index);
    let config = Arc::new(config.validate().map_err(log_error)?);
    let raft = OpenRaft::new(id, config, network, log.clone(), machine).await.map_err(log_error)?;

    let wait = raft.wait(Some(STARTUP_REPORT_TIMEOUT));
    let reports_log = |metrics: &RaftMetrics<Types>| metrics.last_log_index >= last_index;
    wait.metrics(reports_log, "the stored log is reported").await.map_err(log_error)?;
    Ok(raft)
}
