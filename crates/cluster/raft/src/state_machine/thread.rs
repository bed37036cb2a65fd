//! The thread that runs the store's single writer, for all but the smallest batches.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use herald_runtime::clock;
use herald_runtime::task::{Tasks, thread_runtime};
use herald_store::{Command, Outcome, State, Writer};
use herald_types::Index;

use super::failure::{REMEDY, apply_guarded};
use super::recovery::decode;
use super::{ApplyProgress, activity};

/// Maximum length of a batch that is applied without the thread.
const MAX_INLINE_ENTRIES: usize = 8;
/// Maximum total size of the commands in a batch that is applied without the thread.
const MAX_INLINE_BYTES: usize = 16 << 10;

/// A committed log entry.
#[derive(Debug)]
pub(super) struct CommittedEntry {
    pub(super) index: Index,
    /// The encoded command; `None` for blank entries and membership entries.
    pub(super) command: Option<Bytes>,
}

/// One item per entry of a batch; `None` for an entry that has no command.
type Outcomes = Vec<Option<Outcome>>;

/// A request to the apply thread, with the channel for the reply.
#[derive(Debug)]
enum Request {
    Apply(Vec<CommittedEntry>, oneshot::Sender<io::Result<Outcomes>>),
    Install(Index, Box<State>, oneshot::Sender<io::Result<()>>),
    State(oneshot::Sender<Arc<State>>),
}

/// A handle to the thread, which exits when this is dropped.
#[derive(Debug)]
pub(super) struct ApplyThread {
    requests: mpsc::Sender<Request>,
    /// Shared with the thread, so that small batches can be applied without it. The lock is never
    /// contended, because the state machine awaits each request.
    pub(super) applier: Arc<Mutex<Applier>>,
}

fn thread_exited<E>(_: E) -> io::Error {
    io::Error::other("the apply thread has exited")
}

impl ApplyThread {
    /// Spawns the thread.
    ///
    /// # Errors
    /// The thread cannot be spawned.
    pub(super) fn start(
        writer: Writer,
        progress: ApplyProgress,
        tasks: &Tasks,
    ) -> io::Result<Self> {
        // The state machine awaits each request, so there is never more than one.
        let (requests, mut queue) = mpsc::channel(1);
        let applier = Arc::new(Mutex::new(Applier { writer, progress }));
        let shared = Arc::clone(&applier);
        tasks.spawn_on_thread("herald-apply", thread_runtime(), async move {
            while let Some(request) = queue.recv().await {
                shared.lock().handle(request);
            }
        })?;
        Ok(Self { requests, applier })
    }

    /// Applies and publishes a batch. Returns the outcome of each command.
    ///
    /// # Errors
    /// An entry cannot be applied; nothing of the batch is published.
    pub(super) async fn apply(&self, batch: Vec<CommittedEntry>) -> io::Result<Outcomes> {
        // Apply a small batch right here. Handing it to the thread and back would cost several
        // times as much as applying it.
        if is_small(&batch) {
            let commands = decode_all(&batch)?;
            if commands.iter().all(|(_, command)| command.is_quick()) {
                return self.applier.lock().apply(&batch, commands);
            }
        }
        self.call(|reply| Request::Apply(batch, reply)).await?
    }

    /// Replaces the whole state with `state`, from a snapshot that ends at log index `index`.
    ///
    /// # Errors
    /// The state is not newer than the current one.
    pub(super) async fn install(&self, index: Index, state: State) -> io::Result<()> {
        let state = Box::new(state);
        self.call(|reply| Request::Install(index, state, reply)).await?
    }

    /// Returns the applied state, or `None` if the thread has exited.
    pub(super) async fn state(&self) -> Option<Arc<State>> {
        self.call(Request::State).await.ok()
    }

    async fn call<T>(&self, request: impl FnOnce(oneshot::Sender<T>) -> Request) -> io::Result<T> {
        let (sender, reply) = oneshot::channel();
        self.requests.send(request(sender)).await.map_err(thread_exited)?;
        reply.await.map_err(thread_exited)
    }
}

/// Returns whether `batch` is small enough to be applied without the thread.
fn is_small(batch: &[CommittedEntry]) -> bool {
    if batch.len() > MAX_INLINE_ENTRIES {
        return false;
    }
    let commands = batch.iter().filter_map(|entry| entry.command.as_ref());
    let total_bytes: usize = commands.map(Bytes::len).sum();
    total_bytes <= MAX_INLINE_BYTES
}

/// Decodes the commands of a batch. All are decoded before any is applied, so that an unreadable
/// entry leaves nothing of its batch applied.
fn decode_all(batch: &[CommittedEntry]) -> io::Result<Vec<(Index, Command)>> {
    let mut commands = Vec::new();
    for entry in batch {
        if let Some(bytes) = &entry.command {
            commands.push((entry.index, decode(entry.index, bytes)?));
        }
    }
    Ok(commands)
}

/// The store's writer, and the progress that it reports after each batch.
#[derive(Debug)]
pub(super) struct Applier {
    writer: Writer,
    progress: ApplyProgress,
}

impl Applier {
    fn handle(&mut self, request: Request) {
        // Sending a reply fails if the caller has been cancelled, which is not an error.
        match request {
            Request::Apply(batch, reply) => {
                let outcomes = decode_all(&batch).and_then(|commands| self.apply(&batch, commands));
                drop(reply.send(outcomes));
            }
            Request::Install(index, state, reply) => drop(reply.send(self.install(index, *state))),
            Request::State(reply) => drop(reply.send(self.writer.state())),
        }
    }

    fn apply(
        &mut self,
        batch: &[CommittedEntry],
        commands: Vec<(Index, Command)>,
    ) -> io::Result<Outcomes> {
        let start = clock::monotonic();
        let last = batch.last().map(|entry| entry.index);
        // A restore may take minutes. Mark it, so that the monitor does not report the writer as
        // stuck.
        let is_restore = commands.iter().any(|(_, command)| command.is_restore());
        let _restoring = if is_restore {
            Some(self.progress.activity.begin(activity::Work::Restoring))
        } else {
            None
        };

        let outcomes = if commands.is_empty() {
            Vec::new()
        } else {
            apply_guarded(commands, |commands| self.writer.apply(commands))
                .map_err(|corrupt| fatal_error(corrupt.to_string()))?
        };
        self.progress.metrics.commands.inc_by(outcomes.len() as u64);
        let seconds = start.elapsed().as_secs_f64();
        self.progress.metrics.apply_seconds.observe(seconds);

        // Publish the index even if the last entry has no command, since a read may be waiting for
        // that index.
        if let Some(last) = last {
            self.publish(last);
        }

        // The writer sees only commands, so the other entries have no outcome.
        let mut command_outcomes = outcomes.into_iter();
        let mut entry_outcomes = Vec::with_capacity(batch.len());
        for entry in batch {
            let outcome = if entry.command.is_some() { command_outcomes.next() } else { None };
            entry_outcomes.push(outcome);
        }
        Ok(entry_outcomes)
    }

    fn install(&mut self, index: Index, state: State) -> io::Result<()> {
        // A state's `applied` is the index of its last command. If the snapshot adds only entries
        // without a command, the two states are equal, and there is nothing to install.
        if state.applied() > self.writer.applied() {
            self.writer.install(state).map_err(|corrupt| fatal_error(corrupt.to_string()))?;
        }
        self.publish(index);
        Ok(())
    }

    fn publish(&self, applied: Index) {
        self.progress.applied.send_replace(applied);
    }
}

/// Logs a fatal apply error with its remedy, and returns it.
pub(super) fn fatal_error(cause: String) -> io::Error {
    tracing::error!(
        "{cause}; this server accepts no more writes, but still serves reads from memory; {REMEDY}"
    );
    io::Error::other(cause)
}
