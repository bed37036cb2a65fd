//! Starts the DNS engine, which consists of the sockets, the UDP workers, the TCP server and the
//! slow path. The slow path is a bounded pool of tasks for the queries that cannot be answered
//! quickly from memory.

pub(crate) mod aliases;
pub(crate) mod config;
pub(crate) mod handler_pool;
pub(crate) mod metrics;
pub(crate) mod rate_limit;
mod servfail;
pub(crate) mod slow_path;
pub(crate) mod socket;
pub(crate) mod tcp;
pub(crate) mod udp;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use herald_runtime::metrics::Metrics;
use herald_runtime::net::TcpListener;
use herald_runtime::task::Tasks;
use herald_runtime::{clock, simulation};
use tokio_util::sync::CancellationToken;

use self::config::Config;
use self::handler_pool::HandlerPool;
use self::metrics::{DatagramTotals, DnsMetrics};
use self::rate_limit::ResponseLimiter;
use self::slow_path::{SlowPath, SlowPathSources};
use self::socket::{BindError, BoundSockets, DnsSocket};
use self::udp::Worker;
use super::handler::{Handler, HandlerFactory};
use crate::answer::{Responder, Sources};
use crate::upstream::freshness::Freshness;

/// Maximum time that workers wait for the catalog to be loaded before they start answering.
const INITIAL_STATE_TIMEOUT: Duration = Duration::from_secs(1);

/// Why DNS failed to start. Nothing is listening afterwards.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// There is no address to listen on.
    #[error("no address to listen on for DNS")]
    NoAddress,
    /// An address or port is in use, or does not belong to this machine.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// A thread could not be spawned, or a listener could not be registered with the runtime.
    #[error("cannot start DNS: {0}")]
    System(#[from] io::Error),
}

/// A running engine, which stops with its [`Tasks`].
#[derive(Clone, Debug)]
pub struct Handle {
    addresses: Vec<SocketAddr>,
    tls_addresses: Vec<SocketAddr>,
    workers: usize,
    metrics: Arc<DnsMetrics>,
}

impl Handle {
    /// Returns the UDP and TCP listen addresses, in configuration order. If `0.0.0.0` is configured
    /// without any IPv6 address, `::` follows, provided that it could be bound.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Returns the listen addresses of DNS over TLS, in configuration order.
    pub fn tls_addresses(&self) -> &[SocketAddr] {
        &self.tls_addresses
    }

    /// Returns the number of UDP worker threads that serve each address.
    pub fn workers(&self) -> usize {
        self.workers
    }

    /// Counts `count` queries of type `qtype` that the kernel has answered with NOERROR.
    pub fn record_kernel_answers(&self, qtype: u16, count: u64) {
        self.metrics.kernel.record_answered(qtype, count);
    }

    /// Returns the datagram totals by outcome.
    pub fn totals(&self) -> DatagramTotals {
        self.metrics.totals()
    }
}

/// Like [`start`], with a [`Responder`] for `sources` as each handler.
///
/// This function is not generic, so the worker loop is compiled in this crate, together with the
/// responder, and not in the caller's crate.
///
/// # Errors
/// The same as [`start`].
pub fn start_responders(
    config: &Config,
    slow_path_sources: SlowPathSources,
    sources: Sources,
    metrics: &Metrics,
    tasks: &Tasks,
) -> Result<Handle, StartError> {
    let responders = move || Responder::new(sources.clone());
    start(config, slow_path_sources, responders, metrics, tasks)
}

/// Binds the sockets and starts answering. `handlers` is called to create a handler for each UDP
/// worker, and further ones for TCP and the slow path. The slow path answers from `sources`. Must
/// be called within a tokio runtime.
///
/// # Errors
/// [`StartError`] if an address cannot be bound or a thread cannot be spawned. A bind error names
/// the address and port.
pub fn start<H: Handler>(
    config: &Config,
    sources: impl Into<SlowPathSources>,
    handlers: impl Fn() -> H + Send + Sync + 'static,
    metrics: &Metrics,
    tasks: &Tasks,
) -> Result<Handle, StartError> {
    if config.addresses.is_empty() {
        return Err(StartError::NoAddress);
    }

    // Bind before spawning anything, so that a port conflict leaves nothing running.
    let workers = config.worker_count();
    // A worker is a thread that blocks in system calls. A simulated machine has neither, and serves
    // only TCP.
    let bound = if simulation::is_active() { Vec::new() } else { socket::bind(config, workers)? };
    let tls_listeners = socket::bind_tls(config)?;
    let addresses = bound.iter().map(|sockets| sockets.address).collect();
    let tls_addresses = tls_listeners.iter().map(|listener| listener.address).collect();
    let udp_sockets = bound.iter().flat_map(|sockets| &sockets.udp_sockets);
    let assignments = assign_sockets(&bound, workers);
    let dns_metrics = DnsMetrics::new(assignments.len(), udp_sockets.cloned().collect(), metrics);

    let handlers: HandlerFactory<H> = Arc::new(handlers);
    let handler_pool = Arc::new(HandlerPool::new(Arc::clone(&handlers)));
    let memory_source = Arc::clone(&handler_pool);
    let sources: SlowPathSources = sources.into();
    let limiter = Arc::new(ResponseLimiter::new(Arc::clone(&sources.settings)));
    let slow_path = SlowPath::start(
        &config.slow,
        sources,
        memory_source,
        Arc::clone(&limiter),
        &dns_metrics,
        tasks,
    );

    // Workers block in system calls on their own threads, so they poll a flag instead of awaiting
    // the cancellation token of `tasks`.
    let stop = stop_flag(tasks);
    for (index, sockets) in assignments.into_iter().enumerate() {
        let worker = Worker {
            index,
            handler_factory: Arc::clone(&handlers),
            sockets,
            slow_path: slow_path.clone(),
            limiter: Arc::clone(&limiter),
            metrics: Arc::clone(&dns_metrics),
            runtime: tokio::runtime::Handle::current().metrics(),
            stop: Arc::clone(&stop),
        };
        spawn_worker(worker, config.clone(), tasks)?;
    }

    let server = tcp::Server::new(&config.tcp, handler_pool, slow_path, &dns_metrics, tasks);
    // Pair each listener with its certificate, which plain TCP does not have.
    let plain = bound.into_iter().map(|sockets| (sockets.listener, None));
    let encrypted = tls_listeners.into_iter().map(|listener| (listener.socket, config.tls.clone()));
    for (socket, tls) in plain.chain(encrypted) {
        let listener = TcpListener::from_std(socket)?;
        tasks.spawn(Arc::clone(&server).accept(listener, tls, tasks.clone()));
    }
    if simulation::is_active() {
        for ip in &config.addresses {
            let listener = TcpListener::bind(SocketAddr::new(*ip, config.port), |_| {})?;
            tasks.spawn(Arc::clone(&server).accept(listener, None, tasks.clone()));
        }
    }
    Ok(Handle { addresses, tls_addresses, workers, metrics: dns_metrics })
}

/// Starts a thread that waits for the initial state, that is, until the catalog is loaded, and then
/// runs `worker`.
fn spawn_worker<H: Handler>(worker: Worker<H>, config: Config, tasks: &Tasks) -> io::Result<()> {
    let runtime = tokio::runtime::Handle::current();
    let freshness = Arc::clone(&worker.slow_path.sources().freshness);
    let initial_state = wait_for_initial_state(freshness, tasks.stopping());
    let name = format!("dns-{}", worker.index);
    tasks.spawn_thread(&name, move || {
        runtime.block_on(initial_state);
        worker.run(&config);
    })
}

/// Waits until the catalog is loaded, for at most [`INITIAL_STATE_TIMEOUT`] or until the agent
/// stops. Meanwhile queries queue in the kernel, which can hold more of them than the slow path.
async fn wait_for_initial_state(freshness: Arc<Freshness>, stopping: CancellationToken) {
    let loaded = freshness.wait_until_loaded(clock::now() + INITIAL_STATE_TIMEOUT);
    stopping.run_until_cancelled(loaded).await;
}

/// Returns the sockets of each worker thread.
///
/// A worker with one socket blocks in the receive call. With two, it must poll, and a query that
/// arrives alone takes 29% more instructions. So if all addresses are wildcards, such as `0.0.0.0`
/// and `::`, each gets `workers` threads of its own. Otherwise each of `workers` threads serves all
/// addresses.
fn assign_sockets(bound: &[BoundSockets], workers: usize) -> Vec<Vec<Arc<DnsSocket>>> {
    let are_wildcards = bound.iter().all(|sockets| sockets.address.ip().is_unspecified());
    let addresses_per_worker = if are_wildcards { 1 } else { bound.len() };
    let mut assignments = Vec::new();
    for group in bound.chunks(addresses_per_worker) {
        for worker in 0..workers {
            let sockets = group.iter().filter_map(|address| address.udp_sockets.get(worker));
            assignments.push(sockets.cloned().collect());
        }
    }
    assignments
}

/// Returns a flag that is set when the tasks are stopped or their runtime is dropped. Workers check
/// it every few batches of datagrams. They do not check the cancellation token, because that takes
/// a lock.
fn stop_flag(tasks: &Tasks) -> Arc<AtomicBool> {
    struct SetOnDrop(Arc<AtomicBool>);
    impl Drop for SetOnDrop {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    let flag = Arc::new(AtomicBool::new(false));
    let guard = SetOnDrop(Arc::clone(&flag));
    // The task never finishes by itself; cancelling or dropping it runs the guard.
    tasks.spawn(async move {
        let _guard = guard;
        std::future::pending::<()>().await;
    });
    flag
}

#[cfg(test)]
mod tests;
