//! Names of former members, as far as this node has heard of them.

use std::collections::HashSet;

/// Names without regard to ASCII case.
#[derive(Debug, Default)]
pub(super) struct Former(HashSet<String>);

impl Former {
    /// Notes a name. Where there are `limit` already, any other one makes room.
    pub(super) fn note(&mut self, name: &str, limit: usize) {
        if self.0.len() >= limit
            && let Some(other) = self.0.iter().next().cloned()
        {
            self.0.remove(&other);
        }
        self.0.insert(name.to_ascii_lowercase());
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.0.contains(&name.to_ascii_lowercase())
    }
}
