//! Records the settings that need a restart, so that a reload can report which of them changed.

use std::collections::BTreeMap;

use itertools::Itertools as _;

use herald_document::{Node, Value};

/// The configured values of settings that need a restart. `Debug` omits them, because some are
/// secret.
#[derive(Clone, Default, PartialEq, Eq, derive_more::Debug)]
pub struct RestartKeys(#[debug(skip)] BTreeMap<String, serde_json::Value>);

impl RestartKeys {
    /// Collects the settings in `tree`, except those in `reloadable`.
    pub(super) fn from_tree(tree: &Node, reloadable: &[&str]) -> Self {
        let mut keys = Self::default();
        keys.collect("", tree, reloadable);
        keys
    }

    /// Returns the settings whose value differs in `newer`, sorted by name.
    pub fn needing_restart<'a>(&'a self, newer: &'a Self) -> Vec<&'a str> {
        // Use the keys of both, so that added and removed settings count as changed.
        let keys = self.0.keys().merge(newer.0.keys()).dedup();
        let changed = keys.filter(|key| self.0.get(*key) != newer.0.get(*key));
        changed.map(String::as_str).collect()
    }

    /// Records the settings in `object` and its nested objects. `prefix` is the dotted path of
    /// `object`, including the final dot.
    fn collect(&mut self, prefix: &str, object: &Node, reloadable: &[&str]) {
        for entry in object.entries() {
            let path = format!("{prefix}{}", entry.key.to_ascii_lowercase());
            if reloadable.contains(&path.as_str()) {
                continue;
            }
            match entry.node.value {
                // `null` is the same as an absent setting.
                Value::Null => {}
                Value::Object(_) => self.collect(&format!("{path}."), &entry.node, reloadable),
                _ => {
                    self.0.insert(path, entry.node.to_json());
                }
            }
        }
    }
}
