//! The locked state that the driver of a yamux session (a mux) shares with its streams.
//!
//! **Invariant**: no task is woken and no external code is called while the state is locked.

use super::state::MuxState;
use parking_lot::Mutex;

/// The state of a mux, behind a lock that is only held briefly.
#[derive(derive_more::Debug)]
pub(super) struct Shared(#[debug(skip)] Mutex<MuxState>);

impl Shared {
    /// Wraps `state`.
    pub(super) fn new(state: MuxState) -> Self {
        Self(Mutex::new(state))
    }

    /// Runs `operation` on the locked state, then unlocks it and wakes the affected tasks.
    pub(super) fn with<T>(&self, operation: impl FnOnce(&mut MuxState) -> T) -> T {
        let mut state = self.0.lock();
        let result = operation(&mut state);
        let wakes = state.take_wakes();
        drop(state);

        wakes.wake_all();
        result
    }
}
