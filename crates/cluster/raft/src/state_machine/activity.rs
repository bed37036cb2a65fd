//! What the store's `Writer` is doing, so that another thread can tell whether it is stuck.

use std::sync::Arc;

use parking_lot::Mutex;

/// The work of the `Writer` at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Work {
    #[default]
    Idle,
    /// Applying the batch that starts at this log index.
    Applying(u64),
    /// Replacing the whole state, which may take minutes.
    Restoring,
}

/// The current [`Work`]. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Activity(Arc<Mutex<Work>>);

/// Resets the activity to [`Work::Idle`] when dropped.
pub(super) struct ActivityGuard {
    activity: Activity,
}

impl Activity {
    pub(crate) fn current(&self) -> Work {
        *self.0.lock()
    }

    /// Sets the work until the result is dropped.
    pub(super) fn begin(&self, work: Work) -> ActivityGuard {
        *self.0.lock() = work;
        ActivityGuard { activity: self.clone() }
    }
}

impl Drop for ActivityGuard {
    fn drop(&mut self) {
        *self.activity.0.lock() = Work::Idle;
    }
}
