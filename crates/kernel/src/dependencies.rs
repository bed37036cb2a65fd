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
    /// Replaces the names that `question` depends on. Without names, it is forgotten.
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

    /// Returns the questions that depend on any of `names`, some perhaps repeatedly, or all for `None`.
    pub(crate) fn dependents(&self, names: Option<&[Box<[u8]>]>) -> Vec<Question> {
        let Some(names) = names else {
            return self.by_question.keys().copied().collect();
        };
        names.iter().filter_map(|name| self.by_name.get(name)).flatten().copied().collect()
    }
}
