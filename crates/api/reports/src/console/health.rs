//! Summarizes the health of each service and each node in one short row. The rows count instances,
//! not checks.

use std::cmp::Reverse;
use std::collections::HashMap;

use itertools::Itertools as _;

use herald_api::methods::{health_scopes, read_whole_catalog};
use herald_api::{MethodError, Permission, Read, Resource, Row, Viewer};
use herald_store::catalog::{NodeEntry, ServiceEntry};
use herald_store::kv::KvStore;
use herald_store::{Scope, State};
use herald_types::{Datacenter, ServiceName, Status};
use herald_wire::{DatacenterRequest, Map, QueryOptions, Text, meta_to_wire, record};

use super::fault::Fault;
use super::visible::VisibleCatalog;

// In `record!`, each field starts with its name on the wire. A marker after the type applies only
// to JSON: `omit_zero` and `omit_empty` leave the field out if it is zero or empty, and `time`
// writes Unix milliseconds as an RFC 3339 time.
record! {
    /// The health of a service. An instance is up unless it is critical. The service is `critical`
    /// if no instance is up, and otherwise `warning` if any instance is not passing.
    ServiceHealth<'a>: Deserialize {
        "Name" name: Text<'a>,
        "Status" status: Text<'a>,
        "Up" up: u64,
        "All" all: u64,
        "Maintenance" maintenance: u64 => omit_zero,
        "Since" since: u64 => time,
        // These two fields describe the most common fault among those with the worst status: its
        // text, and how many instances have it.
        "Output" output: Text<'a> => omit_zero,
        "Count" count: u64 => omit_zero,
        "Tags" tags: Vec<Text<'a>> => omit_zero,
        // The `key=value` that a search of the metadata has found.
        "Meta" meta: String [rpc_omit_zero] => omit_zero,
    }

    /// Selects the services of which an instance has `Meta` in a `key=value` of its metadata, in any
    /// case. An empty string selects all.
    ServicesRequest<'a> {
        "Datacenter" datacenter: Text<'a>,
        "Meta" meta: Text<'a>,
        flatten { options: QueryOptions<'a> }
    }

    /// A node with the status of its own checks, and how many of its instances are up.
    NodeHealth<'a> {
        "Name" name: Text<'a>,
        "Address" address: Text<'a>,
        "HasAgent" has_agent: bool,
        "Status" status: Text<'a>,
        "Up" up: u64,
        "All" all: u64,
        "Since" since: u64 => time,
        "Output" output: Text<'a> => omit_zero,
        "Maintenance" is_maintenance: bool [rpc_omit_zero] => omit_zero,
        "Meta" meta: Option<Map<'a, Text<'a>>> => omit_empty,
    }

    /// A locked key.
    LockHolder<'a> {
        "Key" key: Text<'a>,
        "Session" session: Text<'a>,
    }
}

/// The faults of instances, grouped by service. A fault is the main reason why an instance is not
/// passing.
pub(super) type FaultsByService<'a> = HashMap<&'a ServiceName, Vec<Fault<'a>>>;

/// Counts items as a `u64`, the wire's integer type.
pub(super) fn count(items: impl IntoIterator) -> u64 {
    items.into_iter().count() as u64
}

impl<'a> ServiceHealth<'a> {
    /// Summarizes the faults of a service's instances. Leaves the tags empty.
    pub(super) fn new(
        catalog: VisibleCatalog<'a>,
        service: &'a ServiceEntry,
        faults: &[Fault<'a>],
    ) -> Self {
        let all = catalog.instance_count(service);
        let up = all - count(faults.iter().filter(|fault| fault.is_critical()));

        let status_times = || faults.iter().filter_map(|fault| fault.status_since);
        // A service has been down since its last instance failed, and degraded since its first one
        // did. An unknown time is 0, and so sorts before all others.
        let (status, since) = match up {
            0 => (Status::Critical, status_times().max()),
            _ if faults.is_empty() => (Status::Passing, None),
            _ => (Status::Warning, status_times().min()),
        };

        let mut row = Self {
            name: service.name.as_str().into(),
            status: status.as_str().into(),
            up,
            all,
            maintenance: count(faults.iter().filter(|fault| fault.is_maintenance)),
            since: since.unwrap_or_default().0,
            ..Self::default()
        };

        // Count the instances that share each fault. Then pick the most common fault among those
        // with the worst status. Break ties by text, so that the choice does not depend on the hash
        // map's order.
        let main_fault = faults
            .iter()
            .counts_by(|fault| (fault.status, &fault.text, fault.node))
            .into_iter()
            .max_by_key(|&((status, text, _), instances)| (status, instances, Reverse(text)));
        if let Some(((_, text, node), instances)) = main_fault {
            let identical = faults.iter().filter(|fault| fault.text == *text && fault.node == node);
            row.output = Fault::common_text(identical).into();
            row.count = instances as u64;
        }
        row
    }
}

impl Row for ServiceHealth<'_> {}

impl<'a> NodeHealth<'a> {
    fn new(catalog: VisibleCatalog<'a>, entry: &'a NodeEntry) -> Self {
        let all = count(catalog.instances_on(entry));
        let instance_faults = Fault::for_instances_on(catalog, entry);
        let down = count(instance_faults.filter(|(_, fault)| fault.is_critical()));
        let serf_health = entry.node_checks().find(|stored| stored.check.is_serf_health());

        let mut row = Self {
            name: entry.node.name.as_str().into(),
            address: entry.node.address.to_string().into(),
            has_agent: serf_health.is_some(),
            status: Status::Passing.as_str().into(),
            up: all - down,
            all,
            // For a healthy node, report since when its agent has been alive.
            since: serf_health.map_or(0, |check| check.since.0),
            meta: meta_to_wire(&entry.node.meta),
            ..Self::default()
        };
        if let Some(fault) = Fault::for_node(entry) {
            row.status = fault.status.as_str().into();
            row.output = fault.text.to_string().into();
            row.is_maintenance = fault.is_maintenance;
            if let Some(since) = fault.since {
                row.since = since.0;
            }
        }
        row
    }
}

impl Row for NodeHealth<'_> {}

impl Row for LockHolder<'_> {
    fn redact(&mut self, permissions: &Viewer) -> bool {
        permissions.allows(Resource::Key.read(&self.key))
    }
}

/// Lists the health of all services, ordered by name.
#[derive(Debug)]
pub struct ListServices {
    /// The text to find in the metadata, in lower case.
    meta: String,
}

impl ListServices {
    /// Returns the first `key=value` in the metadata of the service's instances that contains the
    /// text to find.
    fn find_meta<'a>(
        &self,
        catalog: VisibleCatalog<'a>,
        service: &'a ServiceEntry,
    ) -> Option<String> {
        catalog
            .instances_of(service)
            .flat_map(|instance| instance.service.meta.iter())
            .map(|(key, value)| format!("{key}={value}"))
            .find(|pair| pair.to_lowercase().contains(self.meta.as_str()))
    }
}

impl Read for ListServices {
    const METHOD: &'static str = "Internal.ServiceHealth";
    const FIELD: &'static str = "Services";
    type Request<'a> = ServicesRequest<'a>;
    type Row<'a> = ServiceHealth<'a>;

    fn new(request: &ServicesRequest<'_>) -> Result<Self, MethodError> {
        Ok(Self { meta: request.meta.to_lowercase() })
    }

    fn row_permissions(&self) -> Vec<Permission<'_>> {
        read_whole_catalog()
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        health_scopes()
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        _: &'a Datacenter,
        viewer: &'a Viewer,
    ) -> impl Iterator<Item = Self::Row<'a>> {
        let catalog = VisibleCatalog::new(&state.catalog, viewer);
        let faults: FaultsByService<'_> = Fault::all(catalog).into_iter().into_group_map();
        catalog.services().filter_map(move |service| {
            let meta = if self.meta.is_empty() {
                String::new()
            } else {
                // Leave out a service whose metadata does not match.
                self.find_meta(catalog, service)?
            };
            let faults = faults.get(&service.name).map_or(&[][..], Vec::as_slice);
            let tags = service.tags().into_iter().map(Into::into);
            Some(ServiceHealth {
                tags: tags.collect(),
                meta,
                ..ServiceHealth::new(catalog, service, faults)
            })
        })
    }

    fn needs_full_catalog_from_consul(&self) -> bool {
        true
    }
}

/// Lists the health of all nodes, ordered by name.
#[derive(Debug)]
pub struct ListNodes;

impl Read for ListNodes {
    const METHOD: &'static str = "Internal.NodeHealth";
    const FIELD: &'static str = "Nodes";
    type Request<'a> = DatacenterRequest<'a>;
    type Row<'a> = NodeHealth<'a>;

    fn new(_: &DatacenterRequest<'_>) -> Result<Self, MethodError> {
        Ok(Self)
    }

    fn row_permissions(&self) -> Vec<Permission<'_>> {
        read_whole_catalog()
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        health_scopes()
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        _: &'a Datacenter,
        viewer: &'a Viewer,
    ) -> impl Iterator<Item = Self::Row<'a>> {
        let catalog = VisibleCatalog::new(&state.catalog, viewer);
        catalog.nodes().map(move |entry| NodeHealth::new(catalog, entry))
    }

    fn needs_full_catalog_from_consul(&self) -> bool {
        true
    }
}

/// Lists the locked keys without their values, ordered by session.
#[derive(Debug)]
pub struct ListLocks;

impl Read for ListLocks {
    const METHOD: &'static str = "Internal.Locks";
    const FIELD: &'static str = "Locks";
    type Request<'a> = DatacenterRequest<'a>;
    type Row<'a> = LockHolder<'a>;

    fn new(_: &DatacenterRequest<'_>) -> Result<Self, MethodError> {
        Ok(Self)
    }

    fn row_permissions(&self) -> Vec<Permission<'_>> {
        vec![Resource::Key.read_all()]
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        vec![KvStore::locks_scope()]
    }

    fn estimated_rows(&self, state: &State) -> usize {
        state.kv.lock_count()
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        _: &'a Datacenter,
        _: &'a Viewer,
    ) -> impl Iterator<Item = Self::Row<'a>> {
        state
            .kv
            .locks()
            .map(|(session, key)| LockHolder { key: key.into(), session: session.into() })
    }
}
