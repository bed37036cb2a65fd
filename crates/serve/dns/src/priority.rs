//! Decides when a UDP worker of DNS runs at a raised priority (`dns_config.worker_priority`).
//!
//! The raised priority keeps answers prompt while the rest of the agent is flooded. But a worker
//! with that priority also preempts a busy client on the same core after every query. The worker's
//! batches then shrink, and an answer costs a third more CPU time. A worker therefore returns to
//! the normal priority while it has many queries and there has been no contention for a second.
//! Contention means that the rest of the agent is busy, or that the worker's queue of queries is
//! standing: it does not drain (see `server::udp::load_shed`).
//!
//! Even at the raised priority a worker may have to wait, because Linux often lets a busy thread
//! run until the next timer tick. Only a real-time thread (`dns_config.worker_realtime`) never
//! waits. But such a thread would starve the agent in a flood, so a worker has real-time priority
//! only while it has been lightly loaded for a second.

use std::time::{Duration, Instant};

use nix::time::ClockId;
use thread_priority::{
    NormalThreadSchedulePolicy, RealtimeThreadSchedulePolicy, ThreadSchedulePolicy,
};

/// The interval between decisions. A flood that begins at the normal priority delays queries for
/// about this long.
const WINDOW: Duration = Duration::from_millis(20);
/// Queries per second from which batches are large enough to matter.
const BUSY_RATE: f64 = 20_000.0;
/// The share of one core from which the rest of the agent counts as busy.
const BUSY_AGENT_SHARE: f64 = 0.1;
/// The share of one core from which a worker gives up real-time priority.
const MAX_REALTIME_SHARE: f64 = 0.25;
/// How long contention, or a load above [`MAX_REALTIME_SHARE`], still affects the level after it
/// has ended.
const CALM_TIME: Duration = Duration::from_secs(1);

/// Totals since the worker started.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Load {
    /// When the totals were read.
    pub(crate) at: Instant,
    /// The queries that the worker has received.
    pub(crate) queries: u64,
    /// The time for which the agent's runtime has been busy, summed over its threads.
    pub(crate) agent_busy: Duration,
    /// The CPU time of the worker itself.
    pub(crate) worker_busy: Duration,
}

/// The priority that suits a worker's load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Level {
    /// The priority of the rest of the agent.
    Normal,
    /// A lower `nice` value.
    Raised,
    /// Real-time priority if that is configured, and otherwise the same as `Raised`.
    Realtime,
}

/// Returns the CPU time of the current thread.
pub(crate) fn thread_cpu_time() -> Duration {
    ClockId::CLOCK_THREAD_CPUTIME_ID.now().map_or(Duration::ZERO, Duration::from)
}

/// The decisions of one worker. It starts at the highest level.
#[derive(Debug)]
pub(crate) struct PriorityPolicy {
    /// The totals at the last decision.
    previous: Load,
    /// When the worker's queue was last standing, or the rest of the agent last busy.
    contended_at: Option<Instant>,
    /// When the worker last used more than [`MAX_REALTIME_SHARE`] of a core.
    loaded_at: Option<Instant>,
    level: Level,
}

impl PriorityPolicy {
    /// Starts with the totals `load`.
    pub(crate) fn new(load: Load) -> Self {
        Self { previous: load, contended_at: None, loaded_at: None, level: Level::Realtime }
    }

    /// Returns whether the next decision is due.
    pub(crate) fn is_due(&self, now: Instant) -> bool {
        now >= self.previous.at + WINDOW
    }

    /// Returns the new level, if it changes. `is_standing` is whether the worker's queue is
    /// standing.
    #[expect(clippy::cast_precision_loss, reason = "a rate needs no precision")]
    pub(crate) fn update(&mut self, load: Load, is_standing: bool) -> Option<Level> {
        let previous = std::mem::replace(&mut self.previous, load);
        let elapsed = load.at - previous.at;
        let agent_share =
            load.agent_busy.saturating_sub(previous.agent_busy).div_duration_f64(elapsed);
        if is_standing || agent_share > BUSY_AGENT_SHARE {
            self.contended_at = Some(load.at);
        }
        let is_busy = (load.queries - previous.queries) as f64 >= BUSY_RATE * elapsed.as_secs_f64();
        if load.worker_busy.saturating_sub(previous.worker_busy).div_duration_f64(elapsed)
            > MAX_REALTIME_SHARE
        {
            self.loaded_at = Some(load.at);
        }
        let is_recent = |at: Option<Instant>| at.is_some_and(|at| load.at < at + CALM_TIME);
        let level = if is_busy && !is_recent(self.contended_at) {
            Level::Normal
        } else if is_recent(self.loaded_at) {
            Level::Raised
        } else {
            Level::Realtime
        };
        (std::mem::replace(&mut self.level, level) != level).then_some(level)
    }
}

/// The priority of the current thread. Only Linux has per-thread priorities.
#[derive(Debug)]
pub(crate) struct ThreadPriority {
    /// The `nice` value of the rest of the agent.
    normal: i32,
    /// The `nice` value for the other levels. It equals `normal` if it could not be lowered.
    raised: i32,
    may_be_realtime: bool,
}

impl ThreadPriority {
    /// Raises the priority by subtracting `levels` from the `nice` value. Returns `None` if the
    /// priority cannot change.
    pub(crate) fn raise(levels: u8, wants_realtime: bool) -> Option<Self> {
        // Only Linux gives each thread a nice value of its own.
        if !cfg!(target_os = "linux") {
            return None;
        }
        let normal = rustix::process::getpriority_process(None).ok()?;
        let may_be_realtime = wants_realtime && set_realtime(true);
        if wants_realtime && !may_be_realtime {
            tracing::warn!(
                "dns_config.worker_realtime has no effect: it needs root, CAP_SYS_NICE or LimitRTPRIO"
            );
        }
        let wanted = normal - i32::from(levels);
        let raised = if set_nice(wanted) { wanted } else { normal };
        (may_be_realtime || raised != normal).then_some(Self { normal, raised, may_be_realtime })
    }

    /// Changes the priority. A failure is only logged.
    pub(crate) fn set(&self, level: Level) {
        if self.may_be_realtime {
            set_realtime(level == Level::Realtime);
        }
        set_nice(if level == Level::Normal { self.normal } else { self.raised });
    }
}

/// Returns whether the `nice` value of the current thread was set.
fn set_nice(value: i32) -> bool {
    let result = rustix::process::setpriority_process(None, value);
    result
        .inspect_err(|error| tracing::debug!(%error, "cannot set the priority of a DNS worker"))
        .is_ok()
}

/// Switches the current thread to the lowest real-time priority, or back. Returns whether it has
/// become a real-time thread.
fn set_realtime(is_realtime: bool) -> bool {
    // For the normal policy, the library also sets a `nice` value, which the caller overwrites.
    // Pass the highest priority for that, because a thread whose priority has been lowered may lack
    // the permission to raise it again.
    let (policy, priority) = if is_realtime {
        (
            ThreadSchedulePolicy::Realtime(RealtimeThreadSchedulePolicy::Fifo),
            thread_priority::ThreadPriority::Min,
        )
    } else {
        (
            ThreadSchedulePolicy::Normal(NormalThreadSchedulePolicy::Other),
            thread_priority::ThreadPriority::Max,
        )
    };
    let thread = thread_priority::thread_native_id();
    thread_priority::set_thread_priority_and_policy(thread, priority, policy).is_ok() && is_realtime
}

#[cfg(test)]
mod tests {
    use super::Level::{Normal, Raised, Realtime};
    use super::*;

    /// One window: the number of queries, the busy milliseconds of the worker and of the rest of
    /// the agent, and whether the queue is standing.
    type Window = (u64, u64, u64, bool);

    const LIGHT: Window = (20, 1, 0, false);
    const BUSY: Window = (2_000, 10, 0, false);
    /// The windows in a second.
    const SECOND: usize = 50;

    /// Returns the level after each window.
    fn levels(windows: &[Window]) -> Vec<Level> {
        let mut load = Load {
            at: herald_runtime::clock::monotonic(),
            queries: 0,
            agent_busy: Duration::ZERO,
            worker_busy: Duration::ZERO,
        };
        let mut policy = PriorityPolicy::new(load);
        let decide = |&(queries, worker, agent, is_standing): &Window| {
            load.at += WINDOW;
            load.queries += queries;
            load.worker_busy += Duration::from_millis(worker);
            load.agent_busy += Duration::from_millis(agent);
            policy.update(load, is_standing);
            policy.level
        };
        windows.iter().map(decide).collect()
    }

    #[test]
    fn only_a_busy_worker_gives_up_its_priority() {
        // The last level is not `Realtime`, because the worker was loaded less than a second ago.
        assert_eq!(levels(&[LIGHT, BUSY, BUSY, LIGHT]), [Realtime, Normal, Normal, Raised]);
    }

    #[test]
    fn contention_raises_the_priority_until_a_calm_second_has_passed() {
        // The rest of the agent is busy, or the queue is standing.
        for contended in [(2_000, 10, 10, false), (2_000, 10, 0, true)] {
            let windows = [&[BUSY, contended][..], &[BUSY; SECOND]].concat();
            assert_eq!(levels(&windows), [&[Normal][..], &[Raised; SECOND], &[Normal]].concat());
        }
    }

    #[test]
    fn few_expensive_queries_end_the_realtime_priority_for_a_second() {
        // In the second window, 20 queries keep the worker busy for 18 of the 20 ms.
        let windows = [&[LIGHT, (20, 18, 0, false)][..], &[LIGHT; SECOND]].concat();
        assert_eq!(levels(&windows), [&[Realtime][..], &[Raised; SECOND], &[Realtime]].concat());
    }
}
