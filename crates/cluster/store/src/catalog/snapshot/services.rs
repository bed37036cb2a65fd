//! The services of a catalog under construction. Instances arrive node by node, so they are
//! collected per service, and the services are completed in parallel at the end.

use std::collections::HashMap;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::thread;

use imbl::OrdSet;

use herald_types::{Service, ServiceName};

use crate::catalog::edit::InvariantViolation;
use crate::catalog::instance::{Instance, distinct_tags};
use crate::catalog::keyed::{AddressEntry, ByNodeAndId, Multiset, dense_insert_order};
use crate::catalog::parallel;
use crate::catalog::state::{Catalog, ServiceEntry};
use crate::catalog::totals::Totals;

/// Services in name order, with a lookup by name.
#[derive(Debug, Default)]
pub(super) struct ServiceBuilders {
    all: Vec<ServiceBuilder>,
    /// The position of each service in `all`.
    positions: HashMap<ServiceName, usize>,
    /// The tags of all services, in ASCII lower case.
    tags: Multiset<Arc<str>>,
    totals: Totals,
}

/// One service and its instances so far.
#[derive(Debug)]
struct ServiceBuilder {
    /// The service's entry, without its instances.
    entry: ServiceEntry,
    /// The instances, ordered by node name and then ID.
    instances: Vec<Arc<Instance>>,
    /// The number of instances at the end of `instances` whose tags have not been counted yet. They
    /// all have the same tags.
    uncounted: u32,
}

impl ServiceBuilders {
    /// Adds a service, whose instances are still to come.
    pub(super) fn add(&mut self, entry: ServiceEntry) -> Result<(), InvariantViolation> {
        let last = self.all.last();
        if last.is_some_and(|last| last.entry.name >= entry.name) {
            return Err(InvariantViolation("services are not in order"));
        }
        self.positions.insert(entry.name.clone(), self.all.len());
        self.totals.add_service(&entry.name);
        self.all.push(ServiceBuilder { entry, instances: Vec::new(), uncounted: 0 });
        Ok(())
    }

    /// Adds the instance that `make` builds from `service`, after sharing the strings of `service`
    /// with the service entry. The instance must sort after the service's earlier instances.
    pub(super) fn add_instance(
        &mut self,
        mut service: Service,
        make: impl FnOnce(Service) -> Instance,
    ) -> Result<Arc<Instance>, InvariantViolation> {
        let position = self.positions.get(&service.name);
        let Some(builder) = position.and_then(|position| self.all.get_mut(*position)) else {
            return Err(InvariantViolation("an instance's service is missing"));
        };

        // Count tags once per run of instances with equal tags, not once per instance. Different
        // tags end the current run.
        let same_tags = |last: &Arc<Instance>| last.service.tags == service.tags;
        if !builder.instances.last().is_some_and(same_tags) {
            builder.count_tags(&mut self.tags, &mut self.totals);
        }
        builder.uncounted += 1;

        let previous = builder.instances.last();
        builder.entry.intern_with(previous, &mut service);
        let instance = Arc::new(make(service));
        builder.instances.push(Arc::clone(&instance));
        Ok(instance)
    }

    /// Puts all services into `state`.
    pub(super) fn finish(mut self, state: &mut Catalog) -> Result<(), InvariantViolation> {
        for builder in &mut self.all {
            // The last run of instances has not been counted yet.
            builder.count_tags(&mut self.tags, &mut self.totals);
            if builder.instances.is_empty() {
                return Err(InvariantViolation("a service has no instances"));
            }
        }
        state.tags = self.tags;
        state.totals.merge(self.totals);

        // Building the lookup table by address is one large sort, so it runs on another thread
        // while the instance set of each service is built.
        let (addresses, instance_sets) = thread::scope(|scope| {
            let build_addresses = || Multiset::from_sorted(sorted_addresses(&self.all));
            let spawned = thread::Builder::new().spawn_scoped(scope, build_addresses);
            let instance_sets = parallel::map(&self.all, ServiceBuilder::instance_set);
            // If the thread could not be spawned, do its work here.
            let addresses = match spawned {
                Ok(handle) => handle.join().unwrap_or_else(|panic| resume_unwind(panic)),
                Err(_) => Multiset::from_sorted(sorted_addresses(&self.all)),
            };
            (addresses, instance_sets)
        });

        state.service_addresses = addresses;
        for (builder, instances) in self.all.into_iter().zip(instance_sets) {
            let mut entry = builder.entry;
            entry.instances = instances;
            state.services.insert(entry.name.clone(), Arc::new(entry));
        }
        Ok(())
    }
}

/// Returns the addresses of all instances, sorted.
fn sorted_addresses(builders: &[ServiceBuilder]) -> Vec<AddressEntry<ServiceName>> {
    let count = builders.iter().map(|builder| builder.instances.len()).sum();
    let mut addresses = Vec::with_capacity(count);
    for builder in builders {
        let name = &builder.entry.name;
        let ips = builder.instances.iter().filter_map(|instance| instance.service.address.ip());
        addresses.extend(ips.map(|ip| AddressEntry::new(ip, name.clone())));
    }
    addresses.sort_unstable();
    addresses
}

impl ServiceBuilder {
    /// Counts the tags of the instances that have not been counted yet. Tags that are new to the
    /// service are added to `catalog_tags`.
    fn count_tags(&mut self, catalog_tags: &mut Multiset<Arc<str>>, totals: &mut Totals) {
        let times = std::mem::take(&mut self.uncounted);
        if times == 0 {
            return;
        }
        let Some(last_instance) = self.instances.last() else {
            return;
        };

        for tag in distinct_tags(&last_instance.service.tags) {
            let is_new_tag = self.entry.tags.add_times(Arc::clone(tag), times);
            if is_new_tag {
                catalog_tags.add(tag.to_ascii_lowercase().into());
                totals.add_tag(tag);
            }
        }
    }

    fn instance_set(&self) -> OrdSet<ByNodeAndId> {
        dense_insert_order(self.instances.iter().cloned().map(ByNodeAndId)).collect()
    }
}
