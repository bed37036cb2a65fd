//! The log's writer thread. It batches all queued changes into one transaction with one fsync, then
//! acknowledges them. An in-memory log acknowledges immediately.
//!
//! On ENOSPC the queued changes wait for space: openraft sees only a slow disk, and
//! [`Condition::Full`] makes a leader hand over to another server. Any other failed write closes
//! the log, because its durability is unknown and neither the database nor openraft can continue.
//! All waiters get the error, the file is closed, and [`Condition::Failed`] tells the owner that it
//! can be reopened. Everything acknowledged is still there.
//!
//! **Invariant**: changes reach the disk in the order in which they were accepted.
//! **Invariant**: nothing is acknowledged before it is durable.

use std::io;
use std::ops::Range;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use openraft::storage::IOFlushed;
use tokio::sync::{Notify, oneshot, watch};

use herald_base::clock;

use super::condition::{Condition, is_exhausted, is_full, room};
use super::disk::{Change, Disk};
use super::facts::Fact;
use super::record::weight;
use super::view::View;
use super::window::Window;
use crate::lock;
use crate::types::{Entry, LogId, Types};

/// Maximum entries queued for the disk. Further appends wait.
const ENTRIES_MAX: usize = 65_536;
/// Maximum bytes queued for the disk, unless a single append is larger.
const OCTETS_MAX: usize = 64 << 20;
/// Minimum interval between writes of the commit index to the log. The commit file gets it
/// immediately.
const COMMITTED_DELAY: Duration = Duration::from_millis(100);
/// How long changes are still accepted after the agent starts to shut down.
const STOP_DELAY: Duration = Duration::from_millis(500);
/// How often a full disk is checked for free space.
const ROOM_INTERVAL: Duration = Duration::from_secs(1);
/// Free space required for recovery, in addition to twice the queued bytes.
const ROOM_OCTETS_MIN: u64 = 8 << 20;
/// A transaction may remove at least this many purged entries from the disk.
const REMOVE_MIN: usize = 4_096;

/// Who to notify when a change is durable.
pub(super) enum Waiter {
    /// No notification is needed.
    Nobody,
    /// openraft's callback.
    Flushed(IOFlushed<Types>),
    /// A caller waiting on a channel.
    Durable(oneshot::Sender<io::Result<()>>),
}

impl Waiter {
    fn tell(self, result: io::Result<()>) {
        match self {
            Self::Nobody => {}
            Self::Flushed(callback) => callback.io_completed(result),
            // The caller may have been cancelled.
            Self::Durable(caller) => drop(caller.send(result)),
        }
    }
}

/// Entries that are only on disk: a view of the file, and their indexes.
pub(super) type Older = (View, Range<u64>);

/// The state that the log's users share with the writing thread.
pub(super) struct Shared {
    state: Mutex<State>,
    work: Condvar,
    room: Notify,
    disk: Option<Disk>,
    condition: watch::Sender<Condition>,
}

type Guard<'a> = MutexGuard<'a, State>;

struct State {
    window: Window,
    queue: Queue,
    /// Since when the commit index has had an unwritten change.
    committed_since: Option<Instant>,
    /// Purged entries may still be on disk.
    removing: bool,
    /// The log was closed, or its last handle dropped.
    abandoned: bool,
    /// When the shutdown grace period ends.
    stop_by: Option<Instant>,
    /// Why changes are no longer accepted.
    end: Option<Arc<str>>,
}

/// The changes waiting to be written.
#[derive(Default)]
struct Queue {
    changes: Vec<Change>,
    waiters: Vec<Waiter>,
    entries: usize,
    octets: usize,
    /// The lowest index that the changes touch.
    lowest: Option<u64>,
}

impl Shared {
    /// Creates the shared state for a log that was just opened.
    pub(super) fn new(window: Window, disk: Option<Disk>) -> Self {
        let state = State {
            window,
            queue: Queue::default(),
            committed_since: None,
            // Entries purged just before the last shutdown may still be on disk.
            removing: disk.is_some(),
            abandoned: false,
            stop_by: None,
            end: None,
        };
        Self {
            state: Mutex::new(state),
            work: Condvar::new(),
            room: Notify::new(),
            disk,
            condition: watch::Sender::new(Condition::Open),
        }
    }

    /// Subscribes to the log's status.
    pub(super) fn condition(&self) -> watch::Receiver<Condition> {
        self.condition.subscribe()
    }

    /// Runs a closure on the in-memory state of the log.
    pub(super) fn look<T>(&self, look: impl FnOnce(&Window) -> T) -> T {
        look(&lock(&self.state).window)
    }

    /// Returns the in-memory entries of `range`, and a view of the file for any before them.
    ///
    /// # Errors
    /// Some entries are only on disk, and the file is closed.
    pub(super) fn find(
        &self,
        range: &Range<u64>,
        octets_max: usize,
    ) -> io::Result<(Vec<Entry>, Option<Older>)> {
        let state = lock(&self.state);
        let found = state.window.find(range, octets_max);
        // Open the view under the lock, so that it contains no change accepted later.
        let view = match &self.disk {
            Some(disk) if !found.old.is_empty() => Some((disk.view()?, found.old)),
            _ => None,
        };
        Ok((found.recent, view))
    }

    /// Accepts entries, waiting until the queue has capacity for them.
    ///
    /// # Errors
    /// The indexes are not contiguous, or the log is closed. Nothing changed.
    pub(super) async fn append(&self, entries: Vec<Entry>, waiter: Waiter) -> io::Result<()> {
        let octets = entries.iter().map(weight).sum::<usize>();
        let mut state = self.with_room(octets).await?;
        // Check the whole batch first, so that an error leaves the window unchanged.
        let indexes = entries.iter().map(|entry| entry.log_id.index);
        let mut following = indexes.clone().zip(indexes.skip(1));
        if let Some((index, next)) = following.find(|(index, next)| index + 1 != *next) {
            return Err(invalid(format!("entry {next} comes after {index}")));
        }
        for entry in &entries {
            let appended = state.window.append(entry.clone());
            appended.map_err(|error| invalid(error.to_string()))?;
        }
        state.queue.octets += octets;
        state.queue.entries += entries.len();
        if let Some(first) = entries.first() {
            state.queue.touch(first.log_id.index);
        }
        self.push(state, Change::Append(entries), waiter);
        Ok(())
    }

    /// Applies `change` to the window and queues the change that it returns, if any.
    ///
    /// # Errors
    /// The log is closed. Nothing changed.
    pub(super) fn change(
        &self,
        waiter: Waiter,
        change: impl FnOnce(&mut Window) -> Option<Change>,
    ) -> io::Result<()> {
        let mut state = lock(&self.state);
        state.usable()?;
        match change(&mut state.window) {
            Some(change) => {
                if let Change::Truncate(from) = change {
                    state.queue.touch(from);
                }
                self.push(state, change, waiter);
            }
            None => waiter.tell(Ok(())),
        }
        Ok(())
    }

    /// Updates a metadata value and waits until it is durable.
    ///
    /// # Errors
    /// The log is closed, or this write fails.
    pub(super) async fn set(&self, fact: Fact) -> io::Result<()> {
        let (caller, told) = oneshot::channel();
        self.change(Waiter::Durable(caller), |window| {
            window.facts.set(fact.clone());
            Some(Change::Fact(fact))
        })?;
        told.await.unwrap_or_else(|_| Err(ended("it is closed")))
    }

    /// Records the commit index. A later transaction writes it.
    ///
    /// # Errors
    /// The log is closed. Nothing changed.
    pub(super) fn set_committed(&self, position: LogId) -> io::Result<()> {
        if let Some(disk) = &self.disk {
            disk.committed.write(&position);
        }
        let mut state = lock(&self.state);
        state.usable()?;
        state.window.facts.set(Fact::Committed(position));
        if self.disk.is_some() && state.committed_since.is_none() {
            state.committed_since = Some(clock::monotonic());
            self.work.notify_one();
        }
        Ok(())
    }

    /// Closes the log: queued changes are written, then the file is closed.
    pub(super) fn abandon(&self) {
        lock(&self.state).abandoned = true;
        self.work.notify_one();
    }

    /// Starts the shutdown grace period, after which no changes are accepted.
    pub(super) fn stop(&self) {
        lock(&self.state).stop_by = Some(clock::monotonic() + STOP_DELAY);
        self.work.notify_one();
    }

    /// Runs the writer loop until the log closes.
    pub(super) fn write(&self) {
        let Some(disk) = &self.disk else { return };
        let mut condition = Condition::Closed;
        while let Some((queue, keep_from)) = self.next() {
            match self.write_batch(disk, &queue, keep_from) {
                Ok(more) => {
                    self.written(more);
                    queue.tell(&Ok(()));
                }
                Err(error) => {
                    tracing::error!("the log accepts no more writes: {error}");
                    condition = Condition::Failed(error.to_string().into());
                    // Close the file first, since a waiter may reopen it immediately.
                    self.end(&error.to_string(), disk);
                    queue.tell(&Err(error));
                    break;
                }
            }
        }
        self.end("the agent is shutting down", disk);
        self.condition.send_replace(condition);
    }

    /// Writes a batch, waiting for space if the disk is full. Returns whether purged entries remain
    /// on disk.
    fn write_batch(&self, disk: &Disk, queue: &Queue, keep_from: u64) -> io::Result<bool> {
        // Remove faster than entries are appended, so that the file stays bounded.
        let remove_max = REMOVE_MIN.max(queue.entries * 2);
        let mut waited = false;
        loop {
            let error = match disk.write(&queue.changes, keep_from, remove_max) {
                Ok(more) => {
                    if waited {
                        tracing::info!("disk space is available again: the log accepts writes");
                        self.condition.send_replace(Condition::Open);
                    }
                    return Ok(more);
                }
                Err(error) if is_full(&error) => error,
                Err(error) => return Err(error),
            };
            if !waited {
                tracing::error!(
                    "{error}: this server stores no more writes until disk space is freed; at least {} \
                     MiB must be free",
                    room_for(queue) >> 20
                );
                self.condition.send_replace(Condition::Full);
            }
            waited = true;
            self.wait_for_room(disk, room_for(queue), error)?;
        }
    }

    /// Waits until the disk has enough free space and the file has been reopened.
    ///
    /// # Errors
    /// The file cannot be reopened. If the log is closed meanwhile, returns the original error,
    /// `full`.
    fn wait_for_room(&self, disk: &Disk, octets: u64, full: io::Error) -> io::Result<()> {
        loop {
            if self.ends_within(ROOM_INTERVAL) {
                return Err(full);
            }
            // If the free space is unknown, just try.
            if room(&disk.path).is_ok_and(|room| room < octets) {
                continue;
            }
            match disk.reopen() {
                Err(error) if is_full(&error) || error.kind() == io::ErrorKind::ResourceBusy => {}
                Err(error) if is_exhausted(&error) => {}
                reopened => return reopened,
            }
        }
    }

    /// Waits for `time`, or until the log should close. Returns whether it should.
    fn ends_within(&self, time: Duration) -> bool {
        let until = clock::monotonic() + time;
        let mut state = lock(&self.state);
        loop {
            let now = clock::monotonic();
            if state.ends(now) || now >= until {
                return state.ends(now);
            }
            let next = state.stop_by.map_or(until, |at| at.min(until));
            state = self.wait(state, Some(next - now));
        }
    }

    /// Waits for changes and returns them with the first index to retain. Returns `None` once the
    /// log should close and nothing is queued.
    fn next(&self) -> Option<(Queue, u64)> {
        let mut state = lock(&self.state);
        loop {
            let now = clock::monotonic();
            let ends = state.ends(now);
            let committed_at = state.committed_since.map(|since| since + COMMITTED_DELAY);
            let due = committed_at.is_some_and(|at| ends || at <= now);
            if !state.queue.changes.is_empty() || due || (state.removing && !ends) {
                let batch = (state.take(due), state.window.first);
                drop(state);
                self.room.notify_waiters();
                return Some(batch);
            }
            if ends {
                return None;
            }
            let next = [committed_at, state.stop_by].into_iter().flatten().min();
            state = self.wait(state, next.map(|at| at.saturating_duration_since(now)));
        }
    }

    /// Releases the lock until there is work, or `limit` has passed.
    fn wait<'a>(&self, state: Guard<'a>, limit: Option<Duration>) -> Guard<'a> {
        let Some(limit) = limit else {
            let waited = self.work.wait(state);
            return waited.unwrap_or_else(PoisonError::into_inner);
        };
        let waited = self.work.wait_timeout(state, limit);
        waited.unwrap_or_else(PoisonError::into_inner).0
    }

    fn written(&self, more: bool) {
        let mut state = lock(&self.state);
        state.removing |= more;
        // Everything is durable except what has been queued since this batch was taken.
        let durable = state.queue.lowest.unwrap_or(u64::MAX);
        state.window.set_durable(durable);
    }

    /// Stops accepting changes, closes the file and fails all waiters.
    fn end(&self, reason: &str, disk: &Disk) {
        let queue = {
            let mut state = lock(&self.state);
            state.end.get_or_insert_with(|| reason.into());
            std::mem::take(&mut state.queue)
        };
        disk.close();
        queue.tell(&Err(ended(reason)));
        self.room.notify_waiters();
    }

    /// Waits until the queue has capacity for this many more bytes, and returns the lock.
    async fn with_room(&self, octets: usize) -> io::Result<Guard<'_>> {
        loop {
            // Register before checking, or a notification in between would be missed.
            let room = self.room.notified();
            {
                let state = lock(&self.state);
                state.usable()?;
                if state.queue.has_room(octets) {
                    return Ok(state);
                }
            }
            room.await;
        }
    }

    fn push(&self, mut state: Guard<'_>, change: Change, waiter: Waiter) {
        if self.disk.is_none() {
            state.queue = Queue::default();
            drop(state);
            waiter.tell(Ok(()));
            return;
        }
        state.queue.changes.push(change);
        state.queue.waiters.push(waiter);
        drop(state);
        self.work.notify_one();
    }
}

impl State {
    fn usable(&self) -> io::Result<()> {
        self.end
            .as_deref()
            .map_or(Ok(()), |reason| Err(ended(reason)))
    }

    /// Returns whether the log should close once the queue is written.
    fn ends(&self, now: Instant) -> bool {
        self.abandoned || self.stop_by.is_some_and(|at| at <= now)
    }

    /// Takes the queued changes, adding the commit index if it is `due`.
    fn take(&mut self, due: bool) -> Queue {
        self.removing = false;
        let mut queue = std::mem::take(&mut self.queue);
        if due
            && self.committed_since.take().is_some()
            && let Some(committed) = self.window.facts.committed
        {
            queue.changes.push(Change::Fact(Fact::Committed(committed)));
        }
        queue
    }
}

impl Queue {
    fn has_room(&self, octets: usize) -> bool {
        self.changes.is_empty()
            || (self.entries < ENTRIES_MAX && self.octets.saturating_add(octets) <= OCTETS_MAX)
    }

    fn touch(&mut self, index: u64) {
        self.lowest = Some(self.lowest.map_or(index, |lowest| lowest.min(index)));
    }

    fn tell(self, result: &io::Result<()>) {
        for waiter in self.waiters {
            waiter.tell(match result {
                Ok(()) => Ok(()),
                Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
            });
        }
    }
}

/// Returns the free space needed before `queue` is retried.
fn room_for(queue: &Queue) -> u64 {
    ROOM_OCTETS_MIN + 2 * queue.octets as u64
}

fn invalid(text: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, text)
}

fn ended(reason: &str) -> io::Error {
    io::Error::other(format!("the log accepts no more writes: {reason}"))
}
