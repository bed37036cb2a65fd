//! Reads and writes catalog entries on behalf of the agent's own components, such as the
//! anti-entropy sync.

use std::collections::HashSet;
use std::sync::Arc;

use futures_util::future::try_join_all;

use herald_acl::{Permission, Resource};
use herald_store::State;
use herald_store::catalog::{Deregistration, Operation};
use herald_types::{Index, NodeId, NodeName, RequestContext};

use super::call::write::{describe, with_author};
use super::call::{Api, Route};
use super::error::MethodError;
use super::forward::CatalogSubset;
use super::methods::register::{
    Deregister, Register, deregister_permissions, register_permissions,
};

/// Maximum number of calls in flight.
const MAX_IN_FLIGHT: usize = 16;

/// The target of an operation: a node, and one of its services or checks, written as `service <id>`
/// or `check <id>`. `None` means the node itself and everything on it.
type EntryKey = (NodeName, Option<String>);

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

    async fn fetch_unchecked(
        &self,
        context: &RequestContext,
        subset: CatalogSubset<'_>,
    ) -> Result<Arc<State>, MethodError> {
        let route = self.route(context)?;
        // Clear the Raft index that a blocking query would wait for, so that the read never blocks.
        let context = RequestContext { index: None, ..context.clone() };
        Ok(match route {
            Route::Local(server) => server.blocking_query(&context, &[]).await?.0,
            Route::Forward(remote) => Arc::new(remote.fetch_subset(&context, subset).await?),
        })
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
            server.catch_up_for_write().await?;
            let state = server.reader.state();
            let needed = required_permissions(&operations, &state);
            let authorized = server.authorize(context, &needed).await;
            let described = self.access().audit.as_ref().map(|_| describe(&needed));
            drop(state);
            let result = match authorized {
                Ok(permissions) => {
                    server.commit(&with_author(context, &permissions), operations).await
                }
                Err(error) => Err(error),
            };
            if let Some(needed) = described {
                let error = result.as_ref().err().map(ToString::to_string);
                server.audit(context, ("Catalog.Apply", ""), &needed, error.as_deref()).await;
            }
            return Ok(result?.0);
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
            let batch;
            (batch, remaining) = remaining.split_at(independent_prefix_len(remaining));
            let mut calls = Vec::new();
            for operation in batch {
                calls.push(self.forward(context, node_id, operation.clone()));
            }
            try_join_all(calls).await?;
        }
        Ok(Index::ZERO)
    }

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
        let conflicts = |(node, entry): &EntryKey| match entry {
            None => batch_nodes.contains(node),
            Some(_) => {
                batch_entries.contains(&(node.clone(), entry.clone()))
                    || batch_entries.contains(&(node.clone(), None))
            }
        };
        if count == MAX_IN_FLIGHT || touched.iter().any(conflicts) {
            // Take at least one operation, or the caller would loop forever.
            return count.max(1);
        }
        batch_nodes.extend(touched.iter().map(|(node, _)| node.clone()));
        batch_entries.extend(touched);
    }
    operations.len()
}

/// Returns the entries that an operation changes. IDs are case-insensitive, as in the catalog.
fn touched_entries(operation: &Operation) -> Vec<EntryKey> {
    let service_key = |id: &str| Some(format!("service {}", id.to_ascii_lowercase()));
    let check_key = |id: &str| Some(format!("check {}", id.to_ascii_lowercase()));
    match operation {
        Operation::Register(registration) => {
            let node = || registration.node.name.clone();
            let registered_service = registration.service.as_ref();
            let mut touched: Vec<EntryKey> = Vec::new();
            touched.extend(registered_service.map(|it| (node(), service_key(it.id.as_str()))));
            for check in &registration.checks {
                touched.push((node(), check_key(check.id.as_str())));
                // A service's check must stay in order with changes to the service itself.
                let owner = check.service_id.as_ref();
                touched.extend(owner.map(|id| (node(), service_key(id.as_str()))));
            }
            // Without a service or checks, the registration changes the node itself.
            if touched.is_empty() {
                touched.push((node(), None));
            }
            touched
        }
        // A check's deregistration does not name the check's service, so it counts as a change to
        // the whole node.
        Operation::Deregister(Deregistration::Node(node) | Deregistration::Check(node, _)) => {
            vec![(node.clone(), None)]
        }
        Operation::Deregister(Deregistration::Service(node, id)) => {
            vec![(node.clone(), service_key(id.as_str()))]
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
        let many: Vec<_> = (0..40).map(|n| service("a", &format!("s{n}"))).collect();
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
