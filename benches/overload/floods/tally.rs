//! Counts what a flood has reached.

use std::time::Duration;

use crate::rate;

/// The requests of one kind.
#[derive(Default)]
pub(super) struct Tally {
    pub(super) name: &'static str,
    /// Requests that had the answer that was expected.
    pub(super) done: u64,
    pub(super) failed: u64,
    pub(super) first_failure: Option<String>,
    /// How long the flood ran.
    pub(super) time: Duration,
}

impl Tally {
    pub(super) fn new(name: &'static str) -> Self {
        Self {
            name,
            ..Self::default()
        }
    }

    pub(super) fn fail(&mut self, count: u64, reason: impl FnOnce() -> String) {
        self.failed += count;
        if count > 0 {
            self.first_failure.get_or_insert_with(reason);
        }
    }

    /// Tells whether all requests failed: then the bench has not measured what it says.
    pub(super) fn is_broken(&self) -> bool {
        self.done == 0 && self.failed > 0
    }

    pub(super) fn row(&self) -> String {
        format!(
            "| {} | {:.0}/s | {} | {} |",
            self.name,
            rate(self.done, self.time),
            self.failed,
            self.first_failure.as_deref().unwrap_or_default().trim()
        )
    }
}
