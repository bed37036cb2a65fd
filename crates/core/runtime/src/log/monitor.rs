//! Streams the live log to listeners, such as HTTP clients. Each listener has its own level and
//! format.
//!
//! **Invariant**: logging never blocks on a listener. A slow listener loses lines and is notified
//! of how many it lost.
//!
//! **Invariant**: without listeners, an event below the agent's own log level costs nothing extra.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use tracing::Level;

use super::{Event, Format};
use crate::clock::{self, Utc};

/// Maximum number of concurrent listeners.
const MAX_LISTENERS: usize = 16;

/// Maximum bytes queued for one listener.
const MAX_QUEUED_BYTES: usize = 256 * 1024;

/// A listener was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ListenError {
    /// The listener limit is reached. Safe to retry later.
    #[error("too many log listeners, at most {MAX_LISTENERS} are allowed")]
    TooMany,
}

/// Distributes log lines to listeners. Clones share the listeners.
#[derive(Clone, Debug, Default)]
pub struct Monitor {
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    /// The `rank` of the most verbose level that a listener wants, from 1 (error) to 5 (trace). It
    /// is 0 while there is no listener.
    max_rank: AtomicU8,
    listeners: Mutex<Vec<Arc<Queue>>>,
}

/// The pending lines of one listener.
#[derive(Debug)]
struct Queue {
    level: Level,
    format: Format,
    pending: Mutex<LineQueue>,
}

#[derive(Debug, Default)]
struct LineQueue {
    lines: String,
    /// Number of lines that were dropped because the queue was full. They would have followed
    /// `lines`.
    dropped: u64,
    waker: Option<Waker>,
}

/// A subscription to the log, which ends on drop.
#[derive(Debug)]
pub struct Listener {
    monitor: Monitor,
    queue: Arc<Queue>,
}

impl Monitor {
    /// Adds a listener for events at `level` or more severe.
    ///
    /// # Errors
    /// [`ListenError`].
    pub fn listen(&self, level: Level, format: Format) -> Result<Listener, ListenError> {
        let queue = Arc::new(Queue { level, format, pending: Mutex::default() });
        self.update_listeners(|listeners| {
            if listeners.len() >= MAX_LISTENERS {
                return Err(ListenError::TooMany);
            }
            listeners.push(Arc::clone(&queue));
            Ok(())
        })?;
        Ok(Listener { monitor: self.clone(), queue })
    }

    /// Returns whether any listener wants events of this level.
    pub fn is_enabled(&self, level: Level) -> bool {
        rank(level) <= self.shared.max_rank.load(Ordering::Relaxed)
    }

    /// Returns the most verbose level that any listener wants, or `None` without listeners.
    pub fn max_level(&self) -> Option<Level> {
        let max_rank = self.shared.max_rank.load(Ordering::Relaxed);
        LEVELS.into_iter().find(|level| rank(*level) == max_rank)
    }

    /// Queues an event for the listeners that want it.
    pub fn publish(&self, event: &Event<'_>) {
        // Format the event at most once per format.
        let mut plain = None;
        let mut json = None;
        for queue in self.shared.listeners.lock().iter() {
            // In `tracing`, a more severe level compares as less.
            if event.level <= queue.level {
                let line = match queue.format {
                    Format::Plain => &mut plain,
                    Format::Json => &mut json,
                };
                queue.push(line.get_or_insert_with(|| event.to_line(queue.format)));
            }
        }
    }

    /// Applies `change` to the listeners and recomputes the most verbose level.
    fn update_listeners<R>(&self, change: impl FnOnce(&mut Vec<Arc<Queue>>) -> R) -> R {
        let mut listeners = self.shared.listeners.lock();
        let result = change(&mut listeners);

        let ranks = listeners.iter().map(|queue| rank(queue.level));
        let max_rank = ranks.max().unwrap_or_default();
        let old_max_rank = self.shared.max_rank.swap(max_rank, Ordering::Relaxed);

        // Unlock first: rebuilding the call site cache below calls back into the `tracing`
        // subscriber.
        drop(listeners);
        if old_max_rank != max_rank {
            // tracing caches for each call site whether it is enabled.
            tracing_core::callsite::rebuild_interest_cache();
        }
        result
    }
}

impl Queue {
    fn push(&self, line: &str) {
        let mut queued = self.pending.lock();
        if queued.dropped > 0 || queued.lines.len() + line.len() > MAX_QUEUED_BYTES {
            // Once a line has been dropped, drop all later lines until the listener reads the
            // queue. Otherwise they would appear before the notice that reports the dropped lines.
            queued.dropped += 1;
        } else {
            queued.lines.push_str(line);
        }
        if let Some(waker) = queued.waker.take() {
            waker.wake();
        }
    }
}

impl Listener {
    /// Polls for the lines queued since the last call. Never returns an empty string.
    pub fn poll_lines(&mut self, context: &mut Context<'_>) -> Poll<String> {
        let mut queued = self.queue.pending.lock();
        if queued.lines.is_empty() && queued.dropped == 0 {
            queued.waker = Some(context.waker().clone());
            return Poll::Pending;
        }

        let mut lines = std::mem::take(&mut queued.lines);
        let dropped = std::mem::take(&mut queued.dropped);
        // Unlock before formatting, so that logging threads do not wait for it.
        drop(queued);
        if dropped > 0 {
            lines.push_str(&gap_notice(dropped, self.queue.format));
        }
        Poll::Ready(lines)
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.monitor.update_listeners(|listeners| {
            listeners.retain(|queue| !Arc::ptr_eq(queue, &self.queue));
        });
    }
}

/// Formats the notice that reports how many lines a listener missed.
fn gap_notice(dropped: u64, format: Format) -> String {
    let event = Event {
        time: Utc::new(clock::since_epoch()),
        level: Level::WARN,
        module: "monitor",
        message: "this client reads too slowly, lines were dropped",
        fields: &[("lines", dropped.to_string())],
    };
    event.to_line(format)
}

/// All levels, most severe first.
const LEVELS: [Level; 5] = [Level::ERROR, Level::WARN, Level::INFO, Level::DEBUG, Level::TRACE];

/// Returns 1 for the most severe level, up to 5 for the most verbose.
fn rank(level: Level) -> u8 {
    match level {
        Level::ERROR => 1,
        Level::WARN => 2,
        Level::INFO => 3,
        Level::DEBUG => 4,
        Level::TRACE => 5,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn emit(monitor: &Monitor, level: Level, message: &str) {
        monitor.publish(&Event {
            time: Utc::new(Duration::ZERO),
            level,
            module: "test",
            message,
            fields: &[],
        });
    }

    fn read(listener: &mut Listener) -> Option<String> {
        match listener.poll_lines(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(lines) => Some(lines),
            Poll::Pending => None,
        }
    }

    #[test]
    fn each_listener_gets_its_level_and_format() {
        let monitor = Monitor::default();
        assert_eq!(monitor.max_level(), None);
        let mut warn = monitor.listen(Level::WARN, Format::Plain).unwrap();
        let mut debug = monitor.listen(Level::DEBUG, Format::Json).unwrap();
        assert_eq!(monitor.max_level(), Some(Level::DEBUG));
        assert!(monitor.is_enabled(Level::DEBUG) && !monitor.is_enabled(Level::TRACE));

        emit(&monitor, Level::DEBUG, "a");
        assert_eq!(read(&mut warn), None);
        assert!(read(&mut debug).unwrap().contains("\"@message\":\"a\""));

        emit(&monitor, Level::ERROR, "b");
        let line = "1970-01-01T00:00:00.000Z [ERROR] test: b\n";
        assert_eq!(read(&mut warn).unwrap(), line);

        drop(debug);
        assert_eq!(monitor.max_level(), Some(Level::WARN));
        drop(warn);
        assert!(!monitor.is_enabled(Level::ERROR));
    }

    #[test]
    fn slow_listener_loses_lines_and_gets_a_count() {
        let monitor = Monitor::default();
        let mut slow = monitor.listen(Level::INFO, Format::Plain).unwrap();
        // Two of these lines fit in the queue, and the other three are dropped.
        let long = "x".repeat(100_000);
        for _ in 0..5 {
            emit(&monitor, Level::INFO, &long);
        }
        // This line would fit, but is dropped too, so that it does not precede the notice of the
        // gap.
        emit(&monitor, Level::INFO, "short");

        let lines = read(&mut slow).unwrap();
        // The notice of the gap is added to the queued lines, and has less than 200 bytes.
        assert!(lines.len() < MAX_QUEUED_BYTES + 200);
        let lines: Vec<_> = lines.lines().collect();
        assert_eq!(lines.len(), 3);
        let gap = "[WARN]  monitor: this client reads too slowly, lines were dropped: lines=4";
        assert!(lines[2].ends_with(gap), "{}", lines[2]);

        emit(&monitor, Level::INFO, "again");
        assert!(read(&mut slow).unwrap().ends_with("test: again\n"));
    }

    #[test]
    fn listener_count_is_limited() {
        let monitor = Monitor::default();
        let listen = || monitor.listen(Level::INFO, Format::Plain);
        let mut listeners: Vec<_> = (0..MAX_LISTENERS).map(|_| listen().unwrap()).collect();
        assert_eq!(listen().unwrap_err(), ListenError::TooMany);
        listeners.pop();
        assert!(listen().is_ok());
    }

    #[test]
    fn pending_listener_is_woken() {
        let monitor = Monitor::default();
        let mut listener = monitor.listen(Level::INFO, Format::Plain).unwrap();
        let woken = Arc::new(WakeCounter::default());
        let waker = Waker::from(Arc::clone(&woken));
        let mut context = Context::from_waker(&waker);
        assert!(listener.poll_lines(&mut context).is_pending());

        emit(&monitor, Level::DEBUG, "not wanted");
        assert_eq!(woken.0.load(Ordering::Relaxed), 0);

        emit(&monitor, Level::INFO, "wanted");
        assert_eq!(woken.0.load(Ordering::Relaxed), 1);
        assert!(listener.poll_lines(&mut context).is_ready());
    }

    #[derive(Default)]
    struct WakeCounter(AtomicU8);

    impl std::task::Wake for WakeCounter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }
}
