//! Adding, replacing and removing the checks of instances and nodes.
//!
//! In this file, an index is always a Raft index. The `touch_*` methods advance the indexes of the
//! affected reads, and record which blocking queries to wake.

use std::sync::Arc;

use imbl::OrdSet;

use herald_types::{Check, CheckId, NodeName, PassthroughFields, Status};

use super::{Affects, EditResult, Editor, InvariantViolation};
use crate::catalog::instance::{CheckEntry, CheckSummary, Instance, any_critical, is_same_check};
use crate::catalog::keyed::{ByCheckId, ById};
use crate::catalog::state::NodeEntry;
use crate::catalog::transition::{Transition, Versions};
use crate::catalog::yielder::Yielder;

/// An instance before and after a change.
struct InstanceChange {
    before: Arc<Instance>,
    after: Arc<Instance>,
}

impl Editor<'_> {
    /// Adds a check, or replaces the one with its ID unless they are equal. Its service must exist.
    pub(crate) fn put_check(&mut self, node: &NodeName, mut check: Check) -> EditResult {
        let entry = self.node(node)?;
        if let Some(service_id) = &mut check.service_id {
            let Some(instance) = entry.instance(service_id) else {
                return Err(InvariantViolation("a check's service is missing"));
            };
            // IDs compare case-insensitively, so adopt the spelling that is already stored.
            *service_id = instance.service.id.clone();
        }

        let old = entry.check(&check.id).cloned();
        if let Some(old) = &old {
            // The check's own ID keeps its stored spelling too.
            check.id = old.check.id.clone();
            // Agents resend unchanged checks during anti-entropy; that must not wake blocking
            // queries.
            if is_same_check(&old.check, &check) {
                return Ok(());
            }
        }

        // Passthrough fields are registration fields that herald stores without interpreting them.
        // They tend to be the same for all checks of an agent, so share their allocation.
        let sibling = old.as_ref().or_else(|| entry.checks().next());
        let sibling_fields = sibling.and_then(|sibling| sibling.check.passthrough.as_ref());
        PassthroughFields::share(&mut check.passthrough, sibling_fields);

        // `since` is the time of the last status change, so a new output alone does not reset it.
        let since = match &old {
            Some(old) if old.check.status == check.status => old.since,
            _ => self.changes.time,
        };
        let new = Arc::new(CheckEntry {
            check,
            since,
            create_index: old.as_ref().map_or(self.create_index(), |old| old.create_index),
            modify_index: self.index,
        });
        self.replace_check(node, old.as_ref(), Some(&new))
    }

    /// Removes a check, if it exists.
    pub(crate) fn remove_check(&mut self, node: &NodeName, id: &CheckId) -> EditResult {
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
    ) -> EditResult {
        let index = self.index;

        if let Some(old) = old {
            self.state.totals.remove_check(old);
        }
        if let Some(new) = new {
            self.state.totals.add_check(new);
        }

        // Sessions that depend on the check are invalidated when it turns critical or is removed.
        if let Some(old) = old
            && new.is_none_or(|new| new.check.status == Status::Critical)
        {
            self.emit_check_lost(node, &old.check.id);
        }
        self.record_status_change(node, old, new)?;

        let entry = self.node_mut(node)?;
        entry.checks_index = index;
        replace_in_set(&mut entry.checks, old, new);
        // A replacement can turn a node check into a check of an instance, or the reverse, so `old`
        // and `new` are filtered separately.
        let old_node_check = old.filter(|stored| stored.check.service_id.is_none());
        let new_node_check = new.filter(|stored| stored.check.service_id.is_none());
        replace_in_set(&mut entry.node_checks, old_node_check, new_node_check);
        let instance_changes = entry.replace_in_instances(old, new)?;
        self.touch_check_keys(node);

        // Each instance is also listed in its service's entry, which must point to the new copy.
        for InstanceChange { before, after } in instance_changes {
            self.replace_in_service(Some(&before), Some(&after), Affects::CHECKS)?;
        }
        if old_node_check.is_some() || new_node_check.is_some() {
            self.update_node_health(node)?;
        }
        Ok(())
    }

    /// Records the change of a check for the catalog's change history, if its status differs. New
    /// output alone is not recorded.
    fn record_status_change(
        &mut self,
        node: &NodeName,
        old: Option<&Arc<CheckEntry>>,
        new: Option<&Arc<CheckEntry>>,
    ) -> EditResult {
        let old_status = old.map(|entry| entry.check.status);
        let new_status = new.map(|entry| entry.check.status);
        if old_status == new_status {
            return Ok(());
        }

        let entry = self.node(node)?;
        let versions = Versions::new(old, new);
        let owner = versions.latest().and_then(|check| entry.owner_of(check));
        let service = owner.map(|instance| Arc::clone(&instance.service));
        let transition = Transition::Check(entry.node.name.clone(), service, versions);
        self.record(transition);
        Ok(())
    }

    /// Updates the health of all instances on a node after a node check (one without a service)
    /// changed.
    fn update_node_health(&mut self, node: &NodeName) -> EditResult {
        let entry = self.node_mut(node)?;
        let summary = CheckSummary::from_checks(entry.node_checks());
        let summary_changed = entry.check_summary != summary;
        entry.check_summary = summary;

        let node_instances: Vec<_> = entry.instances().cloned().collect();
        let mut yielder = Yielder::default();
        for instance in node_instances {
            yielder.step();
            // Health reads include the node's checks in full, so they see every change. DNS answers
            // depend only on the summary, so the instance's DNS data is marked dirty only if the
            // summary changed.
            self.touch_service(&instance.service.name, Affects::HEALTH)?;
            if summary_changed {
                self.mark_dirty(&instance);
            } else {
                self.log_instance(&instance);
            }
        }
        Ok(())
    }
}

impl NodeEntry {
    /// Replaces a check in the instance that it belonged to and in the one that it now belongs to,
    /// which are usually the same. Returns each affected instance before and after the change.
    fn replace_in_instances(
        &mut self,
        old: Option<&Arc<CheckEntry>>,
        new: Option<&Arc<CheckEntry>>,
    ) -> EditResult<Vec<InstanceChange>> {
        let old_service = old.and_then(|entry| entry.check.service_id.as_ref());
        let new_service = new.and_then(|entry| entry.check.service_id.as_ref());
        let mut changes = Vec::with_capacity(1);

        // A check can move to another instance. If it stays, one replacement is enough.
        let leaves_instance = old_service.is_some() && old_service != new_service;
        if leaves_instance && let Some(check) = old {
            changes.push(self.replace_in_owner_of(check, old, None)?);
        }
        if new_service.is_some()
            && let Some(check) = new
        {
            changes.push(self.replace_in_owner_of(check, old, new)?);
        }
        Ok(changes)
    }

    /// Replaces `old` with `new` in the instance that `check` belongs to. `check` only selects the
    /// instance, and is one of `old` and `new`.
    fn replace_in_owner_of(
        &mut self,
        check: &CheckEntry,
        old: Option<&Arc<CheckEntry>>,
        new: Option<&Arc<CheckEntry>>,
    ) -> EditResult<InstanceChange> {
        let Some(before) = self.owner_of(check).cloned() else {
            return Err(InvariantViolation("a check's service is missing"));
        };
        let after = with_check(&before, old, new);
        self.instances.insert(ById(Arc::clone(&after)));
        Ok(InstanceChange { before, after })
    }
}

/// Replaces `old` with `new`, which has the same ID.
fn replace_in_set(
    checks: &mut OrdSet<ByCheckId>,
    old: Option<&Arc<CheckEntry>>,
    new: Option<&Arc<CheckEntry>>,
) {
    if let Some(new) = new {
        checks.insert(ByCheckId(Arc::clone(new)));
    } else if let Some(old) = old {
        checks.remove(&old.check.id);
    }
}

/// Returns a copy of the instance with the check `old` replaced by `new`.
fn with_check(
    instance: &Instance,
    old: Option<&Arc<CheckEntry>>,
    new: Option<&Arc<CheckEntry>>,
) -> Arc<Instance> {
    let old_id = old.map(|entry| &entry.check.id);
    let others = instance.checks.iter().filter(|entry| Some(&entry.check.id) != old_id);
    let mut checks: Vec<_> = others.chain(new).cloned().collect();
    checks.sort_unstable_by(|left, right| left.check.id.cmp(&right.check.id));

    // A transaction adds an instance first and its checks afterwards, all at one Raft index. In
    // between, the instance has no critical check, but that must not count as having been healthy.
    let is_initial_check =
        old.is_none() && new.is_some_and(|check| check.create_index == instance.create_index);
    Arc::new(Instance {
        never_healthy: (instance.never_healthy || is_initial_check) && any_critical(&checks),
        checks: checks.into(),
        ..instance.clone()
    })
}
