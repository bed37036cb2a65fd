//! Starts a server from its storage: first the state machine, then openraft, on its own thread.

use std::sync::Arc;
use std::time::Duration;

use openraft::network::NetSnapshot;
use openraft::{RaftMetrics, RaftNetworkFactory};
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;

use herald_base::clock;
use herald_base::metrics::Metrics;
use herald_base::task::Tasks;
use herald_store::Writer;

use super::storage::{Storage, log_error};
use super::{Node, observe, reads};
use crate::core::timers::{self, Timers};
use crate::core::{Core, Library};
use crate::peer::Asks;
use crate::proposer;
use crate::snapshots::Image;
use crate::state_machine::{ApplyProgress, StateMachine, recover};
use crate::types::Types;
use crate::{Raft, StartError, network};

/// Maximum wait for openraft to shut down.
const END: Duration = Duration::from_secs(5);

/// Maximum wait for openraft to report the log that it has read.
const TELL: Duration = Duration::from_secs(10);

/// A network over which openraft can send entries, votes and snapshots.
pub(crate) trait Transport:
    RaftNetworkFactory<Types, Network: NetSnapshot<Types, SnapshotData = Image>>
{
}

impl<N: RaftNetworkFactory<Types, Network: NetSnapshot<Types, SnapshotData = Image>>> Transport
    for N
{
}

/// The transport, the client for requests to other servers, and the cluster id that both present.
type Wires<N> = (N, Arc<dyn Asks>, watch::Sender<Option<u128>>);

/// Starts the server on its own thread. On return, the log has been applied up to the last known
/// commit index.
///
/// # Errors
/// [`StartError`].
pub(crate) async fn start(
    storage: Storage,
    writer: Writer,
    wires: Wires<impl Transport>,
    metrics: &Metrics,
    tasks: &Tasks,
) -> Result<Raft, StartError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .thread_name("herald-raft-io")
        .max_blocking_threads(4)
        .build()
        .map_err(StartError::Thread)?;
    let (ready, started) = oneshot::channel();
    let (metrics, own_tasks) = (metrics.clone(), tasks.clone());
    let life = async move {
        let opened = open(storage, writer, wires, &metrics, &own_tasks).await;
        let stopping = own_tasks.stopping();
        drop((metrics, own_tasks));
        run(opened, ready, stopping).await;
    };
    tasks
        .spawn_thread("herald-raft", move || {
            runtime.block_on(life);
            runtime.shutdown_timeout(END);
        })
        .map_err(StartError::Thread)?;
    let gone = |_| StartError::Log("the log was not opened: the agent is shutting down".to_owned());
    started.await.map_err(gone)?
}

/// Reports the result of the start, then shuts openraft down once the agent stops or the node is
/// dropped.
async fn run(
    opened: Result<Raft, StartError>,
    ready: oneshot::Sender<Result<Raft, StartError>>,
    stopping: CancellationToken,
) {
    let Ok(Raft { node, .. }) = &opened else {
        return drop(ready.send(opened));
    };
    let (library, log) = (node.core.library.clone(), node.log.clone());
    let running = node.running.token().clone();
    // If the caller is gone, the node is dropped here, which ends the wait below.
    drop(ready.send(opened));
    tokio::select! {
        () = stopping.cancelled() => {}
        () = running.cancelled() => {}
    }
    if tokio::time::timeout(END, library.shutdown()).await.is_err() {
        tracing::warn!("Raft did not shut down within {END:?}");
    }
    log.end();
}

async fn open(
    storage: Storage,
    writer: Writer,
    (network, asks, cluster): Wires<impl Transport>,
    metrics: &Metrics,
    tasks: &Tasks,
) -> Result<Raft, StartError> {
    let Storage {
        config,
        mut log,
        recall,
        kept,
        loaded,
    } = storage;
    cluster.send_replace(log.cluster());
    let last = log.last();
    let recovered = recover(writer, loaded, &mut log).await;
    let (writer, position) = recovered.map_err(log_error)?;
    let told = ApplyProgress::new(metrics);
    let machine = StateMachine::start(writer, position, kept.clone(), told.clone(), tasks);
    let machine = machine.map_err(StartError::Thread)?;
    let library_config = timers::config(config.multiplier, config.compaction).validate();
    let library_config = Arc::new(library_config.map_err(log_error)?);
    let library = Library::new(config.id, library_config, network, log.clone(), machine);
    let library = library.await.map_err(log_error)?;
    // A server that may be missing entries must not stand for election.
    library.runtime_config().elect(recall.is_whole());
    // openraft reports the log only once it runs. Wait for that, or a caller would see no servers
    // right after the start.
    if let Some(last) = last {
        let wait = library.wait(Some(TELL));
        let told = |metrics: &RaftMetrics<Types>| metrics.last_log_index >= Some(last.index);
        let told = wait.metrics(told, "the stored log is reported");
        told.await.map_err(log_error)?;
    }
    let timers = Timers::new(config.multiplier);
    let core = Core {
        id: config.id,
        library,
        asks,
        status: watch::channel(Arc::default()).0,
        applied: told.applied.clone(),
        timers,
        hold: config.hold,
        deadline: config.bounds.deadline,
        leaving: Arc::default(),
        stamp_rule: Arc::default(),
        log: log.condition(),
        recall: Arc::new(recall),
        heard: Arc::default(),
    };
    observe::start(&core, told, metrics);
    let (proposer, porter) = proposer::start(&config.bounds, core.clone(), metrics);
    // Just before it stopped, this server may have promised a leader not to vote for another during
    // the lease.
    let promised = log.has_promised();
    let node = Node {
        reads: reads::Reads::start(&core),
        core,
        porter,
        log,
        cluster,
        peer: config.peer.clone(),
        kept,
        runtime: tokio::runtime::Handle::current(),
        changing: Arc::default(),
        votes_from: promised.then(|| clock::now() + timers.lease),
        running: CancellationToken::new().drop_guard(),
    };
    let node = Arc::new(node);
    Ok(Raft {
        status: node.core.status.subscribe(),
        handler: network::handler(config.id, Arc::<Node>::clone(&node), metrics, tasks),
        node,
        proposer,
    })
}
