//! The names of former members that this node knows about.

use std::collections::HashSet;

/// A bounded set of names that ignores ASCII case.
#[derive(Debug, Default)]
pub(super) struct FormerMembers(HashSet<String>);

impl FormerMembers {
    /// Adds a name. If there are already `limit` names, evicts an arbitrary one.
    pub(super) fn insert(&mut self, name: &str, limit: usize) {
        if self.0.len() >= limit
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
