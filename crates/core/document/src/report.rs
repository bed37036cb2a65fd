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
    pub(super) error_count: Cell<usize>,
    pub(super) problems: RefCell<Vec<Problem>>,
    /// All warnings about a configuration file, for the operator.
    pub(super) warnings: RefCell<Vec<Problem>>,
    /// The note about the last unknown or ignored field of a request body.
    pub(super) ignored_note: Cell<Option<String>>,
}

impl Report {
    pub(super) fn new(dialect: Dialect) -> Self {
        Self {
            dialect,
            error_count: Cell::new(0),
            problems: RefCell::default(),
            warnings: RefCell::default(),
            ignored_note: Cell::new(None),
        }
    }

    /// Counts an error, and stores it unless `MAX_PROBLEMS` are already stored.
    pub(super) fn record(&self, problem: impl FnOnce() -> Problem) {
        let earlier_errors = self.error_count.get();
        self.error_count.set(earlier_errors + 1);
        if earlier_errors < MAX_PROBLEMS {
            self.problems.borrow_mut().push(problem());
        }
    }
}
