//! Decides which questions are asked often enough to be answered in the kernel.
//!
//! An *interval* is the time between two refreshes of the kernel's table.

use std::collections::HashMap;

use crate::layout::Question;

/// A question becomes frequent once it has this many queries in one interval. For a rarer question,
/// recomputing the answers in each interval is not worth the work.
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
    /// Adds an idle interval to every question. [`Self::record`] then resets the number for the
    /// questions that were asked in that interval.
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

#[cfg(test)]
mod tests {
    use super::*;

    const WEB: Question = [1; _];
    const DB: Question = [2; _];

    fn with_web() -> FrequentQuestions {
        let mut frequent = FrequentQuestions::default();
        frequent.record(&WEB, 4);
        frequent
    }

    fn pass_idle_intervals(frequent: &mut FrequentQuestions, count: u32) {
        for _ in 0..count {
            frequent.end_interval();
            assert!(frequent.record(&WEB, 0));
        }
    }

    #[test]
    fn question_is_admitted_from_four_queries_in_an_interval() {
        for (queries, is_admitted) in [(0, false), (3, false), (4, true), (255, true)] {
            let mut frequent = FrequentQuestions::default();
            assert_eq!(frequent.record(&WEB, queries), is_admitted, "{queries}");
            assert_eq!(frequent.is_in_use(&WEB), is_admitted, "{queries}");
            assert_eq!(frequent.count(), usize::from(is_admitted), "{queries}");
        }
    }

    #[test]
    fn queries_of_different_intervals_do_not_add_up() {
        let mut frequent = FrequentQuestions::default();
        for _ in 0..3 {
            frequent.end_interval();
            assert!(!frequent.record(&WEB, 3));
        }
    }

    #[test]
    fn question_is_out_of_use_after_eight_idle_intervals() {
        let mut frequent = with_web();
        pass_idle_intervals(&mut frequent, 7);
        assert!(frequent.is_in_use(&WEB));
        pass_idle_intervals(&mut frequent, 1);
        assert!(!frequent.is_in_use(&WEB));
    }

    #[test]
    fn one_query_keeps_an_admitted_question_in_use() {
        let mut frequent = with_web();
        pass_idle_intervals(&mut frequent, 7);
        frequent.end_interval();
        assert!(frequent.record(&WEB, 1));
        pass_idle_intervals(&mut frequent, 7);
        assert!(frequent.is_in_use(&WEB));
    }

    #[test]
    fn removed_question_must_be_admitted_again() {
        let mut frequent = with_web();
        frequent.record(&DB, 4);
        frequent.remove(&WEB);
        assert!(!frequent.record(&WEB, 3));
        assert_eq!(frequent.questions(), [DB]);
    }
}
