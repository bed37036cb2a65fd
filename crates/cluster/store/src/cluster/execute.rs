//! Applies the operations on the cluster itself, which may replace the whole state.

use herald_types::{Index, Service};

use super::restore::Source;
use super::{ClusterError, Operation, key, restore};
use crate::catalog::{self, Deregistration};
use crate::change::{ApplyContext, ApplyError, InvariantViolation};
use crate::table::Table;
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
        // The leader raises the format only if all servers can read it, so this server was
        // downgraded afterwards. The following entries would be unreadable too.
        Operation::SetFormat(format) if format.kind > LATEST_KIND => {
            return Err(
                InvariantViolation("the cluster's format needs a later release of herald").into()
            );
        }
        Operation::SetFormat(format) if format.kind <= cluster.format_kind() => {}
        Operation::SetFormat(format) => cluster.format.put("", format, ctx),
        Operation::SetAutopilot(settings, expected) => {
            let stored = cluster.autopilot();
            if stored.map_or(Index::ZERO, |row| row.modify_index) != expected {
                return Err(ApplyError::rejected(ClusterError::Conflict));
            }
            let created = stored.map_or(ctx.index, |row| row.value.1);
            cluster.autopilot.put("", (settings, created), ctx);
        }
        Operation::Remove(node, id) => {
            // Nothing brings back an instance of a node that never had an agent.
            let entry = state.catalog.node(&node).filter(|it| restore::has_agent(it));
            let service = entry.and_then(|it| {
                Some((Service::clone(&it.instance(&id)?.service), it.node.id?.as_u128()))
            });
            // A second removal must not lift the first, as a plain deregistration would.
            let service =
                service.or_else(|| Some(cluster.removed.get(&key(&node, &id))?.value.clone()));
            let deregister =
                catalog::Operation::Deregister(Deregistration::Service(node.clone(), id));
            state.apply(deregister.into(), published, changes)?;
            if let Some(service) = service {
                let ctx =
                    &mut ApplyContext { index: state.latest_index(), changed: &mut changes.names };
                state.cluster.keep_out(&node, service, ctx);
            }
        }
        Operation::Stage(upload, number, chunk) => cluster.stage(upload, number, chunk, ctx),
        Operation::Restore(upload, count) => {
            *state = restore::restored(state, (upload, count), Source::Backup, published)?;
            changes.is_restore = true;
        }
        Operation::Import(.., true) if state.catalog.node_count() > 0 => {
            let reason = "the catalog is no longer empty".to_owned();
            return Err(ApplyError::rejected(ClusterError::Restore(reason)));
        }
        Operation::Import(upload, count, _) => {
            *state = restore::restored(state, (upload, count), Source::Consul, published)?;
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
