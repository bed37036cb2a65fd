//! The thread that owns the store's single writer.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};

use herald_base::clock;
use herald_base::task::Tasks;
use herald_store::{Outcome, State, Writer};
use herald_types::Index;

use super::ApplyProgress;
use super::recovery::decode;

/// A committed log entry.
#[derive(Debug)]
pub(super) struct CommittedEntry {
    pub(super) index: Index,
    /// The encoded command; `None` for blank entries and membership entries.
    pub(super) command: Option<Bytes>,
}

type Outcomes = Vec<Option<Outcome>>;

#[derive(Debug)]
enum Work {
    Apply(Vec<CommittedEntry>, oneshot::Sender<io::Result<Outcomes>>),
    Install(Index, Box<State>, oneshot::Sender<io::Result<()>>),
    State(oneshot::Sender<Arc<State>>),
}

/// A handle to the thread, which exits when this is dropped.
#[derive(Debug)]
pub(super) struct ApplyThread {
    work: mpsc::Sender<Work>,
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
        // The state machine awaits each piece of work, so there is never more than one.
        let (work, mut queue) = mpsc::channel(1);
        let mut applier = Applier { writer, progress };
        tasks.spawn_thread("herald-apply", move || {
            while let Some(work) = queue.blocking_recv() {
                applier.handle(work);
            }
        })?;
        Ok(Self { work })
    }

    /// Applies and publishes a batch. Returns the outcome of each command.
    ///
    /// # Errors
    /// An entry cannot be applied; nothing of the batch is published.
    pub(super) async fn apply(&self, batch: Vec<CommittedEntry>) -> io::Result<Outcomes> {
        self.call(|reply| Work::Apply(batch, reply)).await?
    }

    /// Replaces the whole state with `state`, from a snapshot that ends at log index `index`.
    ///
    /// # Errors
    /// The state is not newer than the current one.
    pub(super) async fn install(&self, index: Index, state: State) -> io::Result<()> {
        let state = Box::new(state);
        self.call(|reply| Work::Install(index, state, reply))
            .await?
    }

    /// Returns the applied state, or `None` if the thread has exited.
    pub(super) async fn state(&self) -> Option<Arc<State>> {
        self.call(Work::State).await.ok()
    }

    async fn call<T>(&self, work: impl FnOnce(oneshot::Sender<T>) -> Work) -> io::Result<T> {
        let (sender, reply) = oneshot::channel();
        self.work.send(work(sender)).await.map_err(thread_exited)?;
        reply.await.map_err(thread_exited)
    }
}

struct Applier {
    writer: Writer,
    progress: ApplyProgress,
}

impl Applier {
    fn handle(&mut self, work: Work) {
        // The caller may have been cancelled.
        match work {
            Work::Apply(batch, reply) => drop(reply.send(self.apply(batch))),
            Work::Install(index, state, reply) => drop(reply.send(self.install(index, *state))),
            Work::State(reply) => drop(reply.send(self.writer.state())),
        }
    }

    fn apply(&mut self, batch: Vec<CommittedEntry>) -> io::Result<Outcomes> {
        let start = clock::monotonic();
        let last = batch.last().map(|entry| entry.index);
        // The writer sees only commands, so remember where their outcomes belong.
        let is_command: Vec<_> = batch.iter().map(|entry| entry.command.is_some()).collect();
        let mut commands = Vec::with_capacity(batch.len());
        // Decode the whole batch first, so that a bad entry leaves nothing of it applied.
        for CommittedEntry { index, command } in batch {
            let Some(bytes) = command else { continue };
            commands.push((index, decode(index, &bytes)?));
        }
        let outcomes = if commands.is_empty() {
            Vec::new()
        } else {
            let outcomes = self.writer.apply(commands);
            outcomes.map_err(|corrupt| fatal_error(corrupt.to_string()))?
        };
        self.progress.metrics.commands.inc_by(outcomes.len() as u64);
        let seconds = start.elapsed().as_secs_f64();
        self.progress.metrics.apply_seconds.observe(seconds);
        // Publish the index even if the last entry has no command, since a read may be waiting for
        // that index.
        if let Some(last) = last {
            self.progress.applied.send_replace(last);
        }
        let mut outcomes = outcomes.into_iter();
        let outcome_for = |has_command: bool| if has_command { outcomes.next() } else { None };
        Ok(is_command.into_iter().map(outcome_for).collect())
    }

    fn install(&mut self, index: Index, state: State) -> io::Result<()> {
        // A state's `applied` is the index of its last command. If the snapshot adds only entries
        // without a command, the two states are equal, and there is nothing to install.
        if state.applied() > self.writer.applied() {
            let installed = self.writer.install(state);
            installed.map_err(|corrupt| fatal_error(corrupt.to_string()))?;
        }
        self.progress.applied.send_replace(index);
        Ok(())
    }
}

/// Logs a fatal apply error with its remedy, and returns it.
pub(super) fn fatal_error(cause: String) -> io::Error {
    tracing::error!(
        "{cause}; this server accepts no more writes, but still serves reads from memory. Run the \
         release that the other servers run; if it is the same, move this server's data directory \
         away and start it again: it then gets everything from the others"
    );
    io::Error::other(cause)
}
