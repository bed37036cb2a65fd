//! The missing names that an agent watches.

use std::sync::Arc;

use arc_swap::ArcSwap;

use super::ViewKey;

/// The names that do not exist, but that the agent keeps watching with a blocking query. Unlike the
/// entries of `NegativeCache`, they have no TTL. DNS workers read the set without a lock.
#[derive(Clone, Debug, Default)]
pub struct AbsentNames(Arc<ArcSwap<imbl::HashSet<ViewKey>>>);

impl AbsentNames {
    /// Returns whether the name is known not to exist. The answer is as current as the latest
    /// response to the name's blocking query.
    pub fn contains(&self, key: &ViewKey) -> bool {
        self.0.load().contains(key)
    }

    /// Adds or removes a name. Only one task calls this, so no concurrent update can be lost.
    pub(super) fn set(&self, key: &ViewKey, is_absent: bool) {
        // Copy the set only if it changes, because this runs on every update.
        let names = self.0.load();
        match (names.contains(key), is_absent) {
            (false, true) => self.0.store(Arc::new(names.update(key.clone()))),
            (true, false) => self.0.store(Arc::new(names.without(key))),
            _ => {}
        }
    }
}
