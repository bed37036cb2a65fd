//! Collects wake-ups while the state of a yamux session is locked.

use std::task::Waker;

use tokio_util::sync::CancellationToken;

/// Tasks to wake once the state is unlocked.
#[derive(Debug, Default)]
pub(super) struct WakeList {
    wakers: Vec<Waker>,
    tokens: Vec<CancellationToken>,
}

impl WakeList {
    /// Schedules the waker in `slot`.
    pub(super) fn wake(&mut self, slot: &mut Option<Waker>) {
        self.wakers.extend(slot.take());
    }

    /// Schedules the token in `slot` for cancellation.
    pub(super) fn cancel(&mut self, slot: &mut Option<CancellationToken>) {
        self.tokens.extend(slot.take());
    }

    pub(super) fn wake_all(self) {
        for waker in self.wakers {
            waker.wake();
        }
        for token in self.tokens {
            token.cancel();
        }
    }
}
