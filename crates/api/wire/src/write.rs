//! Builds the registration and deregistration requests that a client agent sends.

use herald_store::catalog::{Deregistration, Registration};
use herald_types::Check;

use super::convert::{
    locality_to_wire, meta_to_wire, non_empty, tagged_addresses_to_wire, text_or_empty,
};
use super::{DeregisterRequest, HealthCheck, NodeService, RegisterRequest};

impl<'a> RegisterRequest<'a> {
    /// Creates the request, without datacenter and token. A single check goes in the `Check` field,
    /// as Consul agents send it.
    pub fn new(registration: &'a Registration) -> Self {
        let node = &registration.node;
        let service = registration.service.as_ref();
        let to_row = |check: &'a Check| {
            // Only the service in this request can supply the check's service name and tags.
            let owner = service.filter(|service| check.service_id.as_ref() == Some(&service.id));
            HealthCheck::from_model(check, node.name.as_str(), owner)
        };
        let mut checks: Vec<_> = registration.checks.iter().map(to_row).collect();
        let single_check = if checks.len() == 1 { checks.pop() } else { None };
        Self {
            address: node.address.to_string().into(),
            check: single_check,
            checks: non_empty(checks),
            id: text_or_empty(node.id),
            locality: locality_to_wire(node),
            node: node.name.as_str().into(),
            node_meta: meta_to_wire(&node.meta),
            service: service.map(NodeService::from_model),
            skip_node_update: registration.skip_node_update,
            tagged_addresses: tagged_addresses_to_wire(node),
            ..Self::default()
        }
    }
}

impl<'a> DeregisterRequest<'a> {
    /// Creates the request, without datacenter and token.
    pub fn new(target: &'a Deregistration) -> Self {
        let (node, service_id, check_id) = match target {
            Deregistration::Node(node) => (node, "", ""),
            Deregistration::Service(node, id) => (node, id.as_str(), ""),
            Deregistration::Check(node, id) => (node, "", id.as_str()),
        };
        Self {
            check_id: check_id.into(),
            node: node.as_str().into(),
            service_id: service_id.into(),
            ..Self::default()
        }
    }
}
