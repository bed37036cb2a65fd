//! Starts the DNS engine: the sockets, the UDP workers, the TCP servers and the slow path.

pub(crate) mod aliases;
pub(crate) mod config;
pub(crate) mod counters;
pub(crate) mod desk;
pub(crate) mod slow;
pub(crate) mod socket;
pub(crate) mod tcp;
pub(crate) mod udp;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::net::TcpListener;

use herald_base::clock;
use herald_base::metrics::Metrics;
use herald_base::task::Tasks;

use self::config::Config;
use self::counters::{Counters, Totals};
use self::desk::Desks;
use self::slow::{Help, Slow};
use self::socket::{BindError, Bound, Datagrams};
use self::udp::Worker;
use super::handler::{Handler, Handlers};
use crate::upstream::freshness::Freshness;

/// Maximum time that workers wait for the initial state before they start answering.
const FIRST_STATE: Duration = Duration::from_secs(1);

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
    workers: usize,
    counters: Arc<Counters>,
}

impl Handle {
    /// Returns the UDP and TCP listen addresses, in configuration order.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Returns the number of UDP worker threads.
    pub fn workers(&self) -> usize {
        self.workers
    }

    /// Returns the datagram totals by outcome.
    pub fn totals(&self) -> Totals {
        self.counters.totals()
    }
}

/// Binds the sockets and starts answering. `handlers` creates a handler for each worker, and more
/// for TCP. The slow path answers from `sources`. Must be called within a tokio runtime.
///
/// # Errors
/// [`StartError`] if an address cannot be bound or a thread cannot be spawned. A bind error names
/// the address and port.
pub fn start<H: Handler>(
    config: &Config,
    help: impl Into<Help>,
    handlers: impl Fn() -> H + Send + Sync + 'static,
    metrics: &Metrics,
    tasks: &Tasks,
) -> Result<Handle, StartError> {
    if config.addresses.is_empty() {
        return Err(StartError::NoAddress);
    }
    let workers = config.worker_count();
    let bound = socket::bind(config, workers)?;
    let addresses = bound.iter().map(|bound| bound.address).collect();
    let all = bound
        .iter()
        .flat_map(|bound| bound.datagrams.iter().cloned())
        .collect();
    let counters = Counters::new(workers, all, metrics);
    let handlers: Handlers<H> = Arc::new(handlers);
    let desks = Arc::new(Desks::new(Arc::clone(&handlers)));
    let memory = Arc::clone(&desks);
    let help: Help = help.into();
    let freshness = Arc::clone(&help.freshness);
    let slow = Slow::start(&config.slow, help, memory, Arc::clone(&counters), tasks);
    let stop = stop_flag(tasks);
    let runtime = tokio::runtime::Handle::current();
    for number in 0..workers {
        let worker = Worker {
            number,
            handlers: Arc::clone(&handlers),
            sockets: sockets_of(&bound, number),
            slow: slow.clone(),
            counters: Arc::clone(&counters),
            stop: Arc::clone(&stop),
        };
        let (config, runtime) = (config.clone(), runtime.clone());
        let first_state = first_state(Arc::clone(&freshness), tasks);
        tasks.spawn_thread(&format!("dns-{number}"), move || {
            runtime.block_on(first_state);
            worker.run(&config);
        })?;
    }
    let server = tcp::Server::new(
        config.tcp.clone(),
        desks,
        slow,
        Arc::clone(&counters),
        tasks,
    );
    for bound in bound {
        let listener = TcpListener::from_std(bound.listener)?;
        tasks.spawn(Arc::clone(&server).accept(listener, tasks.clone()));
    }
    Ok(Handle {
        addresses,
        workers,
        counters,
    })
}

/// Waits for the initial state, for at most [`FIRST_STATE`]. Meanwhile queries queue in the kernel,
/// which can hold more of them than the slow path.
fn first_state(freshness: Arc<Freshness>, tasks: &Tasks) -> impl Future<Output = ()> + use<> {
    let stopping = tasks.stopping();
    async move {
        tokio::select! {
            biased;
            () = stopping.cancelled() => {}
            () = freshness.loaded_by(clock::now() + FIRST_STATE) => {}
        }
    }
}

fn sockets_of(bound: &[Bound], worker: usize) -> Vec<Arc<Datagrams>> {
    bound
        .iter()
        .filter_map(|bound| bound.datagrams.get(worker))
        .cloned()
        .collect()
}

/// Returns a flag that is set when the tasks are stopped or their runtime is dropped. Workers check
/// it every few batches, because checking the token itself takes a lock.
fn stop_flag(tasks: &Tasks) -> Arc<AtomicBool> {
    struct Raise(Arc<AtomicBool>);
    impl Drop for Raise {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let flag = Arc::new(AtomicBool::new(false));
    let raise = Raise(Arc::clone(&flag));
    tasks.spawn(async move {
        let _raise = raise;
        std::future::pending::<()>().await;
    });
    flag
}

#[cfg(test)]
mod tests;
