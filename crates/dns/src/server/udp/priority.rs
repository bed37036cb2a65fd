//! Decides when a UDP worker runs at a raised priority (`dns_config.worker_priority`).
//!
//! The priority keeps answers prompt while the rest of the agent is flooded. But a worker that has it
//! also preempts a busy client on its core after every query, so its batches shrink and an answer
//! costs a third more CPU time. A worker therefore gives it up while it has many queries, its queue
//! does not stand, and the rest of the agent has been calm for a second.

use std::time::{Duration, Instant};

/// The interval between decisions.
const WINDOW: Duration = Duration::from_millis(100);
/// Queries per second from which batches are large enough to matter.
const BUSY_RATE: f64 = 20_000.0;
/// The share of one core from which the rest of the agent counts as busy.
const BUSY_AGENT_SHARE: f64 = 0.1;
/// How long after the last contention the priority is given up.
const CALM_TIME: Duration = Duration::from_secs(1);

/// Totals since the worker started.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Load {
    pub(crate) at: Instant,
    pub(crate) queries: u64,
    /// The time for which the agent's runtime has been busy, summed over its threads.
    pub(crate) agent_busy: Duration,
}

/// The decisions of one worker. It starts with the priority raised.
#[derive(Debug)]
pub(crate) struct PriorityPolicy {
    previous: Load,
    contended_at: Option<Instant>,
    is_raised: bool,
}

impl PriorityPolicy {
    pub(crate) fn new(load: Load) -> Self {
        Self {
            previous: load,
            contended_at: None,
            is_raised: true,
        }
    }

    /// Returns whether the next decision is due.
    pub(crate) fn is_due(&self, now: Instant) -> bool {
        now >= self.previous.at + WINDOW
    }

    /// Returns whether the priority should be raised, if that changes.
    #[expect(clippy::cast_precision_loss, reason = "a rate needs no precision")]
    pub(crate) fn update(&mut self, load: Load, is_standing: bool) -> Option<bool> {
        let previous = std::mem::replace(&mut self.previous, load);
        let elapsed = load.at - previous.at;
        let agent_share = load
            .agent_busy
            .saturating_sub(previous.agent_busy)
            .div_duration_f64(elapsed);
        if is_standing || agent_share > BUSY_AGENT_SHARE {
            self.contended_at = Some(load.at);
        }
        let is_busy = (load.queries - previous.queries) as f64 >= BUSY_RATE * elapsed.as_secs_f64();
        let raise = !is_busy || self.contended_at.is_some_and(|at| load.at < at + CALM_TIME);
        (std::mem::replace(&mut self.is_raised, raise) != raise).then_some(raise)
    }
}

/// The priority of the current thread, if it may be raised. Only Linux has per-thread priorities.
#[derive(Debug)]
pub(crate) struct ThreadPriority {
    normal: i32,
    raised: i32,
}

impl ThreadPriority {
    /// Raises the priority by `levels`. Returns `None` if that is not possible.
    pub(crate) fn raise(levels: u8) -> Option<Self> {
        let normal = rustix::process::getpriority_process(None)
            .ok()
            .filter(|_| cfg!(target_os = "linux") && levels > 0)?;
        let this = Self {
            normal,
            raised: normal - i32::from(levels),
        };
        this.set(true).then_some(this)
    }

    /// Returns whether the priority was set.
    pub(crate) fn set(&self, is_raised: bool) -> bool {
        let result = rustix::process::setpriority_process(
            None,
            if is_raised { self.raised } else { self.normal },
        );
        result
            .inspect_err(|error| tracing::debug!(%error, "cannot set the priority of a DNS worker"))
            .is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds the policy windows of (queries, milliseconds of other work, whether the queue stands).
    fn decisions(windows: &[(u64, u64, bool)]) -> Vec<Option<bool>> {
        let mut load = Load {
            at: herald_base::clock::monotonic(),
            queries: 0,
            agent_busy: Duration::ZERO,
        };
        let mut policy = PriorityPolicy::new(load);
        let decide = |&(queries, busy, is_standing)| {
            load = Load {
                at: load.at + WINDOW,
                queries: load.queries + queries,
                agent_busy: load.agent_busy + Duration::from_millis(busy),
            };
            policy.update(load, is_standing)
        };
        windows.iter().map(decide).collect()
    }

    #[test]
    fn only_a_busy_worker_gives_up_its_priority() {
        let [light, busy] = [100, 10_000].map(|queries| (queries, 0, false));
        assert_eq!(
            decisions(&[light, busy, busy, light]),
            [None, Some(false), None, Some(true)]
        );
    }

    #[test]
    fn contention_raises_the_priority_until_a_calm_second_has_passed() {
        let calm = (10_000, 0, false);
        for contended in [(10_000, 50, false), (10_000, 0, true)] {
            let windows = [&[calm, contended][..], &[calm; 10]].concat();
            let expected = [&[Some(false), Some(true)][..], &[None; 9], &[Some(false)]].concat();
            assert_eq!(decisions(&windows), expected);
        }
    }
}
