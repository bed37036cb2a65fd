//! Spawns, cancels and joins tasks and threads, so that none is left running after a component has
//! stopped.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The tasks and threads of one agent. Clones share the same set.
#[derive(Clone, Debug, Default)]
pub struct Tasks {
    tracker: TaskTracker,
    stop: CancellationToken,
    threads: Arc<Mutex<Vec<JoinHandle<()>>>>,
}

/// What [`Tasks::stop`] does with a task.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnStop {
    /// Drops the task at its next await point.
    Cancel,
    /// Waits until the task returns.
    Drain,
}

impl Tasks {
    /// Creates an empty set.
    pub fn new() -> Self {
        Self::default()
    }

    /// Spawns `future`. [`Tasks::stop`] cancels it by dropping it at its next await point.
    pub fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(Box::pin(future), OnStop::Cancel);
    }

    /// Like [`Tasks::spawn`], for a background loop whose log lines carry `name`. See [`named`].
    pub fn spawn_named(
        &self,
        name: &'static str,
        future: impl Future<Output = ()> + Send + 'static,
    ) {
        self.spawn(named(name, future));
    }

    /// Spawns `future` and lets it run to completion. The future must watch [`Tasks::stopping`]
    /// itself, and may finish its pending work before it returns.
    pub fn spawn_draining(&self, future: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(Box::pin(future), OnStop::Drain);
    }

    /// Spawns `future` and tracks it. The future is boxed, so that all tasks have one type.
    /// Otherwise Tokio's task code would be monomorphised for each future type, and the copies
    /// would make up 2.5% of the binary.
    fn spawn_boxed(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>, on_stop: OnStop) {
        let stop = self.stop.clone();
        #[expect(clippy::disallowed_methods, reason = "the one place that spawns")]
        drop(tokio::spawn(self.tracker.track_future(async move {
            tokio::select! {
                () = stop.cancelled(), if on_stop == OnStop::Cancel => {}
                () = future => {}
            }
        })));
    }

    /// Runs `body` on a new thread called `name` (the OS shows at most 15 bytes of it). `body` must
    /// watch [`Tasks::stopping`] and return promptly.
    ///
    /// # Errors
    /// The OS cannot create the thread.
    pub fn spawn_thread(&self, name: &str, body: impl FnOnce() + Send + 'static) -> io::Result<()> {
        self.spawn_boxed_thread(name, Box::new(body))
    }

    fn spawn_boxed_thread(&self, name: &str, body: Box<dyn FnOnce() + Send>) -> io::Result<()> {
        let builder = std::thread::Builder::new().name(name.to_owned());
        let thread = builder.spawn(body)?;
        self.threads.lock().push(thread);
        Ok(())
    }

    /// Returns a child set, which is stopped along with this set. Cancelling the child's
    /// [`Tasks::stopping`] token stops only the child's tasks.
    #[must_use]
    pub fn child(&self) -> Self {
        Self { stop: self.stop.child_token(), ..self.clone() }
    }

    /// Returns the token that [`Tasks::stop`] cancels.
    pub fn stopping(&self) -> CancellationToken {
        self.stop.clone()
    }

    /// Cancels all tasks and waits up to `limit` for tasks and threads. Returns whether all
    /// finished in time and no thread panicked.
    pub async fn stop(&self, limit: Duration) -> bool {
        self.stop.cancel();
        // `TaskTracker::wait` completes only once the tracker is closed.
        self.tracker.close();

        // A thread join cannot be cancelled, and the runtime waits for its blocking threads at
        // shutdown. So a separate thread does the joins, and the blocking task waits for it no
        // longer than `limit`.
        let threads = std::mem::take(&mut *self.threads.lock());
        let (result_sender, join_result) = mpsc::sync_channel(1);
        let builder = std::thread::Builder::new().name("herald-join".to_owned());
        let joiner = builder.spawn(move || {
            let mut none_panicked = true;
            for thread in threads {
                none_panicked &= thread.join().is_ok();
            }
            result_sender.send(none_panicked)
        });
        let wait_for_threads =
            move || joiner.is_ok() && join_result.recv_timeout(limit).unwrap_or(false);

        let finished = async {
            self.tracker.wait().await;
            spawn_blocking(wait_for_threads).await.unwrap_or(false)
        };
        tokio::time::timeout(limit, finished).await.unwrap_or(false)
    }
}

/// Runs a background loop in a span, so that its lines at `DEBUG` and `TRACE` have the field
/// `task=name`. The tasks that it spawns do not inherit the span.
pub fn named<F: Future>(name: &'static str, future: F) -> impl Future<Output = F::Output> {
    let mut future = Box::pin(future);
    poll_fn(move |context| {
        // A span that is created while `DEBUG` is off stays disabled. Each poll therefore gets a
        // new span, so that a client which starts to stream the debug log later sees the name too.
        let span = tracing::debug_span!(parent: None, "task", task = name);
        span.in_scope(|| future.as_mut().poll(context))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn stop_ends_tasks_and_threads() {
        let tasks = Tasks::new();
        tasks.spawn(std::future::pending());
        let stopping = tasks.stopping();
        tasks
            .spawn_thread("test", move || {
                while !stopping.is_cancelled() {
                    std::thread::yield_now();
                }
            })
            .unwrap();

        assert!(tasks.stop(Duration::from_secs(10)).await);
    }

    #[tokio::test]
    async fn stop_waits_for_other_threads_after_one_has_panicked() {
        let (release, blocked) = mpsc::sync_channel::<()>(0);
        let tasks = Tasks::new();
        tasks.spawn_thread("panics", || panic!("on purpose")).unwrap();
        let slow = move || {
            let _ = blocked.recv();
        };
        tasks.spawn_thread("slow", slow).unwrap();

        let mut stop = std::pin::pin!(tasks.stop(Duration::from_secs(50)));
        let early = tokio::time::timeout(Duration::from_millis(200), &mut stop).await;
        assert!(early.is_err(), "stop returned while a thread was running");

        drop(release);
        // `stop` reports the panic.
        assert!(!stop.await);
    }

    #[test]
    fn stuck_thread_does_not_block_shutdown() {
        let (release, blocked) = mpsc::sync_channel::<()>(0);
        let tasks = Tasks::new();
        let stuck = move || {
            let _ = blocked.recv();
        };
        tasks.spawn_thread("stuck", stuck).unwrap();
        let runtime = tokio::runtime::Runtime::new().unwrap();

        assert!(!runtime.block_on(tasks.stop(Duration::from_millis(1))));
        // This would hang if the runtime were joining the thread.
        drop(runtime);
        drop(release);
    }
}
