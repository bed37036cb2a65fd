//! Decides which questions are asked often enough to be answered in the kernel.

use std::collections::HashMap;

use crate::layout::Question;

/// Queries per interval from which a question is answered in the kernel. Rarer ones are not worth the
/// renewals.
const MIN_QUERIES: u32 = 4;
/// Intervals without a query after which a question is dropped.
const MAX_IDLE_INTERVALS: u32 = 8;

/// The frequent questions.
#[derive(Default)]
pub(crate) struct FrequentQuestions {
    /// The number of intervals since each question was last asked.
    idle_intervals: HashMap<Question, u32>,
}

impl FrequentQuestions {
    /// Counts an interval as idle for every question, until its queries are recorded.
    pub(crate) fn end_interval(&mut self) {
        for idle in self.idle_intervals.values_mut() {
            *idle += 1;
        }
    }

    /// Records the `queries` of the interval that has ended. Returns whether `question` is frequent.
    pub(crate) fn record(&mut self, question: &Question, queries: u32) -> bool {
        let is_frequent = queries >= MIN_QUERIES || self.idle_intervals.contains_key(question);
        if is_frequent && queries > 0 {
            self.idle_intervals.insert(*question, 0);
        }
        is_frequent
    }

    /// Returns whether `question` is frequent, and was asked recently enough to stay so.
    pub(crate) fn is_in_use(&self, question: &Question) -> bool {
        self.idle_intervals.get(question).is_some_and(|idle| *idle < MAX_IDLE_INTERVALS)
    }

    pub(crate) fn remove(&mut self, question: &Question) {
        self.idle_intervals.remove(question);
    }

    pub(crate) fn questions(&self) -> Vec<Question> {
        self.idle_intervals.keys().copied().collect()
    }

    pub(crate) fn count(&self) -> usize {
        self.idle_intervals.len()
    }
}
