//! The keepalive and write timeouts of a mux.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::{Instant, Sleep};

use herald_base::clock;

use super::Settings;

/// Minimum ping interval, so that an interval of zero does not spin.
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// Cap on delays, so that adding one to an instant cannot overflow.
const FAR: Duration = Duration::from_secs(365 * 24 * 3_600);

/// A timer that has expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Due {
    /// It is time to ping the peer.
    Ask,
    /// A ping or a write timed out.
    Silent,
}

/// The timers of a mux, multiplexed onto one runtime timer.
#[derive(Debug)]
pub(super) struct Timers {
    settings: Settings,
    sleep: Pin<Box<Sleep>>,
    ask: Instant,
    /// Deadline for the response to a ping.
    answer: Option<Instant>,
    /// Deadline for a blocked write to make progress.
    write: Option<Instant>,
}

impl Timers {
    /// Schedules the first ping one interval from now.
    pub(super) fn new(settings: Settings) -> Self {
        let ask = after(clock::now(), settings.ping_interval);
        Self {
            settings,
            sleep: Box::pin(tokio::time::sleep_until(ask)),
            ask,
            answer: None,
            write: None,
        }
    }

    /// Records that a write is blocked.
    pub(super) fn stalled(&mut self) {
        if self.write.is_none() {
            self.write = Some(after(clock::now(), self.settings.answer_timeout));
        }
    }

    /// Records that a write made progress.
    pub(super) fn moved(&mut self) {
        self.write = None;
    }

    /// Records data from the peer. It answers a ping in flight, or else postpones the next one.
    pub(super) fn heard(&mut self) {
        if self.answer.take().is_none() {
            self.ask = after(clock::now(), self.settings.ping_interval);
        }
    }

    /// Polls for the next expired timer. The callback says whether a ping is still unanswered.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        owes_answer: impl Fn() -> bool,
    ) -> Poll<Due> {
        let next = self.next();
        if self.sleep.deadline() != next {
            self.sleep.as_mut().reset(next);
        }
        if self.sleep.as_mut().poll(cx).is_pending() {
            return Poll::Pending;
        }
        let now = clock::now();
        if self.write.is_some_and(|write| write <= now) {
            return Poll::Ready(Due::Silent);
        }
        if self.answer.is_some_and(|answer| answer <= now) {
            if owes_answer() {
                return Poll::Ready(Due::Silent);
            }
            self.answer = None;
        }
        if self.ask <= now {
            self.ask = after(now, self.settings.ping_interval.max(PAUSE_MIN));
            if self.answer.is_none() || !owes_answer() {
                self.answer = Some(after(now, self.settings.answer_timeout));
            }
            return Poll::Ready(Due::Ask);
        }
        // Only the deadline of an answered ping expired. Poll again to re-arm the timer.
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    fn next(&self) -> Instant {
        let others = [self.answer, self.write];
        others.into_iter().flatten().fold(self.ask, Instant::min)
    }
}

fn after(now: Instant, pause: Duration) -> Instant {
    now + pause.min(FAR)
}
