//! Spawns, cancels and joins tasks and threads, so that none is left running after a component has
//! stopped.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::simulation;

/// Maximum wait for the blocking work of a thread's own runtime, once its task has returned.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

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

    /// Runs `future` on a new thread called `name`, so that it may block, and so that no other
    /// work delays it. `runtime` configures that thread's runtime; see [`thread_runtime`]. The future
    /// must end by itself when the agent stops. The tasks that it has spawned end with it.
    ///
    /// A simulated machine has only one thread, so there this spawns an ordinary task.
    ///
    /// # Errors
    /// The OS cannot create the thread or its runtime.
    pub fn spawn_on_thread(
        &self,
        name: &str,
        mut runtime: runtime::Builder,
        future: impl Future<Output = ()> + Send + 'static,
    ) -> io::Result<()> {
        if simulation::is_active() {
            self.spawn_draining(future);
            return Ok(());
        }
        let future: Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(future);
        // Spawn the thread before the runtime exists. Otherwise a failure to spawn it would drop the
        // runtime here, which panics in async code.
        let (sender, built) = mpsc::sync_channel::<runtime::Runtime>(1);
        self.spawn_thread(name, move || {
            if let Ok(runtime) = built.recv() {
                runtime.block_on(future);
                runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
            }
        })?;
        // The send cannot fail, because the thread waits for it.
        drop(sender.send(runtime.build()?));
        Ok(())
    }

    /// Runs `body` on a new thread called `name` (the OS shows at most 15 bytes of it). `body` must
    /// watch [`Tasks::stopping`] and return promptly. A simulation cannot run such a thread, so
    /// prefer [`Tasks::spawn_on_thread`].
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

        let threads = std::mem::take(&mut *self.threads.lock());
        if threads.is_empty() {
            return tokio::time::timeout(limit, self.tracker.wait()).await.is_ok();
        }

        // A thread join cannot be cancelled, and the runtime waits for its blocking threads at
        // shutdown. So a separate thread does the joins, and the blocking task waits for it no
        // longer than `limit`.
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

/// Returns the settings of a runtime for [`Tasks::spawn_on_thread`]: one thread, with timers but
/// without sockets.
pub fn thread_runtime() -> runtime::Builder {
    let mut builder = runtime::Builder::new_current_thread();
    builder.enable_time();
    builder
}

/// Runs `work`, which may block, on the runtime's pool of threads. The work goes on if the handle is
/// dropped.
///
/// On a simulated machine, a task waits for as long as the work would take, and then does it. So
/// `work` must not wait for another task; [`spawn_blocking_future`] is for work that does.
#[expect(clippy::disallowed_methods, reason = "the one place that spawns blocking work")]
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> tokio::task::JoinHandle<T> {
    if simulation::is_active() {
        return spawn_simulated(Box::new(work));
    }
    tokio::task::spawn_blocking(work)
}

/// Takes a box, so that Tokio's task code is compiled once for each result type and not for each
/// closure.
#[expect(clippy::disallowed_methods, reason = "blocking work is not cancelled")]
fn spawn_simulated<T: Send + 'static>(
    work: Box<dyn FnOnce() -> T + Send>,
) -> tokio::task::JoinHandle<T> {
    tokio::spawn(async move {
        simulation::blocking_time().await;
        work()
    })
}

/// Like [`spawn_blocking`], for work that both blocks and waits for other tasks.
#[expect(clippy::disallowed_methods, reason = "blocking work is not cancelled")]
pub fn spawn_blocking_future<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> tokio::task::JoinHandle<T> {
    if simulation::is_active() {
        return tokio::spawn(work);
    }
    let runtime = runtime::Handle::current();
    tokio::task::spawn_blocking(move || runtime.block_on(work))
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
    async fn task_on_a_thread_has_timers_and_is_awaited_by_stop() {
        let tasks = Tasks::new();
        let stopping = tasks.stopping();
        let (sender, mut thread_name) = tokio::sync::oneshot::channel();
        let body = async move {
            stopping.cancelled().await;
            tokio::time::sleep(Duration::from_millis(1)).await;
            sender.send(std::thread::current().name().map(str::to_owned)).unwrap();
        };
        tasks.spawn_on_thread("own", thread_runtime(), body).unwrap();

        assert!(tasks.stop(Duration::from_secs(10)).await);
        assert_eq!(thread_name.try_recv().unwrap().as_deref(), Some("own"));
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
