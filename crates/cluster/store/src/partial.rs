//! What is known about the names of a partial catalog: one that holds only the names that have been
//! looked up, as on a client agent. The agent's cache asks the servers whether a name exists, and
//! DNS reads the result.

use std::net::IpAddr;
use std::sync::Arc;

use arc_swap::ArcSwap;

use herald_types::{NodeName, ServiceName};

/// A name that a partial catalog holds either completely or not at all.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum CatalogKey {
    /// All instances of a service.
    Service(ServiceName),
    /// A node.
    Node(NodeName),
    /// The node or service that has an IP address, for reverse lookups.
    Address(IpAddr),
}

/// Whether a name exists, according to a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// The name exists and is now in the local catalog.
    Present,
    /// The name does not exist.
    Missing,
}

/// The names that do not exist, but that the agent keeps watching for DNS failover. Unlike the
/// entries of a negative cache, they have no TTL. DNS workers read the set without a lock.
#[derive(Clone, Debug, Default)]
pub struct AbsentNames(Arc<ArcSwap<imbl::HashSet<CatalogKey>>>);

impl AbsentNames {
    /// Returns whether the name is known not to exist. The answer is as current as the cached
    /// names that do.
    pub fn contains(&self, key: &CatalogKey) -> bool {
        self.0.load().contains(key)
    }

    /// Adds or removes a name. Only one task may call this, or a concurrent update could be lost.
    pub fn set(&self, key: &CatalogKey, is_absent: bool) {
        // Copy the set only if it changes, because this runs on every update.
        let names = self.0.load();
        if names.contains(key) == is_absent {
            return;
        }
        let updated = if is_absent { names.update(key.clone()) } else { names.without(key) };
        self.0.store(Arc::new(updated));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clones_see_which_names_are_absent() {
        let writer = AbsentNames::default();
        let reader = writer.clone();
        let service = CatalogKey::Service("web".parse().unwrap());
        let node = CatalogKey::Node("web".parse().unwrap());

        writer.set(&service, true);
        assert!(reader.contains(&service));
        assert!(!reader.contains(&node));

        writer.set(&service, false);
        assert!(!reader.contains(&service));
    }
}
