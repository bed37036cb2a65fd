//! The services of a catalog under construction. Instances arrive node by node, so they are
//! collected per service, and the services are completed in parallel at the end.

use std::collections::HashMap;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::thread;

use imbl::OrdSet;

use herald_types::{Service, ServiceName};

use crate::catalog::edit::Broken;
use crate::catalog::instance::{Instance, distinct};
use crate::catalog::keyed::{AddressEntry, ByOwner, Multiset, in_rounds};
use crate::catalog::parallel;
use crate::catalog::state::{Catalog, ServiceEntry};
use crate::catalog::tally::Tally;

/// Services in name order, with a lookup by name.
#[derive(Debug, Default)]
pub(super) struct ServiceBuilders {
    all: Vec<ServiceBuilder>,
    places: HashMap<ServiceName, usize>,
    /// The tags of all services, in ASCII lower case.
    tags: Multiset<Arc<str>>,
    tally: Tally,
}

/// One service and its instances so far.
#[derive(Debug)]
struct ServiceBuilder {
    /// The service's entry, without its instances.
    entry: ServiceEntry,
    /// The instances, in order.
    instances: Vec<Arc<Instance>>,
    /// The number of trailing instances with identical tags that have not been counted yet.
    alike: u32,
}

impl ServiceBuilders {
    /// Adds a service, whose instances are still to come.
    pub(super) fn add(&mut self, entry: ServiceEntry) -> Result<(), Broken> {
        let last = self.all.last();
        if last.is_some_and(|last| last.entry.name >= entry.name) {
            return Err(Broken("services are not in order"));
        }
        self.places.insert(entry.name.clone(), self.all.len());
        self.tally.count_service(&entry.name, true);
        self.all.push(ServiceBuilder {
            entry,
            instances: Vec::new(),
            alike: 0,
        });
        Ok(())
    }

    /// Adds the instance that `make` builds from `service`, after sharing its strings with the
    /// service entry. It must sort after the service's earlier instances.
    pub(super) fn host(
        &mut self,
        mut service: Service,
        make: impl FnOnce(Service) -> Instance,
    ) -> Result<Arc<Instance>, Broken> {
        let place = self.places.get(&service.name);
        let gathering = place.and_then(|place| self.all.get_mut(*place));
        let gathering = gathering.ok_or(Broken("an instance without its service"))?;
        // Count tags once per run of instances that have the same ones, not once per instance.
        let same_tags = |last: &Arc<Instance>| last.service.tags == service.tags;
        if !gathering.instances.last().is_some_and(same_tags) {
            gathering.count(&mut self.tags, &mut self.tally);
        }
        gathering.alike += 1;
        let neighbour = gathering.instances.last();
        gathering.entry.share_with(neighbour, &mut service);
        let instance = Arc::new(make(service));
        gathering.instances.push(Arc::clone(&instance));
        Ok(instance)
    }

    /// Puts all services into `state`.
    pub(super) fn finish(mut self, state: &mut Catalog) -> Result<(), Broken> {
        for gathering in &mut self.all {
            gathering.count(&mut self.tags, &mut self.tally);
            if gathering.instances.is_empty() {
                return Err(Broken("a service without instances"));
            }
        }
        state.tags = self.tags;
        state.tally.add(self.tally);
        let (addresses, made) = thread::scope(|scope| {
            let counting = || Multiset::of_sorted(addresses(&self.all));
            let counting = thread::Builder::new().spawn_scoped(scope, counting);
            let made = parallel::map(&self.all, ServiceBuilder::set);
            // If the thread could not be spawned, do its work here.
            let addresses = match counting {
                Ok(counting) => counting.join().unwrap_or_else(|panic| resume_unwind(panic)),
                Err(_) => Multiset::of_sorted(addresses(&self.all)),
            };
            (addresses, made)
        });
        state.service_addresses = addresses;
        for (gathering, instances) in self.all.into_iter().zip(made) {
            let mut entry = gathering.entry;
            entry.instances = instances;
            state.services.insert(entry.name.clone(), Arc::new(entry));
        }
        Ok(())
    }
}

/// Returns the addresses of all instances, sorted.
fn addresses(all: &[ServiceBuilder]) -> Vec<AddressEntry<ServiceName>> {
    let count = all.iter().map(|gathering| gathering.instances.len()).sum();
    let mut addresses = Vec::with_capacity(count);
    for ServiceBuilder {
        entry, instances, ..
    } in all
    {
        let own = instances
            .iter()
            .filter_map(|instance| instance.service.address.ip());
        addresses.extend(own.map(|ip| AddressEntry::new(ip, entry.name.clone())));
    }
    addresses.sort_unstable();
    addresses
}

impl ServiceBuilder {
    /// Counts the tags of the trailing instances. Tags that are new to the service are added to
    /// `new`.
    fn count(&mut self, new: &mut Multiset<Arc<str>>, tally: &mut Tally) {
        let times = std::mem::take(&mut self.alike);
        let Some(last) = self.instances.last().filter(|_| times > 0) else {
            return;
        };
        for tag in distinct(&last.service.tags) {
            if self.entry.tags.add_times(Arc::clone(tag), times) {
                new.add(tag.to_ascii_lowercase().into());
                tally.count_tag(tag, true);
            }
        }
    }

    fn set(&self) -> OrdSet<ByOwner> {
        in_rounds(self.instances.iter().cloned().map(ByOwner)).collect()
    }
}
