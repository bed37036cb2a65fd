//! The parts of the catalog that blocking queries watch.

use herald_types::{NodeName, ServiceName};

/// The part of the catalog that a blocking query watches.
/// [`Catalog::index_of`](super::Catalog::index_of) returns the last Raft index that changed it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum WatchKey {
    /// Any node that is added, changed or removed.
    Nodes,
    /// Any service instance that is added, changed or removed, but not its checks.
    Services,
    /// Any check that is added, changed or removed.
    Checks,
    /// One node and the services on it (`catalog/node`).
    NodeServices(NodeName),
    /// The checks on one node (`health/node`).
    NodeChecks(NodeName),
    /// The instances of one service, and their nodes' addresses (`catalog/service`); not checks.
    ServiceInstances(ServiceName),
    /// The checks of one service's instances (`health/checks`).
    ServiceChecks(ServiceName),
    /// The instances of one service and everything that affects their health: their checks, their
    /// nodes and the nodes' checks (`health/service`).
    ServiceHealth(ServiceName),
}
