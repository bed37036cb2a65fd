//! The log's writer thread. It writes all queued changes as one batch with one fsync, then
//! acknowledges them. An in-memory log acknowledges immediately.
//!
//! On ENOSPC the queued changes wait for space. openraft sees only a slow disk, and
//! [`LogStatus::DiskFull`] makes a leader transfer leadership to another server.
//!
//! Any other failed write closes the log, because it is unknown whether the write is durable, and
//! openraft cannot continue. All waiters get the error, the files are closed, and the status
//! becomes [`LogStatus::Failed`]. The log can then be reopened, and still has everything that was
//! acknowledged.
//!
//! **Invariant**: changes reach the disk in the order in which they were accepted.
//! **Invariant**: nothing is acknowledged before it is durable.
//!
//! This file is long because the queue and the thread that drains it share one lock and its
//! invariants.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use openraft::storage::IOFlushed;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot, watch};

use herald_runtime::retry::FailureLog;
use herald_runtime::{clock, fs, simulation};

use super::disk::Disk;
use super::metadata::{LogChange, MetadataUpdate};
use super::record::approximate_size;
use super::segments::EntryRange;
use super::status::{LogStatus, is_disk_full};
use super::window::Window;
use super::write_times::WriteTimes;
use crate::types::{Entry, LogId, Types};

/// Maximum entries queued for the disk. Further appends wait.
const MAX_QUEUED_ENTRIES: usize = 65_536;
/// Maximum bytes queued for the disk, unless a single append is larger.
const MAX_QUEUED_BYTES: usize = 64 << 20;
/// Minimum interval between writes of the commit index to the segments. A separate, unsynced file
/// (the commit file) gets every new commit index immediately.
const COMMIT_WRITE_DELAY: Duration = Duration::from_millis(100);
/// How long changes are still accepted after the agent starts to shut down.
const SHUTDOWN_GRACE: Duration = Duration::from_millis(500);
/// How often a full disk is checked for free space.
const SPACE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Free space required before writing resumes on a full disk, in addition to twice the queued
/// bytes.
const MIN_FREE_BYTES: u64 = 8 << 20;

/// How long the log must have been idle after a purge before it is shrunk (see `Disk::shrink`). The
/// delay spares a busy log, whose writes would have to wait for the shrinking.
const SHRINK_AFTER_IDLE: Duration = Duration::from_secs(2);

/// The waiter to notify when a change is durable.
pub(super) enum Waiter {
    /// No notification is needed.
    Nobody,
    /// openraft's callback.
    Flushed(IOFlushed<Types>),
    /// A caller waiting on a channel.
    Durable(oneshot::Sender<io::Result<()>>),
}

impl Waiter {
    fn notify(self, result: io::Result<()>) {
        match self {
            Self::Nobody => {}
            Self::Flushed(callback) => callback.io_completed(result),
            // The caller may have been cancelled.
            Self::Durable(sender) => drop(sender.send(result)),
        }
    }
}

/// The result of [`Shared::find`].
pub(super) struct FoundEntries {
    /// The location of the entries at the start of the range that are only on disk, if any.
    pub(super) on_disk: Option<EntryRange>,
    /// The entries after those, from memory.
    pub(super) recent: Vec<Entry>,
}

/// The state that the log's users share with the writing thread.
pub(super) struct Shared {
    state: Mutex<State>,
    work_available: Notify,
    capacity_available: Notify,
    /// `None` for an in-memory log, which has no writer thread.
    disk: Option<Disk>,
    status: watch::Sender<LogStatus>,
    write_times: Mutex<WriteTimes>,
}

type Guard<'a> = MutexGuard<'a, State>;

struct State {
    /// The in-memory state of the log: its bounds, its metadata and its most recent entries.
    window: Window,
    queue: Queue,
    /// When the commit index first changed after it was last written to the segments. `None` if the
    /// segments have the current one.
    commit_dirty_since: Option<Instant>,
    /// When the log is to be shrunk, unless another batch is written first.
    shrink_at: Option<Instant>,
    /// The log was closed, or its last handle dropped.
    closing: bool,
    /// When the shutdown grace period ends.
    shutdown_deadline: Option<Instant>,
    /// Why changes are no longer accepted; `None` while the log is open.
    close_reason: Option<Arc<str>>,
}

/// The changes waiting to be written.
#[derive(Default)]
struct Queue {
    changes: Vec<LogChange>,
    waiters: Vec<Waiter>,
    entries: usize,
    bytes: usize,
    /// The lowest index that the changes append or truncate. From this index on, the disk is
    /// outdated, so the entries must stay in memory.
    lowest_index: Option<u64>,
}

/// What the writer does next.
enum Step {
    Write(Queue),
    Shrink,
    /// Waits for changes, at most until this time.
    Wait(Option<Instant>),
    Close,
}

impl Shared {
    /// Creates the shared state for a log that was just opened.
    pub(super) fn new(window: Window, disk: Option<Disk>) -> Self {
        let state = State {
            window,
            queue: Queue::default(),
            commit_dirty_since: None,
            shrink_at: None,
            closing: false,
            shutdown_deadline: None,
            close_reason: None,
        };
        Self {
            state: Mutex::new(state),
            work_available: Notify::new(),
            capacity_available: Notify::new(),
            disk,
            status: watch::Sender::new(LogStatus::Open),
            write_times: Mutex::default(),
        }
    }

    /// Subscribes to the log's status.
    pub(super) fn subscribe_status(&self) -> watch::Receiver<LogStatus> {
        self.status.subscribe()
    }

    /// Returns how long a write takes if the disk is slow, and otherwise `None`.
    pub(super) fn slow_write(&self) -> Option<Duration> {
        self.write_times.lock().slow_write(clock::monotonic())
    }

    /// Returns whether a write is in flight, or waits for space.
    pub(super) fn is_waiting_for_disk(&self) -> bool {
        self.write_times.lock().is_writing() || *self.status.borrow() == LogStatus::DiskFull
    }

    /// Runs a closure on the in-memory state of the log.
    pub(super) fn with_window<T>(&self, read: impl FnOnce(&Window) -> T) -> T {
        read(&self.state.lock().window)
    }

    /// Returns the entries of `range` that are in memory. If the range starts with entries that are
    /// only on disk, also returns where those are.
    ///
    /// # Errors
    /// Some entries are only on disk, and the file is closed.
    pub(super) fn find(&self, range: &Range<u64>, max_bytes: usize) -> io::Result<FoundEntries> {
        let state = self.state.lock();
        let lookup = state.window.find(range, max_bytes);
        // Locate the entries on disk while the lock is held, so that they and the entries from
        // memory come from the same state of the log.
        let on_disk = match &self.disk {
            Some(disk) if !lookup.on_disk.is_empty() => {
                Some(disk.entry_range(lookup.on_disk, max_bytes)?)
            }
            _ => None,
        };
        Ok(FoundEntries { on_disk, recent: lookup.recent })
    }

    /// Accepts entries, waiting until the queue has capacity for them.
    ///
    /// # Errors
    /// The indexes are not contiguous, or the log is closed. Nothing changed.
    pub(super) async fn append(&self, entries: Vec<Entry>, waiter: Waiter) -> io::Result<()> {
        let bytes = entries.iter().map(approximate_size).sum::<usize>();
        let mut state = self.lock_with_capacity(bytes).await?;

        // Check the whole batch first, so that an error leaves the window unchanged.
        ensure_contiguous(&entries)?;
        for entry in &entries {
            state.window.append(entry.clone()).map_err(|error| invalid_input(error.to_string()))?;
        }

        state.queue.bytes += bytes;
        state.queue.entries += entries.len();
        if let Some(first) = entries.first() {
            // This keeps the entries in memory until the batch that contains them is durable.
            state.queue.note_index(first.log_id.index);
        }
        self.push(state, LogChange::Append(entries), waiter);
        Ok(())
    }

    /// Runs `change` on the window, and queues the `LogChange` that it returns, if any.
    ///
    /// # Errors
    /// The log is closed. Nothing changed.
    pub(super) fn modify(
        &self,
        waiter: Waiter,
        change: impl FnOnce(&mut Window) -> Option<LogChange>,
    ) -> io::Result<()> {
        let mut state = self.state.lock();
        state.ensure_open()?;
        match change(&mut state.window) {
            Some(change) => {
                // The disk keeps the truncated entries until this change is written, so reads of
                // these indexes must be served from memory.
                if let LogChange::Truncate(from) = change {
                    state.queue.note_index(from);
                }
                self.push(state, change, waiter);
            }
            None => waiter.notify(Ok(())),
        }
        Ok(())
    }

    /// Updates a metadata value and waits until it is durable.
    ///
    /// # Errors
    /// The log is closed, or this write fails.
    pub(super) async fn set_metadata(&self, update: MetadataUpdate) -> io::Result<()> {
        let (sender, done) = oneshot::channel();
        self.modify(Waiter::Durable(sender), |window| {
            window.metadata.set(update.clone());
            Some(LogChange::Metadata(update))
        })?;
        done.await.unwrap_or_else(|_| Err(closed_error("it is closed")))
    }

    /// Records the commit index in memory and in the commit file. A later batch writes it to the
    /// segments.
    ///
    /// # Errors
    /// The log is closed. Nothing changed.
    pub(super) fn set_committed(&self, committed: LogId) -> io::Result<()> {
        // The commit file is written outside the lock, since the write is a system call.
        if let Some(disk) = &self.disk {
            disk.commit_file.write(&committed);
        }
        let mut state = self.state.lock();
        state.ensure_open()?;
        state.window.metadata.committed = Some(committed);
        // Only the first change starts the delay, so that steady commits cannot postpone the write.
        if self.disk.is_some() && state.commit_dirty_since.is_none() {
            state.commit_dirty_since = Some(clock::monotonic());
            self.work_available.notify_one();
        }
        Ok(())
    }

    /// Makes the next write start a new segment, if the last one is large.
    pub(super) fn request_segment(&self) {
        if let Some(disk) = &self.disk {
            disk.wants_segment.store(true, Ordering::Relaxed);
        }
    }

    /// Closes the files without notifying the writer, so that its next write fails.
    #[cfg(test)]
    pub(super) fn fail_next_write(&self) {
        self.disk.as_ref().expect("the log is on a disk").close();
    }

    /// Closes the log: queued changes are written, then the file is closed.
    pub(super) fn request_close(&self) {
        self.state.lock().closing = true;
        self.work_available.notify_one();
    }

    /// Starts the shutdown grace period, after which no changes are accepted.
    pub(super) fn begin_shutdown(&self) {
        self.state.lock().shutdown_deadline = Some(clock::monotonic() + SHUTDOWN_GRACE);
        self.work_available.notify_one();
    }

    /// Runs the writer loop until the log closes.
    pub(super) async fn run_writer(&self) {
        let Some(disk) = &self.disk else { return };
        let mut status = LogStatus::Closed;
        while let Some(queue) = self.next_batch(disk).await {
            if let Err(error) = self.write_batch(disk, &queue.changes, queue.required_space()).await
            {
                tracing::error!("the log accepts no more writes: {error}");
                status = LogStatus::Failed(error.to_string().into());
                // Close the file first, since a waiter may reopen it immediately.
                self.close(&error.to_string(), disk);
                queue.notify(&Err(error));
                break;
            }
            self.finish_batch();
            queue.notify(&Ok(()));
        }

        // After a failed write the log is already closed, and `close` keeps the first reason.
        self.close("the agent is shutting down", disk);
        // The status is published last, because subscribers may reopen the file as soon as they see
        // it.
        self.status.send_replace(status);
    }

    /// Runs `write`, and records how long it takes.
    async fn timed(&self, write: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        self.write_times.lock().begin(clock::monotonic());
        simulation::blocking_time().await;
        let written = write();
        self.write_times.lock().end(clock::monotonic());
        written
    }

    /// Writes a batch. If the disk is full, waits until `required_bytes` are free.
    async fn write_batch(
        &self,
        disk: &Disk,
        changes: &[LogChange],
        required_bytes: u64,
    ) -> io::Result<()> {
        let mut failure_log = FailureLog::default();
        loop {
            let error = match self.timed(|| disk.write(changes)).await {
                Ok(()) => {
                    failure_log.succeeded(|| {
                        tracing::info!("disk space is available again: the log accepts writes");
                        self.status.send_replace(LogStatus::Open);
                    });
                    return Ok(());
                }
                Err(error) if is_disk_full(&error) => error,
                Err(error) => return Err(error),
            };

            failure_log.failed(|| {
                tracing::error!(
                    "{error}: this server stores no more writes until disk space is freed; at least {} \
                     MiB must be free",
                    required_bytes >> 20
                );
                self.status.send_replace(LogStatus::DiskFull);
            });
            self.wait_for_space(disk, required_bytes, error).await?;
        }
    }

    /// Waits until the disk has enough free space.
    ///
    /// # Errors
    /// If the log is closed meanwhile, returns the original error, `full`.
    async fn wait_for_space(&self, disk: &Disk, bytes: u64, full: io::Error) -> io::Result<()> {
        loop {
            // A full disk must not block shutdown.
            if self.wait_for_close(SPACE_POLL_INTERVAL).await {
                return Err(full);
            }
            // If the free space is unknown, just try.
            let available = fs::disk_space(&disk.directory).map_or(u64::MAX, |space| space.free);
            if available >= bytes {
                return Ok(());
            }
        }
    }

    /// Waits for `timeout`, or until the log should close. Returns whether the log should close.
    async fn wait_for_close(&self, timeout: Duration) -> bool {
        let until = clock::monotonic() + timeout;
        loop {
            let now = clock::monotonic();
            if self.state.lock().should_close(now) {
                return true;
            }
            if now >= until {
                return false;
            }
            let shutdown_deadline = self.state.lock().shutdown_deadline;
            let wake_at = shutdown_deadline.map_or(until, |deadline| deadline.min(until));
            self.wait(Some(wake_at)).await;
        }
    }

    /// Waits for changes, and returns them. Returns `None` once the log should close and nothing is
    /// queued. Shrinks the log while it waits, if that is due.
    async fn next_batch(&self, disk: &Disk) -> Option<Queue> {
        loop {
            let step = self.state.lock().next_step(clock::monotonic());
            match step {
                Step::Write(batch) => {
                    // The queue is empty again, so blocked appends can continue.
                    self.capacity_available.notify_waiters();
                    return Some(batch);
                }
                Step::Close => return None,
                Step::Shrink => {
                    if let Err(error) = self.timed(|| disk.shrink()).await {
                        tracing::warn!("cannot shrink {}: {error}", disk.directory.display());
                    }
                }
                Step::Wait(deadline) => self.wait(deadline).await,
            }
        }
    }

    /// Waits until there may be work, or until `deadline`. `Notify` remembers a notification that
    /// has come since the caller looked at the state, so none is missed.
    async fn wait(&self, deadline: Option<Instant>) {
        let notified = self.work_available.notified();
        match deadline {
            Some(deadline) => drop(tokio::time::timeout_at(deadline.into(), notified).await),
            None => notified.await,
        }
    }

    /// Records that a batch is durable.
    fn finish_batch(&self) {
        let mut state = self.state.lock();
        // Everything is durable except what has been queued since this batch was taken.
        let first_not_durable = state.queue.lowest_index.unwrap_or(u64::MAX);
        state.window.set_durable(first_not_durable);
    }

    /// Stops accepting changes, closes the file and fails all waiters.
    fn close(&self, reason: &str, disk: &Disk) {
        let queue = {
            let mut state = self.state.lock();
            state.close_reason.get_or_insert_with(|| reason.into());
            std::mem::take(&mut state.queue)
        };
        disk.close();
        queue.notify(&Err(closed_error(reason)));
        // Appends that wait for capacity must wake to see the error.
        self.capacity_available.notify_waiters();
    }

    /// Waits until the queue has capacity for this many more bytes, and returns the lock.
    async fn lock_with_capacity(&self, bytes: usize) -> io::Result<Guard<'_>> {
        loop {
            // Register before checking, or a notification in between would be missed.
            let available = self.capacity_available.notified();
            // The block keeps the lock from being held across the await.
            {
                let state = self.state.lock();
                state.ensure_open()?;
                if state.queue.has_capacity(bytes) {
                    return Ok(state);
                }
            }
            available.await;
        }
    }

    /// Queues `change` and wakes the writer thread.
    fn push(&self, mut state: Guard<'_>, change: LogChange, waiter: Waiter) {
        // An in-memory log has nothing to write, so the change is complete.
        if self.disk.is_none() {
            // Reset what the caller has counted towards the queue.
            state.queue = Queue::default();
            drop(state);
            waiter.notify(Ok(()));
            return;
        }
        state.queue.changes.push(change);
        state.queue.waiters.push(waiter);
        drop(state);
        self.work_available.notify_one();
    }
}

impl State {
    fn ensure_open(&self) -> io::Result<()> {
        match &self.close_reason {
            Some(reason) => Err(closed_error(reason)),
            None => Ok(()),
        }
    }

    /// Returns whether the log should close once the queue is written.
    fn should_close(&self, now: Instant) -> bool {
        self.closing || self.shutdown_deadline.is_some_and(|deadline| deadline <= now)
    }

    /// Decides what the writer does next, and takes the queued changes if it is to write them.
    fn next_step(&mut self, now: Instant) -> Step {
        let should_close = self.should_close(now);
        let commit_deadline = self.commit_dirty_since.map(|since| since + COMMIT_WRITE_DELAY);
        // When closing, write the commit index without waiting for its delay.
        let commit_due = commit_deadline.is_some_and(|deadline| should_close || deadline <= now);
        if !self.queue.changes.is_empty() || commit_due {
            return Step::Write(self.take_batch(commit_due, now));
        }
        if should_close {
            return Step::Close;
        }
        if self.shrink_at.is_some_and(|deadline| deadline <= now) {
            self.shrink_at = None;
            return Step::Shrink;
        }

        let deadlines = [commit_deadline, self.shutdown_deadline, self.shrink_at];
        Step::Wait(deadlines.into_iter().flatten().min())
    }

    /// Takes the queued changes. If `commit_due` is set, also adds a write of the commit index.
    fn take_batch(&mut self, commit_due: bool, now: Instant) -> Queue {
        // A purge schedules the shrinking, and each later batch postpones it.
        let has_purge = self.queue.changes.iter().any(LogChange::is_purge);
        if has_purge || self.shrink_at.is_some() {
            self.shrink_at = Some(now + SHRINK_AFTER_IDLE);
        }

        let mut queue = std::mem::take(&mut self.queue);
        if commit_due && self.commit_dirty_since.is_some() {
            self.commit_dirty_since = None;
            if let Some(committed) = self.window.metadata.committed {
                let update = MetadataUpdate::Committed(committed);
                queue.changes.push(LogChange::Metadata(update));
            }
        }
        queue
    }
}

impl Queue {
    fn has_capacity(&self, bytes: usize) -> bool {
        // An empty queue accepts any size, or an oversized append would wait forever.
        if self.changes.is_empty() {
            return true;
        }
        self.entries < MAX_QUEUED_ENTRIES && self.bytes.saturating_add(bytes) <= MAX_QUEUED_BYTES
    }

    /// Returns the free space needed before a write of these changes is retried.
    fn required_space(&self) -> u64 {
        MIN_FREE_BYTES + 2 * self.bytes as u64
    }

    /// Records that a queued change appends or truncates at `index`.
    fn note_index(&mut self, index: u64) {
        self.lowest_index = Some(self.lowest_index.map_or(index, |lowest| lowest.min(index)));
    }

    fn notify(self, result: &io::Result<()>) {
        for waiter in self.waiters {
            waiter.notify(match result {
                Ok(()) => Ok(()),
                // `io::Error` is not `Clone`, so each waiter gets a copy of its kind and message.
                Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
            });
        }
    }
}

/// Fails unless the entries have consecutive indexes.
fn ensure_contiguous(entries: &[Entry]) -> io::Result<()> {
    for pair in entries.windows(2) {
        let index = pair[0].log_id.index;
        let next = pair[1].log_id.index;
        if index + 1 != next {
            return Err(invalid_input(format!("entry {next} comes after {index}")));
        }
    }
    Ok(())
}

fn invalid_input(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, message)
}

fn closed_error(reason: &str) -> io::Error {
    io::Error::other(format!("the log accepts no more writes: {reason}"))
}
