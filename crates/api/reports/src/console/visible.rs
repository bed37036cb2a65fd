//! The part of the catalog that a caller may read. The console's rows count and summarize entries, so
//! they must be built from this part: redacting them afterwards would be too late.

use herald_api::methods::{can_read_instance, can_read_node};
use herald_api::{Resource, Viewer};
use herald_store::catalog::{Catalog, Instance, NodeEntry, ServiceEntry};
use herald_types::ServiceName;

/// A catalog as one caller sees it.
#[derive(Clone, Copy)]
pub(super) struct VisibleCatalog<'a> {
    catalog: &'a Catalog,
    viewer: &'a Viewer,
}

impl<'a> VisibleCatalog<'a> {
    pub(super) fn new(catalog: &'a Catalog, viewer: &'a Viewer) -> Self {
        Self { catalog, viewer }
    }

    pub(super) fn nodes(self) -> impl Iterator<Item = &'a NodeEntry> {
        let nodes = self.catalog.nodes().map(AsRef::as_ref);
        nodes.filter(move |entry: &&NodeEntry| can_read_node(self.viewer, entry.node.name.as_str()))
    }

    /// Iterates over the services that have a visible instance.
    pub(super) fn services(self) -> impl Iterator<Item = &'a ServiceEntry> {
        let services = self.catalog.services().map(AsRef::as_ref);
        services.filter(move |service: &&'a ServiceEntry| self.has_instances(service))
    }

    /// Returns the service, if it has a visible instance.
    pub(super) fn service(self, name: &ServiceName) -> Option<&'a ServiceEntry> {
        let service = self.catalog.service(name)?;
        self.has_instances(service).then_some(&**service)
    }

    pub(super) fn instances_on(self, node: &'a NodeEntry) -> impl Iterator<Item = &'a Instance> {
        let instances = node.instances().map(AsRef::as_ref);
        instances.filter(move |instance: &&Instance| can_read_instance(self.viewer, instance))
    }

    pub(super) fn instances_of(
        self,
        service: &'a ServiceEntry,
    ) -> impl Iterator<Item = &'a Instance> {
        let instances = service.instances().map(AsRef::as_ref);
        instances.filter(move |instance: &&Instance| can_read_instance(self.viewer, instance))
    }

    pub(super) fn instance_count(self, service: &'a ServiceEntry) -> u64 {
        // Avoid the scan if no instance can be hidden.
        if self.viewer.reads_all(&[Resource::Node, Resource::Service]) {
            return service.len() as u64;
        }
        self.instances_of(service).count() as u64
    }

    fn has_instances(self, service: &'a ServiceEntry) -> bool {
        self.instances_of(service).next().is_some()
    }
}
