//! Reads and writes catalog entries on behalf of the agent's own components, such as the
//! anti-entropy sync.

use std::collections::HashSet;
use std::sync::Arc;

use futures_util::future::try_join_all;

use herald_acl::{Permission, Resource};
use herald_store::State;
use herald_store::catalog::{Deregistration, Operation};
use herald_types::{CheckId, Index, NodeId, NodeName, RequestContext, ServiceId};

use super::authorize::AuditedAction;
use super::call::write::{describe, with_author};
use super::call::{Api, Route};
use super::error::MethodError;
use super::forward::CatalogSubset;
use super::methods::register::{
    Deregister, Register, deregister_permissions, register_permissions,
};
use super::server::Server;

/// Maximum number of calls in flight.
const MAX_IN_FLIGHT: usize = 16;

/// An entry that an operation changes.
#[derive(PartialEq, Eq, Hash)]
struct EntryKey {
    node: NodeName,
    part: NodePart,
}

/// A part of a node. IDs are in lower case, because the catalog ignores their case.
#[derive(PartialEq, Eq, Hash)]
enum NodePart {
    /// The node itself and everything on it.
    Whole,
    Service(String),
    Check(String),
}

impl EntryKey {
    fn whole_node(node: &NodeName) -> Self {
        Self { node: node.clone(), part: NodePart::Whole }
    }

    fn service(node: &NodeName, id: &ServiceId) -> Self {
        Self { node: node.clone(), part: NodePart::Service(id.as_str().to_ascii_lowercase()) }
    }

    fn check(node: &NodeName, id: &CheckId) -> Self {
        Self { node: node.clone(), part: NodePart::Check(id.as_str().to_ascii_lowercase()) }
    }
}

impl Api {
    /// Returns a state that contains at least the requested part of the catalog, without blocking.
    /// Nothing is redacted, so on a server the caller needs permission to read all services
    /// and the requested node.
    ///
    /// # Errors
    /// [`MethodError`].
    pub async fn fetch_catalog(
        &self,
        context: &RequestContext,
        subset: CatalogSubset<'_>,
    ) -> Result<Arc<State>, MethodError> {
        if let Route::Local(server) = self.route(context)? {
            let node = Resource::Node.read(subset.node());
            server.authorize(context, &[node, Resource::Service.read_all()]).await?;
        }
        self.fetch_unchecked(context, subset).await
    }

    /// Like [`Api::fetch_catalog`], for comparing this agent's own node with the catalog. A server
    /// needs no permission for that, since the result does not leave it.
    ///
    /// # Errors
    /// [`MethodError`].
    pub async fn fetch_own_node(
        &self,
        context: &RequestContext,
        node: &NodeName,
    ) -> Result<Arc<State>, MethodError> {
        self.fetch_unchecked(context, CatalogSubset::Node(node)).await
    }

    /// Fetches `subset` without checking the caller's permissions on this agent.
    async fn fetch_unchecked(
        &self,
        context: &RequestContext,
        subset: CatalogSubset<'_>,
    ) -> Result<Arc<State>, MethodError> {
        let route = self.route(context)?;
        // Clear the Raft index that a blocking query would wait for, so that the read never blocks.
        let context = RequestContext { index: None, ..context.clone() };
        match route {
            Route::Local(server) => {
                let (state, _) = server.blocking_query(&context, &[]).await?;
                Ok(state)
            }
            Route::Forward(remote) => Ok(Arc::new(remote.fetch_subset(&context, subset).await?)),
        }
    }

    /// Returns this server's current state to an operator, even if there is no leader.
    ///
    /// # Errors
    /// Fails if the caller is not an operator, or if this is a client agent.
    pub async fn local_state(&self, context: &RequestContext) -> Result<Arc<State>, MethodError> {
        self.authorize(context, &[Resource::Operator.read("")]).await?;
        Ok(self.server()?.reader.state())
    }

    /// Applies `operations`. A server applies them atomically and returns the Raft index of the
    /// write. A client agent makes one call per operation, preserves the order of operations that
    /// change the same entry, and returns 0.
    ///
    /// # Errors
    /// [`MethodError`]; on a client agent some of the operations may have been applied.
    pub async fn apply(
        &self,
        context: &RequestContext,
        operations: Vec<Operation>,
    ) -> Result<Index, MethodError> {
        if let Route::Local(server) = self.route(context)? {
            return self.apply_on_server(server, context, operations).await;
        }

        // `CheckOwnership` verifies that the node still has this agent's node ID. The agent RPC has
        // no such operation, so the node ID is sent with each deregistration instead.
        let node_id = operations.iter().find_map(|operation| match operation {
            Operation::CheckOwnership(_, id) => Some(*id),
            _ => None,
        });
        // Calls within a batch run concurrently. Batches run in sequence, which preserves the order
        // of changes to one entry.
        let mut remaining = &operations[..];
        while !remaining.is_empty() {
            let (batch, rest) = remaining.split_at(independent_prefix_len(remaining));
            remaining = rest;
            let mut calls = Vec::new();
            for operation in batch {
                calls.push(self.forward(context, node_id, operation.clone()));
            }
            try_join_all(calls).await?;
        }
        Ok(Index::ZERO)
    }

    /// Authorizes and commits `operations`, and records the outcome in the audit log.
    async fn apply_on_server(
        &self,
        server: &Server,
        context: &RequestContext,
        operations: Vec<Operation>,
    ) -> Result<Index, MethodError> {
        server.catch_up_for_write().await?;
        let state = server.reader.state();
        let needed = required_permissions(&operations, &state);
        let authorized = server.authorize(context, &needed).await;
        let audited_permissions = self.access().audit.is_some().then(|| describe(&needed));
        drop(state);

        let result = match authorized {
            Ok(permissions) => server.commit(&with_author(context, &permissions), operations).await,
            Err(error) => Err(error),
        };
        if let Some(permissions) = audited_permissions {
            let error = result.as_ref().err().map(ToString::to_string);
            let action = AuditedAction { operation: "Catalog.Apply", subject: "" };
            server.audit(context, action, &permissions, error.as_deref()).await;
        }
        let (index, _) = result?;
        Ok(index)
    }

    /// Sends one operation to the servers. `node_id` is the ID that the node must still have for a
    /// deregistration to apply.
    async fn forward(
        &self,
        context: &RequestContext,
        node_id: Option<NodeId>,
        operation: Operation,
    ) -> Result<(), MethodError> {
        match operation {
            Operation::Register(registration) => {
                self.write(context, Register::from(*registration)).await
            }
            Operation::Deregister(deregistration) => {
                self.write(context, Deregister::with_owner(node_id, deregistration)).await
            }
            // Neither needs a call: the node ID to check is sent with each deregistration, and only
            // servers mark nodes as unreachable.
            Operation::CheckOwnership(..) | Operation::SetUnreachable(..) => Ok(()),
        }
    }
}

fn required_permissions<'a>(operations: &'a [Operation], state: &'a State) -> Vec<Permission<'a>> {
    let permissions = operations.iter().flat_map(|operation| match operation {
        Operation::Register(registration) => register_permissions(registration, state),
        Operation::Deregister(deregistration) => deregister_permissions(deregistration, state),
        Operation::CheckOwnership(..) => Vec::new(),
        Operation::SetUnreachable(..) => vec![Resource::Node.write_all()],
    });
    permissions.collect()
}

/// Returns how many leading operations change distinct entries: at least one, at most
/// [`MAX_IN_FLIGHT`].
fn independent_prefix_len(operations: &[Operation]) -> usize {
    let mut batch_entries: HashSet<EntryKey> = HashSet::new();
    let mut batch_nodes: HashSet<NodeName> = HashSet::new();
    for (count, operation) in operations.iter().enumerate() {
        let touched = touched_entries(operation);
        // A change to a whole node conflicts with any other change on that node.
        let conflicts = |entry: &EntryKey| {
            if entry.part == NodePart::Whole {
                return batch_nodes.contains(&entry.node);
            }
            batch_entries.contains(entry)
                || batch_entries.contains(&EntryKey::whole_node(&entry.node))
        };
        if count == MAX_IN_FLIGHT || touched.iter().any(conflicts) {
            // Take at least one operation, or the caller would loop forever.
            return count.max(1);
        }
        batch_nodes.extend(touched.iter().map(|entry| entry.node.clone()));
        batch_entries.extend(touched);
    }
    operations.len()
}

/// Returns the entries that an operation changes.
fn touched_entries(operation: &Operation) -> Vec<EntryKey> {
    match operation {
        Operation::Register(registration) => {
            let node = &registration.node.name;
            let mut touched = Vec::new();
            if let Some(service) = &registration.service {
                touched.push(EntryKey::service(node, &service.id));
            }
            for check in &registration.checks {
                touched.push(EntryKey::check(node, &check.id));
                // A service's check must stay in order with changes to the service itself.
                if let Some(id) = &check.service_id {
                    touched.push(EntryKey::service(node, id));
                }
            }
            // Without a service or checks, the registration changes the node itself.
            if touched.is_empty() {
                touched.push(EntryKey::whole_node(node));
            }
            touched
        }
        // A check's deregistration does not name the check's service, so it counts as a change to
        // the whole node.
        Operation::Deregister(Deregistration::Node(node) | Deregistration::Check(node, _)) => {
            vec![EntryKey::whole_node(node)]
        }
        Operation::Deregister(Deregistration::Service(node, id)) => {
            vec![EntryKey::service(node, id)]
        }
        Operation::CheckOwnership(..) | Operation::SetUnreachable(..) => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns an operation that deregisters a service.
    fn service(node: &str, id: &str) -> Operation {
        Operation::Deregister(Deregistration::Service(node.parse().unwrap(), id.parse().unwrap()))
    }

    /// Returns an operation that deregisters a node.
    fn node(node: &str) -> Operation {
        Operation::Deregister(Deregistration::Node(node.parse().unwrap()))
    }

    #[test]
    fn operations_on_different_entries_are_batched() {
        assert_eq!(independent_prefix_len(&[service("a", "x"), service("a", "y")]), 2);
        assert_eq!(independent_prefix_len(&[node("a"), node("b"), service("c", "x")]), 3);
        let many: Vec<_> = (0..40).map(|number| service("a", &format!("s{number}"))).collect();
        assert_eq!(independent_prefix_len(&many), MAX_IN_FLIGHT);
    }

    #[test]
    fn operations_on_one_entry_keep_their_order() {
        // Node names and service IDs are case-insensitive.
        assert_eq!(independent_prefix_len(&[service("a", "x"), service("A", "X")]), 1);
        assert_eq!(independent_prefix_len(&[node("a"), service("a", "x")]), 1);
        assert_eq!(independent_prefix_len(&[service("a", "x"), node("a")]), 1);
        assert_eq!(independent_prefix_len(&[service("b", "x"), service("a", "x"), node("b")]), 2);
    }
}
