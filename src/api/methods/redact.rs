//! Says which rows of the catalog a caller may read.

use crate::api::method::Row;
use crate::api::wire::{
    CheckServiceNode, HealthCheck, Map, Named, Node, NodeInfo, NodeService, NodeServiceList,
    NodeServices, ServiceNode, Text,
};
use crate::api::{Grants, Resource};

impl Row for Node<'_> {
    fn redact(&mut self, grants: &dyn Grants) -> bool {
        reads_node(grants, &self.node)
    }
}

impl Row for Named<'_> {
    fn redact(&mut self, grants: &dyn Grants) -> bool {
        reads_service(grants, &self.name)
    }
}

impl Row for NodeService<'_> {
    fn redact(&mut self, grants: &dyn Grants) -> bool {
        reads_service(grants, &self.service)
    }
}

impl Row for ServiceNode<'_> {
    fn redact(&mut self, grants: &dyn Grants) -> bool {
        reads_node(grants, &self.node) && reads_service(grants, &self.service_name)
    }
}

impl Row for HealthCheck<'_> {
    fn redact(&mut self, grants: &dyn Grants) -> bool {
        reads_node(grants, &self.node)
            && (self.service_id.is_empty() || reads_service(grants, &self.service_name))
    }
}

impl Row for CheckServiceNode<'_> {
    fn redact(&mut self, grants: &dyn Grants) -> bool {
        self.node.redact(grants) && self.service.redact(grants)
    }
}

/// Services with their tags.
impl Row for Map<'_, Vec<Text<'_>>> {
    fn redact(&mut self, grants: &dyn Grants) -> bool {
        self.0.retain(|(name, _)| reads_service(grants, name));
        true
    }
}

impl Row for NodeServices<'_> {
    fn redact(&mut self, grants: &dyn Grants) -> bool {
        if let Some(Map(services)) = &mut self.services {
            services.retain_mut(|(_, service)| service.redact(grants));
        }
        self.node.redact(grants)
    }
}

impl Row for NodeServiceList<'_> {
    fn redact(&mut self, grants: &dyn Grants) -> bool {
        if !self.node.redact(grants) {
            // A hidden node looks like a missing one.
            *self = Self::default();
        }
        self.services.redact(grants)
    }
}

impl Row for NodeInfo<'_> {
    fn redact(&mut self, grants: &dyn Grants) -> bool {
        reads_node(grants, &self.node) && self.services.redact(grants) && self.checks.redact(grants)
    }
}

impl<T: Row> Row for Option<T> {
    fn redact(&mut self, grants: &dyn Grants) -> bool {
        self.as_mut().is_none_or(|row| row.redact(grants))
    }
}

impl<T: Row> Row for Vec<T> {
    fn redact(&mut self, grants: &dyn Grants) -> bool {
        self.retain_mut(|row| row.redact(grants));
        true
    }
}

pub(super) fn reads_node(grants: &dyn Grants, name: &str) -> bool {
    grants.allow(Resource::NODE.read(name))
}

pub(super) fn reads_service(grants: &dyn Grants, name: &str) -> bool {
    grants.allow(Resource::SERVICE.read(name))
}
