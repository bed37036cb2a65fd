//! Nodes and checks as the API returns them (rows), and their conversion from catalog entries.

use herald_store::catalog::{CheckEntry, Instance, NodeEntry};
use herald_types::{Check, CheckType, Datacenter, Service, Status};

use super::check_definition::HealthCheckDefinition;
use super::convert::{
    locality_to_wire, meta_to_wire, tagged_addresses_to_wire, tags_to_wire, text_or_empty,
};
use super::passthrough::{CheckPassthrough, PassthroughRecord as _, ServicePassthrough};
use super::{Locality, Map, Text, record};

// In `record!`, each field starts with its name on the wire. `[rpc_omit_zero]` leaves a field out
// of the msgpack (agent RPC) encoding if it is zero or empty. A marker after `=>` applies only to
// JSON: `omit_zero` and `omit_empty` leave the field out if it is zero or empty, `hidden` always
// leaves it out, `list` writes nil as `[]`, and `duration` writes nanoseconds like `1m30s`.
record! {
    /// A node.
    Node<'a> {
        "ID" id: Text<'a>,
        "Node" node: Text<'a>,
        "Address" address: Text<'a>,
        "Datacenter" datacenter: Text<'a>,
        "TaggedAddresses" tagged_addresses: Option<Map<'a, Text<'a>>>,
        "Meta" meta: Option<Map<'a, Text<'a>>>,
        "Locality" locality: Option<Locality<'a>> [rpc_omit_zero] => omit_zero,
        "CreateIndex" create_index: u64,
        "ModifyIndex" modify_index: u64,
    }

    /// A check.
    HealthCheck<'a> {
        "Node" node: Text<'a>,
        "CheckID" id: Text<'a>,
        "Name" name: Text<'a>,
        "Status" status: Text<'a>,
        "Notes" notes: Text<'a>,
        "Output" output: Text<'a>,
        "ServiceID" service_id: Text<'a>,
        "ServiceName" service_name: Text<'a>,
        "ServiceTags" service_tags: Option<Vec<Text<'a>>> => list,
        "Type" check_type: Text<'a>,
        "Interval" interval: Text<'a> [rpc_omit_zero],
        "Timeout" timeout: Text<'a> [rpc_omit_zero],
        "ExposedPort" exposed_port: i64 [rpc_omit_zero],
        // When a failing check entered its status. Servers send this over the agent RPC, and only
        // to herald agents that request it.
        "Since" since: u64 [rpc_omit_zero] => hidden,
        "Definition" definition: HealthCheckDefinition<'a>,
        "CreateIndex" create_index: u64,
        "ModifyIndex" modify_index: u64,
    }
}

impl<'a> Node<'a> {
    /// Creates the row for a catalog node.
    pub fn new(entry: &'a NodeEntry, datacenter: &'a Datacenter) -> Self {
        let node = &*entry.node;
        Self {
            address: node.address.to_string().into(),
            create_index: entry.create_index.0,
            datacenter: datacenter.as_str().into(),
            id: text_or_empty(node.id),
            locality: locality_to_wire(node),
            meta: meta_to_wire(&node.meta),
            modify_index: entry.modify_index.0,
            node: node.name.as_str().into(),
            tagged_addresses: tagged_addresses_to_wire(node),
        }
    }
}

impl<'a> HealthCheck<'a> {
    /// Creates the row for a catalog check, which belongs to `instance` or else to the node.
    pub fn new(node: &'a NodeEntry, entry: &'a CheckEntry, instance: Option<&'a Instance>) -> Self {
        let service = instance.map(|instance| &*instance.service);
        Self {
            create_index: entry.create_index.0,
            modify_index: entry.modify_index.0,
            ..Self::from_model(&entry.check, node.node.name.as_str(), service)
        }
    }

    /// Parses the status. An unknown status counts as critical.
    pub fn status(&self) -> Status {
        self.status.parse().unwrap_or(Status::Critical)
    }

    /// Creates the row for a check, with `CreateIndex` and `ModifyIndex` left at 0. `service` is
    /// the service that the check belongs to.
    pub(crate) fn from_model(
        check: &'a Check,
        node: &'a str,
        service: Option<&'a Service>,
    ) -> Self {
        let service_id = check.service_id.as_ref().map_or("", |id| id.as_str());
        // The passthrough fields are those that herald does not use, and stores only to return
        // them.
        let passthrough = CheckPassthrough::from_stored(check.passthrough.as_ref());

        let definition = check.definition.as_deref();
        Self {
            id: check.id.as_str().into(),
            definition: passthrough.definition.with_model(definition),
            exposed_port: passthrough.exposed_port,
            interval: passthrough.interval,
            name: (&*check.name).into(),
            node: node.into(),
            notes: (&*check.notes).into(),
            output: (&*check.output).into(),
            service_id: service_id.into(),
            service_name: service.map_or("", |service| service.name.as_str()).into(),
            service_tags: service.and_then(service_tags),
            status: check.status.as_str().into(),
            timeout: passthrough.timeout,
            check_type: match check.check_type {
                CheckType::Unknown => passthrough.check_type,
                known => known.as_str().into(),
            },
            ..Self::default()
        }
    }
}

/// Returns the tags that the checks of `service` report. They are an empty list, rather than nil,
/// if the service was registered with an empty list.
fn service_tags(service: &Service) -> Option<Vec<Text<'_>>> {
    if service.tags.is_empty() {
        // Only the passthrough fields record whether the tags were sent empty.
        return ServicePassthrough::from_stored(service.passthrough.as_ref()).tags;
    }
    Some(tags_to_wire(&service.tags))
}
