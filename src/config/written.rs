//! Remembers the keys that need a restart, so that a reload can name those that changed.

use std::collections::BTreeMap;

use itertools::Itertools as _;

use herald_base::document::{Node, Value};

/// The given keys that need a restart, with their values. `Debug` leaves them out: some are secret.
#[derive(Clone, Default, PartialEq, Eq, derive_more::Debug)]
pub struct KeyValues(#[debug(skip)] BTreeMap<String, serde_json::Value>);

impl KeyValues {
    /// Collects the keys of `tree` that are not `reloaded`.
    pub(super) fn of(tree: &Node, reloaded: &[&str]) -> Self {
        let mut keys = Self::default();
        keys.collect("", tree, reloaded);
        keys
    }

    /// Lists in order the keys that `newer` gives another value.
    pub fn needing_restart<'a>(&'a self, newer: &'a Self) -> Vec<&'a str> {
        let keys = self.0.keys().merge(newer.0.keys()).dedup();
        let changed = keys.filter(|key| self.0.get(*key) != newer.0.get(*key));
        changed.map(String::as_str).collect()
    }

    fn collect(&mut self, prefix: &str, object: &Node, reloaded: &[&str]) {
        for entry in object.entries() {
            let path = format!("{prefix}{}", entry.key.to_ascii_lowercase());
            match entry.node.value {
                _ if reloaded.contains(&&*path) => {}
                Value::Null => {}
                Value::Object(_) => self.collect(&format!("{path}."), &entry.node, reloaded),
                _ => drop(self.0.insert(path, entry.node.to_json())),
            }
        }
    }
}
