//! The names of former members that this node knows about. The leader uses them to find the catalog
//! nodes whose agent is gone.

use std::collections::HashSet;

/// A bounded set of names that ignores ASCII case.
#[derive(Debug, Default)]
pub(super) struct FormerMembers(HashSet<String>);

impl FormerMembers {
    /// Adds a name. If the name is new and there are already `limit` names, evicts an arbitrary
    /// name.
    pub(super) fn insert(&mut self, name: &str, limit: usize) {
        if self.0.len() >= limit
            && !self.contains(name)
            && let Some(evicted) = self.0.iter().next().cloned()
        {
            self.0.remove(&evicted);
        }
        self.0.insert(name.to_ascii_lowercase());
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.0.contains(&name.to_ascii_lowercase())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_name_evicts_another() {
        let limit = 2;
        let mut former = FormerMembers::default();
        former.insert("a", limit);
        former.insert("b", limit);

        for known in ["A", "B"] {
            former.insert(known, limit);
            assert!(former.contains("a") && former.contains("b"), "{known}");
        }

        former.insert("c", limit);
        assert!(former.contains("c"));
        assert_eq!(former.0.len(), limit);
    }
}
