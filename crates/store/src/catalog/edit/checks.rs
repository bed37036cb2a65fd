//! Adding, replacing and removing the checks of instances and nodes.

use std::sync::Arc;

use imbl::OrdSet;

use herald_types::{Check, CheckId, NodeName, Rest, Status};

use super::{Broken, Edit, Touch};
use crate::catalog::instance::{CheckEntry, CheckSummary, Instance, is_same_check};
use crate::catalog::keyed::{ByCheckId, ById};
use crate::catalog::pace::Pace;
use crate::catalog::state::NodeEntry;
use crate::catalog::transition::{Transition, Versions};

/// An instance before and after a change.
type Exchange = (Arc<Instance>, Arc<Instance>);

impl Edit<'_> {
    /// Adds a check, or replaces the one with its ID unless they are equal. Its service must exist.
    pub(in crate::catalog) fn put_check(
        &mut self,
        node: &NodeName,
        mut check: Check,
    ) -> Result<(), Broken> {
        let entry = self.node(node)?;
        if let Some(service) = &mut check.service_id {
            let instance = entry.instance(service);
            let instance = instance.ok_or(Broken("a check without its service"))?;
            // IDs compare case-insensitively, so adopt the spelling that is already stored.
            *service = instance.service.id.clone();
        }
        let old = entry.check(&check.id).cloned();
        if let Some(old) = &old {
            check.id = old.check.id.clone();
            if is_same_check(&old.check, &check) {
                return Ok(());
            }
        }
        // An agent's checks tend to have the same passthrough fields, so share them.
        let neighbour = old.as_ref().or_else(|| entry.checks().next());
        let known = neighbour.and_then(|neighbour| neighbour.check.rest.as_ref());
        Rest::share(&mut check.rest, known);
        let unchanged = old.as_ref().filter(|old| old.check.status == check.status);
        let new = Arc::new(CheckEntry {
            since: unchanged.map_or(self.changes.time, |old| old.since),
            check,
            create_index: old.as_ref().map_or(self.index, |old| old.create_index),
            modify_index: self.index,
        });
        self.replace_check(node, old.as_ref(), Some(&new))
    }

    /// Removes a check, if it exists.
    pub(in crate::catalog) fn remove_check(
        &mut self,
        node: &NodeName,
        id: &CheckId,
    ) -> Result<(), Broken> {
        match self.node(node)?.check(id).cloned() {
            Some(old) => self.replace_check(node, Some(&old), None),
            None => Ok(()),
        }
    }

    /// Replaces `old` with `new` in their instance or node. Both have the same ID; `None` stands
    /// for an absent check.
    fn replace_check(
        &mut self,
        node: &NodeName,
        old: Option<&Arc<CheckEntry>>,
        new: Option<&Arc<CheckEntry>>,
    ) -> Result<(), Broken> {
        let index = self.index;
        for (check, added) in [(old, false), (new, true)] {
            if let Some(check) = check {
                self.state.tally.count_check(check, added);
            }
        }
        // Sessions that depend on the check are invalidated when it turns critical or is removed.
        if let Some(old) = old
            && new.is_none_or(|new| new.check.status == Status::Critical)
        {
            self.lose_check(node, &old.check.id);
        }
        if old.map(|it| it.check.status) != new.map(|it| it.check.status) {
            let (entry, versions) = (self.node(node)?, Versions::new(old, new));
            let owner = versions.newest().and_then(|check| entry.owner_of(check));
            let owner = owner.map(|instance| Arc::clone(&instance.service));
            self.record(Transition::Check(entry.node.name.clone(), owner, versions));
        }
        let entry = self.node_mut(node)?;
        entry.checks_index = index;
        replace_in(&mut entry.checks, old, new);
        let own = |check: &&Arc<CheckEntry>| check.check.service_id.is_none();
        let (own_old, own_new) = (old.filter(own), new.filter(own));
        replace_in(&mut entry.own_checks, own_old, own_new);
        let instances = entry.replace_in_instances(old, new)?;
        self.touch_check_keys(node);
        for (old, new) in instances {
            self.exchange(Some(&old), Some(&new), Touch::CHECKS)?;
        }
        if own_old.is_some() || own_new.is_some() {
            self.own_checks_changed(node)?;
        }
        Ok(())
    }

    /// Updates the health of all instances on a node after one of its own checks changed.
    fn own_checks_changed(&mut self, node: &NodeName) -> Result<(), Broken> {
        let entry = self.node_mut(node)?;
        let standing = CheckSummary::of(entry.own_checks.iter().map(|ByCheckId(check)| check));
        let seen_by_dns = entry.standing != standing;
        entry.standing = standing;
        let hosted: Vec<_> = entry.instances().cloned().collect();
        let mut pace = Pace::default();
        for instance in hosted {
            pace.step();
            self.touch_service(&instance.service.name, Touch::HEALTH)?;
            if seen_by_dns {
                self.mark(&instance);
            }
        }
        Ok(())
    }
}

impl NodeEntry {
    /// Replaces a check in the instances that it belonged to and now belongs to. Returns each
    /// affected instance before and after.
    fn replace_in_instances(
        &mut self,
        old: Option<&Arc<CheckEntry>>,
        new: Option<&Arc<CheckEntry>>,
    ) -> Result<Vec<Exchange>, Broken> {
        let service = |check: &Arc<CheckEntry>| check.check.service_id.clone();
        let (left, joined) = (old.and_then(service), new.and_then(service));
        let left = left.filter(|left| joined.as_ref() != Some(left));
        let lost = left.map(|id| (id, None));
        let gained = joined.map(|id| (id, new));
        let mut replaced = Vec::with_capacity(1);
        for (id, new) in lost.into_iter().chain(gained) {
            let before = self.instance(&id).cloned();
            let before = before.ok_or(Broken("a check without its service"))?;
            let after = with_check(&before, old, new);
            self.instances.insert(ById(Arc::clone(&after)));
            replaced.push((before, after));
        }
        Ok(replaced)
    }
}

fn replace_in(
    checks: &mut OrdSet<ByCheckId>,
    old: Option<&Arc<CheckEntry>>,
    new: Option<&Arc<CheckEntry>>,
) {
    match (old, new) {
        (_, Some(new)) => drop(checks.insert(ByCheckId(Arc::clone(new)))),
        (Some(old), None) => drop(checks.remove(&old.check.id)),
        (None, None) => {}
    }
}

/// Returns a copy of the instance with the check `old` replaced by `new`.
fn with_check(
    instance: &Instance,
    old: Option<&Arc<CheckEntry>>,
    new: Option<&Arc<CheckEntry>>,
) -> Arc<Instance> {
    let kept = instance.checks.iter();
    let kept = kept.filter(|check| old.is_none_or(|old| old.check.id != check.check.id));
    let mut checks: Vec<_> = kept.chain(new).cloned().collect();
    checks.sort_unstable_by(|left, right| left.check.id.cmp(&right.check.id));
    Arc::new(Instance {
        checks: checks.into(),
        ..instance.clone()
    })
}
