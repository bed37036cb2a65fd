//! Applies the operations on the cluster itself, which may replace the whole state.

use herald_types::{Index, NodeName, Service, ServiceId};

use super::restore::Source;
use super::{ClusterError, Operation, RemovedInstance, SINGLE_ROW, instance_key, restore};
use crate::catalog::{self, Deregistration};
use crate::change::{ApplyContext, ApplyError, InvariantViolation};
use crate::table::{Created, Table};
use crate::{Changes, LATEST_KIND, State, StoreError};

pub(crate) fn apply(
    state: &mut State,
    operation: Operation,
    published: &State,
    changes: &mut Changes,
) -> Result<(), ApplyError<StoreError>> {
    let ctx = &mut ApplyContext { index: state.latest_index(), changed: &mut changes.names };
    let cluster = &mut state.cluster;
    match operation {
        // Stop this server, because it could not read the following entries. It must have been
        // downgraded, since the leader raises the format only if all servers can read the new one.
        Operation::SetFormat(format) if format.kind > LATEST_KIND => {
            return Err(
                InvariantViolation("the cluster's format needs a later release of herald").into()
            );
        }
        Operation::SetFormat(format) if format.kind <= cluster.format_kind() => {}
        Operation::SetFormat(format) => cluster.format.put(SINGLE_ROW, format, ctx),
        Operation::SetAutopilot(settings, expected) => {
            let stored = cluster.autopilot();
            if stored.map_or(Index::ZERO, |row| row.modify_index) != expected {
                return Err(ApplyError::rejected(ClusterError::Conflict));
            }
            let create_index = stored.map_or(ctx.index, |row| row.value.create_index);
            cluster.autopilot.put(SINGLE_ROW, Created { content: settings, create_index }, ctx);
        }
        Operation::Remove(node, id) => remove_instance(state, &node, id, published, changes)?,
        Operation::Stage(upload, number, chunk) => cluster.stage(upload, number, chunk, ctx),
        Operation::Restore(upload, count) => {
            *state = restore::restored(state, upload, count, Source::Backup, published)?;
            state.restart_change_log();
            changes.is_restore = true;
        }
        Operation::Import(upload, count, needs_empty_catalog) => {
            if needs_empty_catalog && state.catalog.node_count() > 0 {
                let reason = "the catalog is no longer empty".to_owned();
                return Err(ApplyError::rejected(ClusterError::Restore(reason)));
            }
            *state = restore::restored(state, upload, count, Source::Import, published)?;
            state.restart_change_log();
            changes.is_restore = true;
        }
        Operation::Discard => cluster.staged = Table::default(),
        Operation::BeginRestart(restart) => cluster.begin_restart(restart, ctx),
        Operation::EndRestart(restart) => cluster.end_restart(&restart, ctx),
        Operation::SetAgentCa(new, seen) => cluster.set_agent_ca(*new, seen, ctx),
        Operation::IssueCertificate => {}
    }
    Ok(())
}

/// Deregisters an instance, and blocks its agent from registering it again.
fn remove_instance(
    state: &mut State,
    node: &NodeName,
    id: ServiceId,
    published: &State,
    changes: &mut Changes,
) -> Result<(), ApplyError<StoreError>> {
    let to_block = instance_to_block(state, node, &id);

    let deregister = catalog::Operation::Deregister(Deregistration::Service(node.clone(), id));
    state.apply(deregister.into(), published, changes)?;

    if let Some(removed) = to_block {
        let ctx = &mut ApplyContext { index: state.latest_index(), changed: &mut changes.names };
        state.cluster.block(node, removed, ctx);
    }
    Ok(())
}

/// Returns the registration that must be rejected once the instance has been removed, if any.
fn instance_to_block(state: &State, node: &NodeName, id: &ServiceId) -> Option<RemovedInstance> {
    // Block an instance only if its node has an agent, since nothing else registers it again
    // automatically.
    if let Some(entry) = state.catalog.node(node)
        && restore::has_agent(entry)
        && let Some(instance) = entry.instance(id)
        && let Some(node_id) = entry.node.id
    {
        let service = Service::clone(&instance.service);
        return Some(RemovedInstance { service, node_id: node_id.as_u128() });
    }
    // If the instance was removed before, block it again. The deregistration in `remove_instance`
    // lifts the earlier block, as every deregistration does.
    let earlier_removal = state.cluster.removed.get(&instance_key(node, id))?;
    Some(earlier_removal.value.clone())
}
