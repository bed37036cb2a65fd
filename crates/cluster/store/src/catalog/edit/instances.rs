//! Adding, replacing and removing instances, and updating their services to match.
//!
//! The `touch*` methods advance the Raft indexes of the reads that a change affects, or record
//! which blocking queries to wake. `Affects` says which reads of a service see the change.
//! `mark_dirty` records that an instance's DNS data must be rebuilt.

use std::sync::Arc;

use herald_types::{Check, NodeName, Service, ServiceId, ServiceName};

use super::{Affects, EditResult, Editor, InvariantViolation};
use crate::catalog::instance::{
    CheckEntry, Instance, any_critical, distinct_tags, is_same_service,
};
use crate::catalog::keyed::{AddressEntry, ByCheckId, ById, ByNodeAndId};
use crate::catalog::keys::WatchKey;
use crate::catalog::service_view::ServiceView;
use crate::catalog::slot::Slot;
use crate::catalog::state::ServiceEntry;
use crate::catalog::transition::{Transition, Versions};

impl Editor<'_> {
    /// Adds an instance, or replaces the one with its ID unless they are equal. Existing checks are
    /// retained.
    pub(crate) fn put_instance(&mut self, node: &NodeName, mut service: Service) -> EditResult {
        let entry = self.node(node)?;
        let old = entry.instance(&service.id).cloned();
        if let Some(old) = &old
            && is_same_service(&old.service, &service)
        {
            return Ok(());
        }

        // Use the stored spelling of the node's name, not the caller's.
        let node_name = entry.node.name.clone();
        if let Some(entry) = self.state.services.get(&service.name) {
            entry.intern(&mut service);
        }
        let previous = old.as_deref();
        let has_moved = previous.is_some_and(|old| {
            old.service.address != service.address || old.service.port != service.port
        });
        // A new instance has no checks yet. A moved instance starts afresh: its health at the old
        // address and port no longer counts.
        let never_healthy = previous
            .is_some_and(|old| old.never_healthy || (has_moved && old.has_critical_check()));
        let new = Arc::new(Instance {
            node: node_name,
            never_healthy,
            checks: previous.map_or_else(Box::default, |old| old.checks.clone()),
            create_index: previous.map_or(self.create_index(), |old| old.create_index),
            modify_index: self.index,
            service: Arc::new(service),
        });

        let affects_checks = previous.is_some_and(|old| {
            // Reads of checks include the name and tags of the service.
            let has_same_name_and_tags = old.service.name.same_spelling(&new.service.name)
                && old.service.tags == new.service.tags;
            // Reads of checks do not include the address and port. But programs such as fabio fetch
            // the address and port again only when their blocking query on the checks returns.
            !old.checks.is_empty() && (has_moved || !has_same_name_and_tags)
        });
        let affects = Affects::instances(affects_checks);

        if let Some(old) = &old {
            self.state.totals.remove_instance(&old.service);
        }
        self.state.totals.add_instance(&new.service);

        let entry = self.touch_node_services(node, affects_checks)?;
        entry.instances.insert(ById(Arc::clone(&new)));
        let versions = Versions::new(previous.map(|old| &old.service), Some(&new.service));
        let transition = Transition::Instance(Arc::clone(&entry.node), versions);
        self.record(transition);
        self.replace_in_service(old.as_ref(), Some(&new), affects)
    }

    /// Adds a new instance with new checks, which is the common case of a registration. Equivalent
    /// to [`put_instance`](Self::put_instance) followed by [`put_check`](Self::put_check) for each
    /// check, but looks up and modifies each entry only once.
    pub(crate) fn add_instance(
        &mut self,
        node: &NodeName,
        mut service: Service,
        checks: Vec<Check>,
    ) -> EditResult {
        if let Some(entry) = self.state.services.get(&service.name) {
            entry.intern(&mut service);
        }

        let modify_index = self.index;
        let create_index = self.create_index();
        let since = self.changes.time;
        let to_entry = |mut check: Check| {
            // Share the ID's allocation.
            check.service_id = Some(service.id.clone());
            Arc::new(CheckEntry { check, create_index, modify_index, since })
        };
        let mut checks: Vec<_> = checks.into_iter().map(to_entry).collect();
        // `Instance::checks` is sorted by ID.
        checks.sort_unstable_by(|left, right| left.check.id.cmp(&right.check.id));

        self.state.totals.add_instance(&service);
        for check in &checks {
            self.state.totals.add_check(check);
        }

        let affects = Affects::instances(!checks.is_empty());
        let entry = self.touch_node_services(node, affects.checks)?;
        for check in &checks {
            entry.checks.insert(ByCheckId(Arc::clone(check)));
        }
        let new = Arc::new(Instance {
            node: entry.node.name.clone(),
            service: Arc::new(service),
            never_healthy: any_critical(&checks),
            checks: checks.into(),
            create_index,
            modify_index,
        });
        entry.instances.insert(ById(Arc::clone(&new)));

        let versions = Versions::new(None, Some(&new.service));
        let transition = Transition::Instance(Arc::clone(&entry.node), versions);
        self.record(transition);
        // Most checks start out critical and without a reason (an output or a maintenance note).
        // Such a check is not worth an entry in the catalog's change history.
        for check in new.checks.iter().filter(|stored| !stored.check.reason().is_empty()) {
            let owner = Arc::clone(&new.service);
            let versions = Versions::new(None, Some(check));
            self.record(Transition::Check(new.node.clone(), Some(owner), versions));
        }

        self.replace_in_service(None, Some(&new), affects)
    }

    /// Removes an instance and its checks, if it exists.
    pub(crate) fn remove_instance(&mut self, node: &NodeName, id: &ServiceId) -> EditResult {
        let Some(old) = self.node(node)?.instance(id).cloned() else {
            return Ok(());
        };

        let affects = Affects::instances(!old.checks.is_empty());
        let entry = self.touch_node_services(node, affects.checks)?;
        entry.instances.remove(id);
        for check in &old.checks {
            entry.checks.remove(&check.check.id);
        }

        let versions = Versions::new(Some(&old.service), None);
        let transition = Transition::Instance(Arc::clone(&entry.node), versions);
        self.record(transition);

        self.state.totals.remove_instance(&old.service);
        for check in &old.checks {
            self.state.totals.remove_check(check);
            // Sessions that depend on these checks must be invalidated.
            self.emit_check_lost(node, &check.check.id);
        }
        self.replace_in_service(Some(&old), None, affects)
    }

    /// Replaces `old` with `new` in the service entries. `None` stands for an absent instance.
    pub(super) fn replace_in_service(
        &mut self,
        old: Option<&Arc<Instance>>,
        new: Option<&Arc<Instance>>,
        affects: Affects,
    ) -> EditResult {
        // Add before removing, so that the service is not deleted in between.
        if let Some(new) = new {
            self.add_to_service(new, affects);
        }
        if let Some(old) = old {
            self.remove_from_service(old, new, affects)?;
        }

        if affects.instances {
            // For each table, this holds the Raft index of its last change.
            let tables = &mut self.state.indexes;
            // Several changes at one Raft index become visible together, so count them once.
            if tables.services != self.index {
                tables.instance_changes += 1;
            }
            tables.services = self.index;
            self.touch_key(WatchKey::Services);
            for instance in old.into_iter().chain(new) {
                self.log_address(&instance.service.address);
            }
        }
        Ok(())
    }

    fn add_to_service(&mut self, new: &Arc<Instance>, affects: Affects) {
        let name = &new.service.name;
        let index = self.index;

        // A new entry waits in `created` and is inserted at the end, because the map's `entry` API
        // would search for the name up to three times.
        let mut created = None;
        let entry = if let Some(entry) = self.state.services.get_mut(name) {
            Arc::make_mut(entry)
        } else {
            self.state.totals.add_service(name);
            created.insert(ServiceEntry::new(name.clone(), self.service_slot(name), index))
        };
        entry.instances.insert(ByNodeAndId(Arc::clone(new)));
        entry.touch(index, affects);

        // A change of checks alone leaves tags and addresses as they are. `remove_from_service`
        // skips them likewise.
        if affects.instances {
            for tag in distinct_tags(&new.service.tags) {
                // The catalog counts a tag once per service, so add it only for the first instance
                // that has it.
                let is_new_tag = entry.tags.add(Arc::clone(tag));
                if is_new_tag {
                    self.state.tags.add(tag.to_ascii_lowercase().into());
                    self.state.totals.add_tag(tag);
                }
            }
            if let Some(ip) = new.service.address.ip() {
                let owner = AddressEntry::new(ip, entry.name.clone());
                self.state.service_addresses.add(owner);
            }
        }

        if let Some(entry) = created {
            self.state.services.insert(name.clone(), Arc::new(entry));
        }
        self.add_watch_keys(name, affects);
        self.mark_dirty(new);
    }

    /// Returns the slot for a service that is being created. A slot is the cell that holds the data
    /// from which DNS answers are built.
    fn service_slot(&self, name: &ServiceName) -> Arc<Slot<ServiceView>> {
        // If the service has been removed since the last publication, DNS workers may have cached
        // its slot, so that slot is reused.
        let entry = self.published.services.get(name);
        entry.map_or_else(Arc::default, |entry| Arc::clone(&entry.slot))
    }

    /// Removes `old` from its service, and removes the service if that leaves it empty. `new` is
    /// the replacement of `old`, if any, which `add_to_service` has already added.
    fn remove_from_service(
        &mut self,
        old: &Arc<Instance>,
        new: Option<&Arc<Instance>>,
        affects: Affects,
    ) -> EditResult {
        let name = &old.service.name;
        let key = ByNodeAndId(Arc::clone(old));
        // If the key is the same, inserting the new instance has already replaced the old one.
        let was_replaced =
            new.is_some_and(|new| new.service.name == *name && ByNodeAndId(Arc::clone(new)) == key);
        if was_replaced && !affects.instances {
            return Ok(());
        }

        let Some(entry) = self.state.services.get_mut(name).map(Arc::make_mut) else {
            return Err(InvariantViolation("an instance's service is missing"));
        };
        if !was_replaced {
            let removed = entry.instances.remove(&key);
            if removed.is_none() {
                return Err(InvariantViolation("an instance is missing from its service"));
            }
        }

        if affects.instances {
            for tag in distinct_tags(&old.service.tags) {
                let was_last_use = entry.tags.remove(tag);
                if was_last_use {
                    self.state.totals.remove_tag(tag);
                    self.state.tags.remove(&tag.to_ascii_lowercase().into());
                }
            }
            if let Some(ip) = old.service.address.ip() {
                let owner = AddressEntry::new(ip, entry.name.clone());
                self.state.service_addresses.remove(&owner);
            }
        }

        entry.touch(self.index, affects);
        if entry.is_empty() {
            self.state.totals.remove_service(name);
            self.state.services.remove(name);
            // Reads of a missing service return this Raft index, so that the index that a blocking
            // query sees does not go backwards.
            self.state.indexes.service_extinction = self.index;
            // All reads of the service now fall back to that index, including those of its checks.
            self.add_watch_keys(name, Affects::ALL);
        }
        self.add_watch_keys(name, affects);
        self.mark_dirty(old);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_tags_are_deduplicated_quickly() {
        // Each tag has 200 digits and occurs twice. A quadratic algorithm would take minutes.
        let tags: Vec<Arc<str>> =
            (0..400_000).map(|number| format!("{:0200}", number / 2).into()).collect();
        assert_eq!(distinct_tags(&tags).len(), 200_000);
    }
}
