//! Tracks which alias checks watch which local services, so that the alias checks can run as soon
//! as their target changes. An alias check mirrors the health of another service or node.

use std::collections::{BTreeMap, BTreeSet};

use herald_health::CheckKind;
use herald_types::{CheckId, NodeName, ServiceId};

/// Alias checks by their local target. Aliases that watch other nodes are not included.
#[derive(Debug)]
pub(super) struct AliasIndex {
    node: NodeName,
    by_target: BTreeMap<Target, BTreeSet<CheckId>>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Target {
    Node,
    Service(ServiceId),
}

impl AliasIndex {
    pub(super) fn new(node: NodeName) -> Self {
        Self { node, by_target: BTreeMap::new() }
    }

    pub(super) fn add(&mut self, id: &CheckId, kind: &CheckKind) {
        if let Some(target) = self.target(kind) {
            let aliases = self.by_target.entry(target).or_default();
            aliases.insert(id.clone());
        }
    }

    pub(super) fn remove(&mut self, id: &CheckId, kind: &CheckKind) {
        let Some(target) = self.target(kind) else {
            return;
        };
        if let Some(aliases) = self.by_target.get_mut(&target) {
            aliases.remove(id);
            if aliases.is_empty() {
                self.by_target.remove(&target);
            }
        }
    }

    /// Returns the aliases that watch `service`. Pass `None` when a node check has changed, since
    /// that affects all aliases.
    pub(super) fn watching(&self, service: Option<&ServiceId>) -> Vec<CheckId> {
        match service {
            None => self.by_target.values().flatten().cloned().collect(),
            // Fast path: most agents have no aliases, and this is called for every check result.
            Some(_) if self.by_target.is_empty() => Vec::new(),
            Some(service) => {
                let target = Target::Service(service.clone());
                let aliases = self.by_target.get(&target);
                aliases.into_iter().flatten().cloned().collect()
            }
        }
    }

    /// Returns the local target of an alias, or `None` if the check is not an alias or watches
    /// another node.
    fn target(&self, kind: &CheckKind) -> Option<Target> {
        let CheckKind::Alias { node, service } = kind else {
            return None;
        };
        let is_local = node.is_empty() || node.eq_ignore_ascii_case(self.node.as_str());
        if !is_local {
            return None;
        }
        match service.parse() {
            Ok(service_id) => Some(Target::Service(service_id)),
            // Anything that is not a valid service ID, such as the empty string, targets the node.
            Err(_) => Some(Target::Node),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn alias(node: &str, service: &str) -> CheckKind {
        CheckKind::Alias { node: node.into(), service: service.into() }
    }

    #[test]
    fn aliases_are_indexed_by_local_target() {
        let mut aliases = AliasIndex::new("n1".parse().unwrap());
        for (id, node, service) in
            [("a", "", "web"), ("b", "N1", "web"), ("c", "n2", "web"), ("d", "n1", "")]
        {
            aliases.add(&id.parse().unwrap(), &alias(node, service));
        }
        let watching_ids = |aliases: &AliasIndex, service: Option<&str>| {
            let service = service.map(|service| service.parse().unwrap());
            let found = aliases.watching(service.as_ref());
            found.iter().map(ToString::to_string).collect::<String>()
        };

        // `watching_ids` concatenates the IDs. Alias `c` watches another node and is never
        // returned.
        assert_eq!(watching_ids(&aliases, Some("web")), "ab");
        assert_eq!(watching_ids(&aliases, Some("db")), "");
        // `d` comes first because its target, the node, sorts before services.
        assert_eq!(watching_ids(&aliases, None), "dab");

        aliases.remove(&"a".parse().unwrap(), &alias("", "web"));
        assert_eq!(watching_ids(&aliases, Some("web")), "b");
    }
}
