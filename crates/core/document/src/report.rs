//! Collects the errors and warnings that the readers of one document record.

use std::cell::{Cell, RefCell};

use super::dialect::Dialect;
use super::problem::Problem;

/// Maximum number of errors reported for one document.
const MAX_PROBLEMS: usize = 100;

/// The problems collected for one document.
pub(super) struct Report {
    pub(super) dialect: Dialect,
    /// Number of errors, including those beyond [`MAX_PROBLEMS`].
    pub(super) count: Cell<usize>,
    pub(super) problems: RefCell<Vec<Problem>>,
    /// Warnings about values that were accepted.
    pub(super) warnings: RefCell<Vec<Problem>>,
    /// The note about a skipped unknown field, which `read` returns.
    pub(super) skipped: Cell<Option<String>>,
}

impl Report {
    /// Counts an error, and stores it unless `MAX_PROBLEMS` are already stored.
    pub(super) fn record(&self, problem: impl FnOnce() -> Problem) {
        if self.count.replace(self.count.get() + 1) < MAX_PROBLEMS {
            self.problems.borrow_mut().push(problem());
        }
    }
}
