//! The UDP workers. Each is a thread that receives a batch, answers its queries in place and sends
//! the answers.
//!
//! This module drives each query and applies load shedding. `mmsg` or `portable` moves the
//! datagrams, `load_shed` decides how long they may wait, and the [`Handler`] produces the answers.
//!
//! **Invariants**: in the steady state a query involves no allocation and no lock, and the worker
//! blocks only to wait for datagrams. Queries are shed only while the queue is standing; an
//! isolated late query is answered.

pub(crate) mod batch;
#[cfg(target_os = "linux")]
pub(crate) mod batched;
pub(crate) mod plain;
pub(crate) mod queue;

use std::io;
use std::os::fd::AsFd;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use herald_base::clock;

use self::batch::{Batch, Link, Slot, Wait};
use self::queue::Queue;
use super::config::Config;
use super::counters::{Count, Counters, Row};
use super::slow::{Return, Slow};
use super::socket::{Datagrams, WAIT_MAX};
use crate::handler::{Handler, Handlers, ReceivedQuery, Reply, Transport};
use crate::wire::question::HEADER_OCTETS;

/// Maximum number of batches read from one socket before serving the others and checking the stop
/// signal.
const TURN: usize = 16;

/// Longest plausible wait. A query that seems older was stamped before a clock change.
const WAIT_BELIEVED: Duration = Duration::from_secs(600);

/// A UDP worker before its thread starts.
pub(crate) struct Worker<H> {
    /// Its index among the workers.
    pub(crate) number: usize,
    /// Creates its handler.
    pub(crate) handlers: Handlers<H>,
    /// One socket per address.
    pub(crate) sockets: Vec<Arc<Datagrams>>,
    /// Takes the queries that memory cannot answer.
    pub(crate) slow: Slow,
    /// The engine's metrics.
    pub(crate) counters: Arc<Counters>,
    /// Set when the worker should stop.
    pub(crate) stop: Arc<AtomicBool>,
}

/// A socket with the worker's I/O and load shedding state for it.
struct Lane<L> {
    socket: Arc<Datagrams>,
    link: L,
    queue: Queue,
}

/// Progress through a batch, which survives a handler panic.
#[derive(Default)]
struct Progress {
    /// Number of slots processed.
    done: usize,
    /// How many of them were shed.
    shed: u64,
}

/// The state of a running worker.
struct Desk<'a, H> {
    handlers: Handlers<H>,
    handler: H,
    slow: Slow,
    row: &'a Row,
}

impl<H: Handler> Worker<H> {
    /// Answers queries until stopped, then drains the queued ones for at most [`WAIT_MAX`].
    pub(crate) fn run(self, config: &Config) {
        // Only Linux has per-thread priorities.
        #[cfg(target_os = "linux")]
        if let Err(error) = rustix::process::nice(-i32::from(config.worker_priority)) {
            tracing::debug!(%error, "cannot raise the priority of a DNS worker");
        }
        #[cfg(target_os = "linux")]
        if config.batching {
            return self.serve(config, self::batched::BatchSocket::new);
        }
        self.serve(config, self::plain::Plain::new);
    }

    fn serve<L: Link>(self, config: &Config, link: impl Fn(Arc<Datagrams>) -> L) {
        let Some(row) = self.counters.worker(self.number) else {
            return;
        };
        let mut desk = Desk {
            handler: (self.handlers)(),
            handlers: self.handlers,
            slow: self.slow,
            row,
        };
        let lane = |socket: &Arc<Datagrams>| Lane {
            link: link(Arc::clone(socket)),
            queue: Queue::new(
                config.queue_deadline,
                config.queue_target,
                config.receive_buffer_octets,
            ),
            socket: Arc::clone(socket),
        };
        let mut lanes: Vec<Lane<L>> = self.sockets.iter().map(lane).collect();
        let mut batch = Batch::new();
        let fds = self.sockets.iter().map(|socket| socket.socket().as_fd());
        let mut ready: Vec<_> = fds.map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
        let limit = PollTimeout::try_from(WAIT_MAX).unwrap_or(PollTimeout::ZERO);
        // A single socket can block in the receive itself.
        let first = if lanes.len() == 1 {
            Wait::First
        } else {
            Wait::No
        };
        while !self.stop.load(Ordering::Relaxed) {
            let mut idle = true;
            for lane in &mut lanes {
                idle &= desk.turn(lane, &mut batch, first) == 0;
            }
            if idle && first == Wait::No {
                // An error only means that the wait ended early.
                let _ = poll(&mut ready, limit);
            }
        }
        desk.drain(&mut lanes, &mut batch);
    }
}

impl<H: Handler> Desk<'_, H> {
    /// Serves one socket until it is empty or has had its share, and returns the number of batches.
    fn turn<L: Link>(&mut self, lane: &mut Lane<L>, batch: &mut Batch, first: Wait) -> usize {
        for done in 0..TURN {
            match lane.link.receive(batch, first) {
                Ok(()) => self.serve(lane, batch),
                Err(error) if is_empty(&error) => return done,
                Err(error) => {
                    // A bound UDP socket recovers from every known error, so back off and retry.
                    tracing::warn!(%error, "cannot receive DNS queries");
                    std::thread::sleep(WAIT_MAX);
                    return done;
                }
            }
        }
        TURN
    }

    fn drain<L: Link>(&mut self, lanes: &mut [Lane<L>], batch: &mut Batch) {
        let start = clock::monotonic();
        for lane in lanes {
            while clock::monotonic() - start < WAIT_MAX {
                if self.turn(lane, batch, Wait::No) == 0 {
                    break;
                }
            }
        }
    }

    /// Answers a received batch and sends the replies.
    fn serve<L: Link>(&mut self, lane: &mut Lane<L>, batch: &mut Batch) {
        let now = clock::since_epoch();
        forgive(batch, now);
        let oldest = batch.slots().first().map_or(now, |slot| slot.received);
        let verdict = lane.queue.observe(now, now.saturating_sub(oldest));
        self.row.batches.add(1);
        self.row.received.add(count(batch.slots().len()));
        let earliest = verdict.wait_max.map(|wait| now.saturating_sub(wait));
        let shed = self.answer_batch(&lane.socket, batch, earliest.unwrap_or_default());
        self.row.shed.add(shed);
        let end = clock::since_epoch();
        self.row.refused.add(lane.link.send(batch));
        for (slot, octets) in batch.each().filter(|(slot, _)| slot.reply > 0) {
            self.row
                .answer(octets, end.saturating_sub(slot.received), Count::add);
        }
        if let Some(octets) = verdict.resize
            && let Err(error) = lane.socket.resize(octets)
        {
            tracing::warn!(%error, octets, "cannot resize the queue of DNS queries");
        }
    }

    /// Answers the queries received since `earliest`, and returns how many older ones were shed.
    ///
    /// A handler panic loses only the current query. The rest of the batch goes to a new handler,
    /// because the old one's state may be corrupt.
    fn answer_batch(
        &mut self,
        socket: &Arc<Datagrams>,
        batch: &mut Batch,
        earliest: Duration,
    ) -> u64 {
        let mut progress = Progress::default();
        loop {
            let answer = AssertUnwindSafe(|| {
                self.answer_all(socket, batch, earliest, &mut progress);
            });
            if catch_unwind(answer).is_ok() {
                return progress.shed;
            }
            self.row.panics.add(1);
            self.row.dropped.add(1);
            tracing::error!("a DNS query was dropped: answering it panicked, which is a bug");
            self.handler = (self.handlers)();
        }
    }

    /// Answers the slots that `progress` has not reached yet.
    fn answer_all(
        &mut self,
        socket: &Arc<Datagrams>,
        batch: &mut Batch,
        earliest: Duration,
        progress: &mut Progress,
    ) {
        for (slot, buffer) in batch.each_mut().skip(progress.done) {
            // Advance first, so that a query that panics is not retried.
            progress.done += 1;
            if slot.received < earliest {
                progress.shed += 1;
            } else if slot.length < HEADER_OCTETS {
                self.row.dropped.add(1);
            } else {
                slot.reply = self.answer(socket, slot, buffer);
            }
        }
    }

    /// Answers one query, and returns the number of bytes to send, or 0.
    fn answer(&mut self, socket: &Arc<Datagrams>, slot: &Slot, buffer: &mut [u8]) -> usize {
        let received = ReceivedQuery {
            length: slot.length,
            transport: Transport::Udp,
            source: slot.source,
        };
        let reply = self.handler.handle(&received, buffer);
        self.row.asked(self.handler.asked(), Count::add);
        match reply {
            Reply::Send(octets) => octets,
            Reply::Drop => {
                self.row.dropped.add(1);
                0
            }
            Reply::Slow | Reply::Forward | Reply::Transfer | Reply::Alias { .. } => {
                self.row.slow.add(1);
                let to = || Return::Datagram(Arc::clone(socket), slot.local);
                self.slow.hand_over(reply, &received, buffer, to)
            }
        }
    }
}

/// Resets implausible timestamps to `now`. Costs a single check in the normal case.
fn forgive(batch: &mut Batch, now: Duration) {
    let is_false = |slot: &Slot| now.saturating_sub(slot.received) > WAIT_BELIEVED;
    if batch.slots().first().is_some_and(is_false) {
        for slot in batch.slots_mut().iter_mut().filter(|slot| is_false(slot)) {
            slot.received = now;
        }
    }
}

fn count(length: usize) -> u64 {
    u64::try_from(length).unwrap_or(u64::MAX)
}

fn is_empty(error: &io::Error) -> bool {
    use io::ErrorKind::{Interrupted, TimedOut, WouldBlock};
    matches!(error.kind(), WouldBlock | TimedOut | Interrupted)
}
