//! Adding, replacing and removing instances, and updating their services to match.

use std::sync::Arc;

use herald_types::{Check, NodeName, Service, ServiceId};

use super::{Broken, Edit, Touch};
use crate::catalog::instance::{CheckEntry, Instance, distinct, is_same_service};
use crate::catalog::keyed::{AddressEntry, ByCheckId, ById, ByOwner};
use crate::catalog::keys::WatchKey;
use crate::catalog::state::ServiceEntry;
use crate::catalog::transition::{Transition, Versions};

impl Edit<'_> {
    /// Adds an instance, or replaces the one with its ID unless they are equal. Existing checks are
    /// retained.
    pub(in crate::catalog) fn put_instance(
        &mut self,
        node: &NodeName,
        mut service: Service,
    ) -> Result<(), Broken> {
        let entry = self.node(node)?;
        let old = entry.instance(&service.id).cloned();
        if let Some(old) = &old
            && is_same_service(&old.service, &service)
        {
            return Ok(());
        }
        let name = entry.node.name.clone();
        if let Some(entry) = self.state.services.get(&service.name) {
            entry.share_parts(&mut service);
        }
        let kept = old.as_deref();
        let new = Arc::new(Instance {
            node: name,
            checks: kept.map_or_else(Box::default, |old| old.checks.clone()),
            create_index: kept.map_or(self.index, |old| old.create_index),
            modify_index: self.index,
            service: Arc::new(service),
        });
        // Check rows include the name and tags of their service.
        let checks = kept.is_some_and(|old| {
            let same = old.service.name.same_spelling(&new.service.name)
                && old.service.tags == new.service.tags;
            !old.checks.is_empty() && !same
        });
        let touch = Touch::instances(checks);
        if let Some(old) = &old {
            self.state.tally.count_instance(&old.service, false);
        }
        self.state.tally.count_instance(&new.service, true);
        let entry = self.touch_host(node, checks)?;
        entry.instances.insert(ById(Arc::clone(&new)));
        let versions = Versions::new(kept.map(|old| &old.service), Some(&new.service));
        let transition = Transition::Instance(Arc::clone(&entry.node), versions);
        self.record(transition);
        self.exchange(old.as_ref(), Some(&new), touch)
    }

    /// Adds a new instance with new checks, which is the common case of a registration. Equivalent
    /// to [`put_instance`](Self::put_instance) followed by [`put_check`](Self::put_check) for each
    /// check, but looks up and modifies each entry only once.
    pub(in crate::catalog) fn add_instance(
        &mut self,
        node: &NodeName,
        mut service: Service,
        checks: Vec<Check>,
    ) -> Result<(), Broken> {
        if let Some(entry) = self.state.services.get(&service.name) {
            entry.share_parts(&mut service);
        }
        let (index, since) = (self.index, self.changes.time);
        let mut checks: Vec<_> = checks
            .into_iter()
            .map(|mut check| {
                // Share the ID's allocation.
                check.service_id = Some(service.id.clone());
                Arc::new(CheckEntry {
                    check,
                    create_index: index,
                    modify_index: index,
                    since,
                })
            })
            .collect();
        checks.sort_unstable_by(|left, right| left.check.id.cmp(&right.check.id));
        self.state.tally.count_instance(&service, true);
        for check in &checks {
            self.state.tally.count_check(check, true);
        }
        let touch = Touch::instances(!checks.is_empty());
        let entry = self.touch_host(node, touch.checks)?;
        for check in &checks {
            entry.checks.insert(ByCheckId(Arc::clone(check)));
        }
        let new = Arc::new(Instance {
            node: entry.node.name.clone(),
            service: Arc::new(service),
            checks: checks.into(),
            create_index: index,
            modify_index: index,
        });
        entry.instances.insert(ById(Arc::clone(&new)));
        let versions = Versions::new(None, Some(&new.service));
        let transition = Transition::Instance(Arc::clone(&entry.node), versions);
        self.record(transition);
        // Most checks start out critical without a reason, which is not worth a history entry.
        for check in new.checks.iter().filter(|it| !it.check.reason().is_empty()) {
            let (owner, versions) = (Arc::clone(&new.service), Versions::new(None, Some(check)));
            self.record(Transition::Check(new.node.clone(), Some(owner), versions));
        }
        self.exchange(None, Some(&new), touch)
    }

    /// Removes an instance and its checks, if it exists.
    pub(in crate::catalog) fn remove_instance(
        &mut self,
        node: &NodeName,
        id: &ServiceId,
    ) -> Result<(), Broken> {
        let Some(old) = self.node(node)?.instance(id).cloned() else {
            return Ok(());
        };
        let touch = Touch::instances(!old.checks.is_empty());
        let entry = self.touch_host(node, touch.checks)?;
        entry.instances.remove(id);
        for check in &old.checks {
            entry.checks.remove(&check.check.id);
        }
        let versions = Versions::new(Some(&old.service), None);
        let transition = Transition::Instance(Arc::clone(&entry.node), versions);
        self.record(transition);
        self.state.tally.count_instance(&old.service, false);
        for check in &old.checks {
            self.state.tally.count_check(check, false);
            self.lose_check(node, &check.check.id);
        }
        self.exchange(Some(&old), None, touch)
    }

    /// Replaces `old` with `new` in the service entries. `None` stands for an absent instance.
    pub(super) fn exchange(
        &mut self,
        old: Option<&Arc<Instance>>,
        new: Option<&Arc<Instance>>,
        touch: Touch,
    ) -> Result<(), Broken> {
        // Add before removing, so that the service is not deleted in between.
        if let Some(new) = new {
            self.enter_service(new, touch);
        }
        if let Some(old) = old {
            self.leave_service(old, new, touch)?;
        }
        if touch.instances {
            let tables = &mut self.state.tables;
            // Several changes at one index become visible together, so count them once.
            if tables.services != self.index {
                tables.instance_changes += 1;
            }
            tables.services = self.index;
            self.changes.keys.push(WatchKey::Services);
        }
        Ok(())
    }

    fn enter_service(&mut self, new: &Arc<Instance>, touch: Touch) {
        let name = &new.service.name;
        let (published, index) = (self.published, self.index);
        let (services, tally) = (&mut self.state.services, &mut self.state.tally);
        let entry = services.entry(name.clone()).or_insert_with(|| {
            tally.count_service(name, true);
            // Reuse the published slot: a linked slot must never be replaced.
            let known = published.services.get(name);
            let slot = known.map_or_else(Arc::default, |known| Arc::clone(&known.slot));
            Arc::new(ServiceEntry::new(name.clone(), slot, index))
        });
        let entry = Arc::make_mut(entry);
        entry.instances.insert(ByOwner(Arc::clone(new)));
        entry.touch(index, touch);
        if touch.instances {
            for tag in distinct(&new.service.tags) {
                if entry.tags.add(Arc::clone(tag)) {
                    self.state.tags.add(tag.to_ascii_lowercase().into());
                    self.state.tally.count_tag(tag, true);
                }
            }
            if let Some(ip) = new.service.address.ip() {
                let owner = AddressEntry::new(ip, entry.name.clone());
                self.state.service_addresses.add(owner);
            }
        }
        self.announce(name, touch);
        self.mark(new);
    }

    fn leave_service(
        &mut self,
        old: &Arc<Instance>,
        new: Option<&Arc<Instance>>,
        touch: Touch,
    ) -> Result<(), Broken> {
        let name = &old.service.name;
        let place = ByOwner(Arc::clone(old));
        // If the key is the same, inserting the new instance has already replaced the old one.
        let replaced =
            new.is_some_and(|new| new.service.name == *name && ByOwner(Arc::clone(new)) == place);
        if replaced && !touch.instances {
            return Ok(());
        }
        let entry = self.state.services.get_mut(name).map(Arc::make_mut);
        let entry = entry.ok_or(Broken("an instance without its service"))?;
        if !replaced && entry.instances.remove(&place).is_none() {
            return Err(Broken("an instance that its service does not know"));
        }
        if touch.instances {
            for tag in distinct(&old.service.tags) {
                if entry.tags.remove(tag) {
                    self.state.tally.count_tag(tag, false);
                    self.state.tags.remove(&tag.to_ascii_lowercase().into());
                }
            }
            if let Some(ip) = old.service.address.ip() {
                let owner = AddressEntry::new(ip, entry.name.clone());
                self.state.service_addresses.remove(&owner);
            }
        }
        entry.touch(self.index, touch);
        if entry.is_empty() {
            self.state.tally.count_service(name, false);
            self.state.services.remove(name);
            self.state.tables.service_extinction = self.index;
            self.announce(name, Touch::instances(true));
        }
        self.announce(name, touch);
        self.mark(old);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_tags_are_told_apart_in_time() {
        // A quadratic algorithm would take minutes.
        let tags: Vec<Arc<str>> = (0..400_000)
            .map(|n| format!("{:0200}", n / 2).into())
            .collect();
        assert_eq!(distinct(&tags).len(), 200_000);
    }
}
