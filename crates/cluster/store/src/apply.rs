//! Applies an operation to the table that it belongs to, and lets the other tables react.

use std::collections::BTreeSet;
use std::sync::Arc;

use herald_types::NodeName;

use crate::catalog::NodeEvent;
use crate::change::{ApplyContext, ApplyError};
use crate::session::SessionId;
use crate::{Changes, Operation, Reply, State, StoreError, catalog, cluster, session, trust, txn};

impl State {
    /// Applies one operation and lets the other tables react. `published` is the state that readers
    /// see until the current batch is published.
    pub(crate) fn apply(
        &mut self,
        operation: Operation,
        published: &Self,
        changes: &mut Changes,
    ) -> Result<Option<Reply>, ApplyError<StoreError>> {
        let ctx = &mut ApplyContext { index: self.latest_index(), changed: &mut changes.names };
        // The nodes that gain or lose a session, whose session checks `react` must update.
        let mut session_nodes = BTreeSet::new();
        match operation {
            // A restarting node is not marked unreachable. The mark can still reach the log,
            // because a follower may propose it before it has applied the announcement of the
            // restart.
            Operation::Catalog(catalog::Operation::SetUnreachable(node, true))
                if self.cluster.is_restarting(node.as_str()) => {}
            Operation::Catalog(mut operation) => {
                self.sessions.set_check_statuses(&mut operation);
                // An instance that an operator has removed is blocked. `admit` enforces the block,
                // and `readmit` lifts it once the catalog has accepted a change of that instance.
                self.cluster.admit(&operation).map_err(ApplyError::rejected)?;
                let readmitted = self.cluster.readmitted_by(&operation);
                // Copy-on-write: readers may still hold this catalog.
                let catalog = Arc::make_mut(&mut self.catalog);
                let changes = &mut changes.catalog;
                let applied = catalog.apply(operation, ctx.index, &published.catalog, changes);
                applied.map_err(ApplyError::widen)?;
                if let Some(key) = readmitted {
                    self.cluster.readmit(&key, ctx);
                }
            }
            Operation::Coordinate(coordinates) => {
                self.coordinates.apply(coordinates, &self.catalog, ctx);
            }
            Operation::Key(operation) => {
                let applied = self.kv.apply(operation, &self.sessions, ctx);
                applied.map_err(ApplyError::rejected)?;
            }
            Operation::ExpireLockDelays(delays) => self.kv.expire_delays(&delays, ctx),
            Operation::Session(session::Operation::Create(session)) => {
                session_nodes.insert(session.node.clone());
                let created = self.sessions.create(*session, &self.catalog, ctx);
                created.map_err(ApplyError::rejected)?;
            }
            Operation::Session(session::Operation::Invalidate(id)) => {
                session_nodes.extend(self.invalidate_session(id, ctx));
            }
            Operation::Query(operation) => {
                let applied = self.queries.apply(operation, &self.sessions, ctx);
                applied.map_err(ApplyError::rejected)?;
            }
            Operation::Transaction(steps) => {
                // A transaction applies its steps through this function, so the tables have already
                // reacted.
                let results =
                    txn::apply(self, steps, published, changes).map_err(ApplyError::widen)?;
                return Ok(Some(Reply::Transaction(results)));
            }
            Operation::Cluster(operation) => {
                // Cluster operations change the catalog only through this function too, so no
                // reaction is left to run.
                cluster::apply(self, operation, published, changes)?;
                return Ok(None);
            }
            Operation::Failover(operation) => self.failovers.apply(*operation, &self.catalog, ctx),
            Operation::Zone(version) => self.zone.publish(version, ctx),
            Operation::Acl(operation) => {
                self.acl.apply(operation, ctx).map_err(ApplyError::rejected)?;
            }
            Operation::Trust(operation) => {
                trust::apply(&mut self.trust, operation, ctx).map_err(ApplyError::rejected)?;
            }
            Operation::Time(time) => changes.catalog.time = time,
            Operation::Author(accessor) => changes.author = accessor,
            Operation::RecordRestore(snapshot) => {
                self.history.record_restore(&snapshot, changes.catalog.time, &changes.author, ctx);
            }
            Operation::RecordLeader(leader, term) => {
                self.history.record_leader(&leader, term, changes.catalog.time, ctx);
            }
        }
        // React within the same command, so that a change and its consequences share one log index.
        self.react(session_nodes, published, changes)?;
        Ok(None)
    }

    /// Runs `command`, then records its catalog changes in the DNS zone, if one is published.
    pub(crate) fn with_revision<T>(
        &mut self,
        changes: &mut Changes,
        command: impl FnOnce(&mut Self, &mut Changes) -> T,
    ) -> T {
        // Holding on to the old catalog forces copy-on-write, so avoid it while there is no zone.
        if self.zone.version().is_none() {
            return command(self, changes);
        }

        let old_catalog = Arc::clone(&self.catalog);
        // The dirty set lists the catalog entries that the batch has changed so far. Put it aside,
        // so that the zone sees only the entries that this command changes.
        let batch_dirty = std::mem::take(&mut changes.catalog.dirty);
        let outcome = command(self, changes);
        let command_dirty = std::mem::replace(&mut changes.catalog.dirty, batch_dirty);

        let ctx = &mut ApplyContext { index: self.latest_index(), changed: &mut changes.names };
        self.zone.revise(&old_catalog, &self.catalog, &command_dirty, changes.catalog.time, ctx);
        // The DNS views are rebuilt once per batch and still need this command's dirty entries.
        changes.catalog.dirty.extend(command_dirty);
        outcome
    }

    /// Lets the tables react to an operation and to each other, until nothing changes any more.
    /// `session_nodes` are the nodes on which the operation has created or invalidated a session.
    fn react(
        &mut self,
        mut session_nodes: BTreeSet<NodeName>,
        published: &Self,
        changes: &mut Changes,
    ) -> Result<(), ApplyError<StoreError>> {
        let index = self.latest_index();
        // A check of the type `session` follows the sessions of its node. If such a check turns
        // critical, it invalidates further sessions. The loop ends, because no reaction creates a
        // session.
        loop {
            let ctx = &mut ApplyContext { index, changed: &mut changes.names };
            for transition in changes.catalog.transitions.drain(..) {
                self.history.react(&transition, changes.catalog.time, &changes.author, ctx);
            }
            for event in changes.catalog.events.drain(..) {
                self.coordinates.react(&event, ctx);
                for id in self.sessions.invalidated_by(&event) {
                    session_nodes.extend(self.invalidate_session(id, ctx));
                }
                // A renamed node keeps its checks, but not its sessions, so its session checks must
                // be updated under the new name.
                if let NodeEvent::Renamed { to, .. } = event {
                    session_nodes.insert(to);
                }
            }

            let Some(node) = session_nodes.pop_first() else {
                return Ok(());
            };
            if let Some(entry) = self.catalog.node(&node)
                && let Some(update) = self.sessions.check_update(entry)
            {
                let catalog = Arc::make_mut(&mut self.catalog);
                let applied =
                    catalog.apply(update, index, &published.catalog, &mut changes.catalog);
                applied.map_err(ApplyError::widen)?;
            }
        }
    }

    /// Removes a session, releases its locks and deletes its prepared queries. Returns its node, or
    /// `None` if there is no such session.
    fn invalidate_session(
        &mut self,
        id: SessionId,
        ctx: &mut ApplyContext<'_>,
    ) -> Option<NodeName> {
        let session = self.sessions.remove(id, ctx)?;
        self.kv.release_session(&session, ctx);
        self.queries.remove_for_session(id, ctx);
        Some(session.node)
    }
}
