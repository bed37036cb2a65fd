//! `Health.Changes`: the instances of the whole catalog that have changed or gone since an index.
//! Only herald has this method.

use herald_store::acl::{Acl, Kind};
use herald_store::catalog::{Instance, NodeEntry};
use herald_store::delta::{Difference, InstanceName};
use herald_store::{Scope, State};
use herald_types::{Datacenter, Index};

use super::redact::{can_read_instance, can_read_node, can_read_service, read_whole_catalog};
use super::select::all_instances;
use crate::filter::{HealthRow, RowKind};
use crate::method::{Read, Row};
use crate::selection::Selection;
use crate::wire::{CheckServiceNode, QueryOptions, Text, record};
use crate::{MethodError, Permission, Permissions, Viewer};

// In `record!`, each field starts with its name on the wire, and `flatten` embeds the fields of
// another record.
record! {
    /// A request for the changes after the index `Since`, or for all instances if that is 0.
    ChangesRequest<'a> {
        "Since" since: u64,
        flatten { options: QueryOptions<'a> }
    }

    /// The instances that have changed or gone. If `Reset` is true, `Changed` has all instances, and
    /// any other is gone.
    HealthChanges<'a> {
        "Reset" is_reset: bool,
        "Changed" changed: Vec<CheckServiceNode<'a>>,
        "Removed" removed: Vec<RemovedInstance<'a>>,
    }

    /// An instance that is gone, or does not match the filter. The caller may never have had it.
    RemovedInstance<'a>: Deserialize {
        "Node" node: Text<'a>,
        "ServiceID" id: Text<'a>,
        "ServiceName" service: Text<'a>,
    }
}

/// Lists the instances that have changed or gone.
#[derive(Debug)]
pub struct Changes {
    since: Index,
    selection: Selection,
}

/// [`Changes::rows`] has already left out the hidden instances.
impl Row for HealthChanges<'_> {
    fn translate(&mut self) {
        self.changed.translate();
    }
}

impl Read for Changes {
    const METHOD: &'static str = "Health.Changes";
    const FIELD: &'static str = "Changes";
    const LIST: bool = false;
    type Request<'a> = ChangesRequest<'a>;
    type Row<'a> = HealthChanges<'a>;

    fn new(request: &ChangesRequest<'_>) -> Result<Self, MethodError> {
        let selection = Selection::new(&request.options, RowKind::Health)?;
        Ok(Self { since: Index(request.since), selection })
    }

    fn row_permissions(&self) -> Vec<Permission<'_>> {
        read_whole_catalog()
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        vec![Scope::ChangeLog]
    }

    /// What is hidden changes with the permissions, so the index must rise with them.
    fn scopes_if_hidden(&self, permissions: &Permissions) -> Option<Vec<Scope>> {
        let mut scopes = permission_scopes(permissions)?;
        scopes.push(Scope::ChangeLog);
        Some(scopes)
    }

    fn estimated_rows(&self, state: &State) -> usize {
        // Any change of access control may concern the caller, and so cause a reset.
        match state.change_log.instances_after(self.since) {
            Some(names) if self.is_known_index(state) && state.acl.last_change() <= self.since => {
                self.selection.estimate_cost(names.count())
            }
            _ => usize::MAX,
        }
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        datacenter: &'a Datacenter,
        viewer: &'a Viewer,
    ) -> impl Iterator<Item = Self::Row<'a>> {
        let is_selected = |node: &NodeEntry, instance: &Instance| {
            self.selection.matches_row(&HealthRow { node, instance, datacenter })
        };
        let mut response = HealthChanges::default();
        let Some(difference) = self.difference(state, viewer) else {
            response.is_reset = true;
            for (node, instance) in all_instances(state) {
                if can_read_instance(viewer, instance) && is_selected(node, instance) {
                    response.changed.push(CheckServiceNode::new(node, instance, datacenter));
                }
            }
            return std::iter::once(response);
        };

        response.removed = difference.removed.into_iter().map(removal).collect();
        for (node, instance) in difference.changed {
            if is_selected(node, instance) {
                response.changed.push(CheckServiceNode::new(node, instance, datacenter));
            } else {
                // The log has no earlier versions, so the instance may have matched before.
                response.removed.push(removal(&InstanceName::of(instance)));
            }
        }
        std::iter::once(response)
    }
}

impl Changes {
    /// Returns whether the caller's index can be that of an earlier response of this server.
    fn is_known_index(&self, state: &State) -> bool {
        self.since > Index::ZERO && self.since <= state.latest_index()
    }

    /// Returns what has changed for the caller, or `None` if it needs all instances.
    fn difference<'a>(&self, state: &'a State, viewer: &Viewer) -> Option<Difference<'a>> {
        let may_see_others =
            permission_scopes(viewer).is_some_and(|scopes| state.read_index(&scopes) > self.since);
        if may_see_others || !self.is_known_index(state) {
            return None;
        }
        let names = state.change_log.instances_after(self.since)?;
        Some(state.catalog.difference(names, |node, service| {
            can_read_node(viewer, node.as_str()) && can_read_service(viewer, service.as_str())
        }))
    }
}

/// Returns the scopes whose changes may change `permissions`, or `None` without access control.
fn permission_scopes(permissions: &Permissions) -> Option<Vec<Scope>> {
    let accessor = permissions.accessor.as_deref()?;
    Some(vec![Acl::scope(Kind::Token, accessor).into(), Acl::rules_scope().into()])
}

fn removal<'a>(name: &InstanceName) -> RemovedInstance<'a> {
    RemovedInstance {
        node: name.node.to_string().into(),
        id: name.id.to_string().into(),
        service: name.service.to_string().into(),
    }
}
