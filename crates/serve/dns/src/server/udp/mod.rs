//! The UDP workers. Each is a thread that receives a batch of DNS queries, overwrites each query
//! with its answer, and sends the answers.
//!
//! This module takes each query through these steps, and applies load shedding: under overload, it
//! discards queries that have waited too long. The submodule `mmsg` or `portable` moves the
//! datagrams, `load_shed` decides how long they may wait, and the [`Handler`] produces the answers.
//!
//! **Invariants**: in the steady state a query involves no allocation and no lock, and the worker
//! blocks only to wait for datagrams. Queries are shed only while the socket's queue is
//! persistently backed up; an isolated late query is answered.

pub(crate) mod batch;
pub(crate) mod load_shed;
#[cfg(target_os = "linux")]
pub(crate) mod mmsg;
pub(crate) mod portable;

use std::io;
use std::os::fd::AsFd;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tokio::runtime::RuntimeMetrics;

use herald_dns_tap::{Producer, Sent};
use herald_runtime::clock;

use self::batch::{Batch, BatchIo, Slot, Wait};
use self::load_shed::LoadShedder;
use super::config::Config;
use super::metrics::{DnsMetrics, MetricsShard, ShardCounter};
use super::rate_limit::ResponseLimiter;
use super::slow_path::{ReplyTarget, SlowPath};
use super::socket::{DnsSocket, POLL_TIMEOUT};
use crate::handler::{Action, Handler, HandlerFactory, ReceivedQuery, Transport};
use crate::priority::{Load, PriorityPolicy, ThreadPriority, thread_cpu_time};
use crate::wire::question::HEADER_BYTES;

/// Maximum number of batches read from one socket before serving the others and checking the stop
/// signal.
const MAX_BATCHES_PER_POLL: usize = 16;

/// Longest plausible time in the queue. A query that seems older was timestamped before the system
/// clock was changed.
const MAX_PLAUSIBLE_WAIT: Duration = Duration::from_secs(600);

/// A UDP worker before its thread starts.
pub(crate) struct Worker<H> {
    /// Its index among the workers.
    pub(crate) index: usize,
    /// Creates its handler.
    pub(crate) handler_factory: HandlerFactory<H>,
    /// One socket per address.
    pub(crate) sockets: Vec<Arc<DnsSocket>>,
    /// Takes the queries that memory cannot answer, and answers them in a pool of tasks.
    pub(crate) slow_path: SlowPath,
    /// Limits the rate of answers to public networks.
    pub(crate) limiter: Arc<ResponseLimiter>,
    /// The engine's metrics.
    pub(crate) metrics: Arc<DnsMetrics>,
    /// The metrics of the runtime on which the rest of the agent runs. They show how busy the agent
    /// is.
    pub(crate) runtime: RuntimeMetrics,
    /// Set when the worker should stop.
    pub(crate) stop: Arc<AtomicBool>,
}

/// A socket with the worker's I/O and load shedding state for it.
struct WorkerSocket<L> {
    socket: Arc<DnsSocket>,
    io: L,
    shedder: LoadShedder,
}

/// Progress through a batch, which survives a handler panic.
#[derive(Default)]
struct Progress {
    /// Number of slots processed. A slot holds one datagram of the batch.
    done: usize,
    /// How many of them were shed.
    shed: u64,
}

/// The state of a running worker.
struct WorkerLoop<'a, H> {
    handler_factory: HandlerFactory<H>,
    handler: H,
    slow_path: SlowPath,
    limiter: Arc<ResponseLimiter>,
    /// This worker's own counters.
    shard: &'a MetricsShard,
    /// Passes the sent answers on to the tap, which feeds the query log and dnstap.
    tap: Producer,
}

impl<H: Handler> Worker<H> {
    /// Answers queries until stopped, then drains the queued ones for at most [`POLL_TIMEOUT`].
    pub(crate) fn run(self, config: &Config) {
        #[cfg(target_os = "linux")]
        if config.batching {
            return self.serve(config, self::mmsg::MmsgSocket::new);
        }
        self.serve(config, self::portable::PortableSocket::new);
    }

    fn serve<L: BatchIo>(self, config: &Config, make_io: impl Fn(Arc<DnsSocket>) -> L) {
        let Some(shard) = self.metrics.worker(self.index) else {
            return;
        };
        let mut worker = WorkerLoop {
            handler: (self.handler_factory)(),
            handler_factory: self.handler_factory,
            tap: self.slow_path.sources().tap.producer(),
            slow_path: self.slow_path,
            limiter: self.limiter,
            shard,
        };
        let mut entries = Vec::with_capacity(self.sockets.len());
        for socket in &self.sockets {
            let shedder = LoadShedder::new(
                config.queue_deadline,
                config.queue_target,
                config.receive_buffer_bytes,
            );
            let io = make_io(Arc::clone(socket));
            entries.push(WorkerSocket { socket: Arc::clone(socket), io, shedder });
        }
        let mut batch = Batch::new();

        let fds = self.sockets.iter().map(|socket| socket.socket().as_fd());
        let mut poll_fds: Vec<_> = fds.map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
        let poll_timeout = PollTimeout::try_from(POLL_TIMEOUT).unwrap_or(PollTimeout::ZERO);
        // With a single socket, the worker can block in the receive call, and needs no `poll`.
        let wait_mode = if entries.len() == 1 { Wait::First } else { Wait::No };

        // `policy` adapts this thread's priority to the load. `priority` is `None` if the thread
        // keeps its normal priority.
        let priority = ThreadPriority::raise(config.worker_priority, config.worker_realtime);
        let mut policy =
            PriorityPolicy::new(measure_load(clock::monotonic(), shard, &self.runtime));

        while !self.stop.load(Ordering::Relaxed) {
            if let Some(priority) = &priority {
                let now = clock::monotonic();
                if policy.is_due(now) {
                    let load = measure_load(now, shard, &self.runtime);
                    // A standing queue is one that never empties, which means overload.
                    let is_standing = entries.iter().any(|entry| entry.shedder.is_standing());
                    if let Some(level) = policy.update(load, is_standing) {
                        priority.set(level);
                    }
                }
            }

            let mut batches_served = 0;
            for entry in &mut entries {
                batches_served += worker.poll_socket(entry, &mut batch, wait_mode);
            }
            // With several sockets no receive blocks, so sleep in `poll` once all of them are
            // empty.
            if batches_served == 0 && wait_mode == Wait::No {
                // An error only means that the wait ended early.
                let _ = poll(&mut poll_fds, poll_timeout);
            }
        }

        worker.drain(&mut entries, &mut batch);
    }
}

impl<H: Handler> WorkerLoop<'_, H> {
    /// Serves one socket until it is empty or [`MAX_BATCHES_PER_POLL`] is reached. Returns the
    /// number of batches served.
    fn poll_socket<L: BatchIo>(
        &mut self,
        entry: &mut WorkerSocket<L>,
        batch: &mut Batch,
        wait_mode: Wait,
    ) -> usize {
        for batches_served in 0..MAX_BATCHES_PER_POLL {
            match entry.io.receive(batch, wait_mode) {
                Ok(()) => self.serve_batch(entry, batch),
                Err(error) if is_no_data(&error) => return batches_served,
                Err(error) => {
                    // A bound UDP socket recovers from every known error, so back off and retry.
                    tracing::warn!(%error, "cannot receive DNS queries");
                    std::thread::sleep(POLL_TIMEOUT);
                    return batches_served;
                }
            }
        }
        MAX_BATCHES_PER_POLL
    }

    /// Answers the queries that are still queued at shutdown.
    fn drain<L: BatchIo>(&mut self, entries: &mut [WorkerSocket<L>], batch: &mut Batch) {
        let start = clock::monotonic();
        // The time limit keeps a continuing flood from delaying shutdown.
        for entry in entries {
            while clock::monotonic() - start < POLL_TIMEOUT {
                if self.poll_socket(entry, batch, Wait::No) == 0 {
                    break;
                }
            }
        }
    }

    /// Answers a received batch and sends the replies.
    fn serve_batch<L: BatchIo>(&mut self, entry: &mut WorkerSocket<L>, batch: &mut Batch) {
        let now = clock::since_epoch();
        reset_implausible_timestamps(batch, now);
        // Datagrams are in arrival order, so the first has waited longest.
        let oldest = batch.slots().first().map_or(now, |slot| slot.received);
        let decision = entry.shedder.observe(now, now.saturating_sub(oldest));
        self.shard.batches.add(1);
        self.shard.received.add(to_u64(batch.slots().len()));

        let shed_before = match decision.max_wait {
            Some(max_wait) => now.saturating_sub(max_wait),
            // No query was received before the epoch, so none is shed.
            None => Duration::ZERO,
        };
        let shed = self.answer_batch(&entry.socket, batch, shed_before);
        self.shard.shed.add(shed);

        let answered_at = clock::since_epoch();
        let rejected = entry.io.send(batch);
        self.shard.send_errors.add(rejected);

        // Record after sending, which zeroes the length of each reply that the kernel rejected.
        // `tap` is `None` if nobody listens or no buffer is free. Otherwise it holds a lock on a
        // buffer until it is dropped.
        let mut tap = self.tap.batch();
        for (slot, bytes) in batch.entries().filter(|(slot, _)| slot.reply_length > 0) {
            let latency = answered_at.saturating_sub(slot.received);
            self.shard.record_answer(bytes, latency, ShardCounter::add);
            if let Some(tap) = &mut tap {
                let message = &bytes[..slot.reply_length];
                tap.record(
                    Sent { message, client: &slot.source, arrived: slot.received },
                    answered_at,
                );
            }
        }
        drop(tap);

        if let Some(bytes) = decision.resize
            && let Err(error) = entry.socket.set_receive_buffer(bytes)
        {
            tracing::warn!(%error, bytes, "cannot resize the queue of DNS queries");
        }
    }

    /// Sheds the queries that were received before the time `shed_before`, and answers the others.
    /// Returns how many were shed.
    ///
    /// A handler panic loses only the current query. The rest of the batch goes to a new handler,
    /// because the old one's state may be corrupt.
    fn answer_batch(
        &mut self,
        socket: &Arc<DnsSocket>,
        batch: &mut Batch,
        shed_before: Duration,
    ) -> u64 {
        let mut progress = Progress::default();
        loop {
            let answer = AssertUnwindSafe(|| {
                self.answer_remaining(socket, batch, shed_before, &mut progress);
            });
            if catch_unwind(answer).is_ok() {
                return progress.shed;
            }
            self.shard.panics.add(1);
            self.shard.dropped.add(1);
            tracing::error!("a DNS query was dropped: answering it panicked, which is a bug");
            self.handler = (self.handler_factory)();
        }
    }

    /// Answers the slots that `progress` has not reached yet.
    fn answer_remaining(
        &mut self,
        socket: &Arc<DnsSocket>,
        batch: &mut Batch,
        shed_before: Duration,
        progress: &mut Progress,
    ) {
        for (slot, buffer) in batch.entries_mut().skip(progress.done) {
            // Advance first, so that a query that panics is not retried.
            progress.done += 1;
            if slot.received < shed_before {
                progress.shed += 1;
            } else if slot.length < HEADER_BYTES {
                self.shard.dropped.add(1);
            } else {
                slot.reply_length = self.answer(socket, slot, buffer);
            }
        }
    }

    /// Answers one query, and returns the number of bytes to send. Returns 0 if the query gets no
    /// reply, or gets it later from the slow path.
    fn answer(&mut self, socket: &Arc<DnsSocket>, slot: &Slot, buffer: &mut [u8]) -> usize {
        let received =
            ReceivedQuery { length: slot.length, transport: Transport::Udp, source: slot.source };
        let handler_action = self.handler.handle(&received, buffer);
        let action = self.slow_path.sources().skip_if_cached(handler_action, &received, buffer);
        self.shard.record_query(self.handler.summary(), ShardCounter::add);

        match action {
            Action::Send(length) => {
                let answer = buffer.get_mut(..length).unwrap_or_default();
                match self.limiter.limit(slot.source.ip(), answer) {
                    Some(truncated_length) => {
                        self.shard.rate_limited.add(1);
                        truncated_length
                    }
                    None => length,
                }
            }
            Action::Drop => {
                self.shard.dropped.add(1);
                0
            }
            _ => {
                self.shard.slow.add(1);
                // The reply target is built lazily, so that a rejected query does not touch the
                // socket's reference count.
                let reply_to = || ReplyTarget::Datagram(Arc::clone(socket), slot.local);
                self.slow_path.submit(action, &received, buffer, reply_to).unwrap_or(0)
            }
        }
    }
}

/// Reads the load of the calling worker, which counts its queries in `shard`, and of the rest of
/// the agent.
fn measure_load(now: Instant, shard: &MetricsShard, runtime: &RuntimeMetrics) -> Load {
    Load {
        at: now,
        queries: shard.received.get(),
        worker_busy: thread_cpu_time(),
        agent_busy: (0..runtime.num_workers())
            .map(|thread| runtime.worker_total_busy_duration(thread))
            .sum(),
    }
}

/// Sets each timestamp that is older than `MAX_PLAUSIBLE_WAIT` to `now`. The first timestamp is the
/// oldest, so if it is plausible, the others are not checked.
fn reset_implausible_timestamps(batch: &mut Batch, now: Duration) {
    let is_implausible = |slot: &Slot| now.saturating_sub(slot.received) > MAX_PLAUSIBLE_WAIT;
    if batch.slots().first().is_some_and(is_implausible) {
        for slot in batch.slots_mut().iter_mut().filter(|slot| is_implausible(slot)) {
            slot.received = now;
        }
    }
}

fn to_u64(length: usize) -> u64 {
    u64::try_from(length).unwrap_or(u64::MAX)
}

fn is_no_data(error: &io::Error) -> bool {
    use io::ErrorKind::{Interrupted, TimedOut, WouldBlock};
    matches!(error.kind(), WouldBlock | TimedOut | Interrupted)
}
