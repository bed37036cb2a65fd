//! The locked state that the driver of a mux shares with its streams.
//!
//! **Invariant**: no task is woken, and no foreign code is called, while the state is locked.

use std::sync::{Mutex, PoisonError};

use super::state::State;

/// The state of a mux, locked for short.
#[derive(derive_more::Debug)]
pub(super) struct Shared(#[debug(skip)] Mutex<State>);

impl Shared {
    /// A mux in this state.
    pub(super) fn new(state: State) -> Self {
        Self(Mutex::new(state))
    }

    /// Does `act` with the state, then wakes the tasks concerned.
    pub(super) fn with<T>(&self, act: impl FnOnce(&mut State) -> T) -> T {
        let (result, wakes) = {
            let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            let result = act(&mut state);
            (result, state.take_wakes())
        };
        wakes.fire();
        result
    }
}
