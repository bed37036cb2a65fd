//! Tracks which alias checks watch which local services, so that they see changes immediately.

use std::collections::{BTreeMap, BTreeSet};

use herald_health::Mechanism;
use herald_types::{CheckId, NodeName, ServiceId};

/// Alias checks by their local target. Aliases of other nodes are not included.
#[derive(Debug)]
pub(super) struct Followers {
    node: NodeName,
    by_target: BTreeMap<Target, BTreeSet<CheckId>>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Target {
    Node,
    Service(ServiceId),
}

impl Followers {
    pub(super) fn new(node: NodeName) -> Self {
        Self {
            node,
            by_target: BTreeMap::new(),
        }
    }

    pub(super) fn add(&mut self, id: &CheckId, mechanism: &Mechanism) {
        if let Some(target) = self.target(mechanism) {
            let followers = self.by_target.entry(target).or_default();
            followers.insert(id.clone());
        }
    }

    pub(super) fn remove(&mut self, id: &CheckId, mechanism: &Mechanism) {
        let Some(target) = self.target(mechanism) else {
            return;
        };
        if let Some(followers) = self.by_target.get_mut(&target) {
            followers.remove(id);
            if followers.is_empty() {
                self.by_target.remove(&target);
            }
        }
    }

    /// Returns the aliases that watch `service`. For `None`, which stands for the node's checks,
    /// returns all aliases.
    pub(super) fn of(&self, service: Option<&ServiceId>) -> Vec<CheckId> {
        match service {
            None => self.by_target.values().flatten().cloned().collect(),
            // Fast path: most agents have no aliases, and this is called for every check result.
            Some(_) if self.by_target.is_empty() => Vec::new(),
            Some(service) => {
                let target = Target::Service(service.clone());
                let followers = self.by_target.get(&target);
                followers.into_iter().flatten().cloned().collect()
            }
        }
    }

    /// Returns the local target of an alias, or `None` if the check is not an alias or watches
    /// another node.
    fn target(&self, mechanism: &Mechanism) -> Option<Target> {
        let Mechanism::Alias { node, service } = mechanism else {
            return None;
        };
        let own = node.is_empty() || node.eq_ignore_ascii_case(self.node.as_str());
        // Anything that is not a valid service ID, such as the empty string, targets the node.
        let target = service.parse().map_or(Target::Node, Target::Service);
        own.then_some(target)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn alias(node: &str, service: &str) -> Mechanism {
        Mechanism::Alias {
            node: node.into(),
            service: service.into(),
        }
    }

    #[test]
    fn aliases_hear_of_what_they_follow_on_this_node() {
        let mut followers = Followers::new("n1".parse().unwrap());
        for (id, node, service) in [
            ("a", "", "web"),
            ("b", "N1", "web"),
            ("c", "n2", "web"),
            ("d", "n1", ""),
        ] {
            followers.add(&id.parse().unwrap(), &alias(node, service));
        }
        let of = |followers: &Followers, service: Option<&str>| {
            let service = service.map(|service| service.parse().unwrap());
            let found = followers.of(service.as_ref());
            found.iter().map(ToString::to_string).collect::<String>()
        };
        assert_eq!(of(&followers, Some("web")), "ab");
        assert_eq!(of(&followers, Some("db")), "");
        assert_eq!(of(&followers, None), "dab");
        followers.remove(&"a".parse().unwrap(), &alias("", "web"));
        assert_eq!(of(&followers, Some("web")), "b");
    }
}
