//! Finds the answers in the kernel that a change of the catalog makes outdated.

use std::collections::{HashMap, HashSet};

use herald_dns::answer::precompute::Dependencies;

use crate::layout::Question;

/// The names of the services and nodes from which the answers to each question were computed.
#[derive(Default)]
pub(crate) struct DependencyIndex {
    by_question: HashMap<Question, Dependencies>,
    /// The reverse of `by_question`.
    by_name: HashMap<Box<[u8]>, HashSet<Question>>,
}

impl DependencyIndex {
    /// Replaces the names that `question` depends on. If `names` is empty, the question is
    /// forgotten.
    pub(crate) fn set(&mut self, question: &Question, names: Dependencies) {
        self.remove(question);
        for name in &names {
            self.by_name.entry(name.clone()).or_default().insert(*question);
        }
        if !names.is_empty() {
            self.by_question.insert(*question, names);
        }
    }

    /// Forgets `question`, and returns whether it was known.
    pub(crate) fn remove(&mut self, question: &Question) -> bool {
        let Some(names) = self.by_question.remove(question) else {
            return false;
        };
        for name in names {
            if let Some(questions) = self.by_name.get_mut(&name) {
                questions.remove(question);
                if questions.is_empty() {
                    self.by_name.remove(&name);
                }
            }
        }
        true
    }

    /// Returns the questions that depend on any of `names`, or all questions if `names` is `None`.
    /// A question appears once for each of the names that it depends on.
    pub(crate) fn dependents(&self, names: Option<&[Box<[u8]>]>) -> Vec<Question> {
        let Some(names) = names else {
            return self.by_question.keys().copied().collect();
        };
        names.iter().filter_map(|name| self.by_name.get(name)).flatten().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEB: Question = [1; _];
    const DB: Question = [2; _];

    fn names(texts: &[&str]) -> Dependencies {
        texts.iter().map(|text| Box::from(text.as_bytes())).collect()
    }

    /// Returns an index of two services that share the node `n1`.
    fn index() -> DependencyIndex {
        let mut index = DependencyIndex::default();
        index.set(&WEB, names(&["web", "n1"]));
        index.set(&DB, names(&["db", "n1"]));
        index
    }

    fn outdated_by(index: &DependencyIndex, changed: &[&str]) -> Vec<Question> {
        let mut questions = index.dependents(Some(&names(changed)));
        questions.sort_unstable();
        questions
    }

    #[test]
    fn change_outdates_only_the_questions_that_depend_on_its_names() {
        let index = index();
        assert_eq!(outdated_by(&index, &["web"]), [WEB]);
        assert_eq!(outdated_by(&index, &["n1"]), [WEB, DB]);
        assert_eq!(outdated_by(&index, &["other", "db"]), [DB]);
        assert!(outdated_by(&index, &[]).is_empty());
    }

    #[test]
    fn change_of_everything_outdates_every_question() {
        let mut questions = index().dependents(None);
        questions.sort_unstable();
        assert_eq!(questions, [WEB, DB]);
    }

    #[test]
    fn renewed_answer_depends_only_on_its_new_names() {
        let mut index = index();
        index.set(&WEB, names(&["web", "n2"]));
        assert_eq!(outdated_by(&index, &["n1"]), [DB]);
        assert_eq!(outdated_by(&index, &["n2"]), [WEB]);
        assert_eq!(outdated_by(&index, &["web"]), [WEB]);
    }

    #[test]
    fn question_without_names_is_forgotten() {
        let mut index = index();
        index.set(&WEB, Dependencies::new());
        assert_eq!(index.dependents(None), [DB]);
    }

    #[test]
    fn removal_tells_whether_the_question_was_known_and_leaves_no_name_behind() {
        let mut index = index();
        assert!(index.remove(&WEB));
        assert!(!index.remove(&WEB));
        assert_eq!(outdated_by(&index, &["web", "n1"]), [DB]);
        assert!(index.remove(&DB));
        assert!(index.by_name.is_empty());
    }
}
