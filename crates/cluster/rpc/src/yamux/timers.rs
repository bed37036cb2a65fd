//! The keepalive and write timeouts of a yamux session (a mux).

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::{Instant, Sleep};

use herald_runtime::clock;

use super::Settings;

/// Minimum ping interval, so that an interval of zero does not spin.
const MIN_PING_INTERVAL: Duration = Duration::from_millis(1);
/// Cap on delays, so that adding one to an instant cannot overflow.
const MAX_DELAY: Duration = Duration::from_secs(365 * 24 * 3_600);

/// A timer that has expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TimerEvent {
    /// It is time to ping the peer.
    Ping,
    /// A ping or a write timed out.
    Timeout,
}

/// The timers of a mux, multiplexed onto one runtime timer.
#[derive(Debug)]
pub(super) struct Timers {
    settings: Settings,
    sleep: Pin<Box<Sleep>>,
    next_ping: Instant,
    /// Deadline for the response to a ping (a pong). `None` if no response is awaited.
    pong_deadline: Option<Instant>,
    /// Deadline for a blocked write to make progress. `None` if no write is blocked.
    write_deadline: Option<Instant>,
}

impl Timers {
    /// Schedules the first ping one interval from now.
    pub(super) fn new(settings: Settings) -> Self {
        let next_ping = deadline_after(clock::now(), settings.ping_interval);
        Self {
            settings,
            sleep: Box::pin(tokio::time::sleep_until(next_ping)),
            next_ping,
            pong_deadline: None,
            write_deadline: None,
        }
    }

    /// Records that a write is blocked. A write that was already blocked keeps its deadline.
    pub(super) fn on_write_blocked(&mut self) {
        if self.write_deadline.is_none() {
            self.write_deadline = Some(deadline_after(clock::now(), self.settings.peer_timeout));
        }
    }

    /// Records that a write made progress.
    pub(super) fn on_write_progress(&mut self) {
        self.write_deadline = None;
    }

    /// Records that data arrived from the peer. If a ping is outstanding, the data counts as its
    /// response. Otherwise the next ping is postponed.
    pub(super) fn on_data(&mut self) {
        if self.pong_deadline.is_some() {
            self.pong_deadline = None;
        } else {
            self.next_ping = deadline_after(clock::now(), self.settings.ping_interval);
        }
    }

    /// Polls for the next expired timer. The callback says whether a ping is still unanswered.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        awaiting_pong: impl Fn() -> bool,
    ) -> Poll<TimerEvent> {
        let next_deadline = self.next_deadline();
        // This runs on every poll, so reset the timer only if the deadline has moved.
        if self.sleep.deadline() != next_deadline {
            self.sleep.as_mut().reset(next_deadline);
        }
        ready!(self.sleep.as_mut().poll(cx));

        let now = clock::now();
        if self.write_deadline.is_some_and(|deadline| deadline <= now) {
            return Poll::Ready(TimerEvent::Timeout);
        }
        if self.pong_deadline.is_some_and(|deadline| deadline <= now) {
            if awaiting_pong() {
                return Poll::Ready(TimerEvent::Timeout);
            }
            self.pong_deadline = None;
        }
        if self.next_ping <= now {
            self.next_ping =
                deadline_after(now, self.settings.ping_interval.max(MIN_PING_INTERVAL));
            // An unanswered ping keeps its deadline. Otherwise a short ping interval would postpone
            // the timeout forever.
            if self.pong_deadline.is_none() || !awaiting_pong() {
                self.pong_deadline = Some(deadline_after(now, self.settings.peer_timeout));
            }
            return Poll::Ready(TimerEvent::Ping);
        }

        // The deadline that expired belonged to a ping that has been answered. Poll again to re-arm
        // the timer.
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    fn next_deadline(&self) -> Instant {
        let mut earliest = self.next_ping;
        if let Some(deadline) = self.pong_deadline {
            earliest = earliest.min(deadline);
        }
        if let Some(deadline) = self.write_deadline {
            earliest = earliest.min(deadline);
        }
        earliest
    }
}

fn deadline_after(now: Instant, delay: Duration) -> Instant {
    now + delay.min(MAX_DELAY)
}
