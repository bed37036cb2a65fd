//! The services of a state in the making. Their instances come node by node, so each is put aside
//! at its service, and the services are made whole at the end, one beside the other.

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

/// Services in the order of their names, and where each of them is.
#[derive(Debug, Default)]
pub(super) struct ServiceBuilders {
    all: Vec<ServiceBuilder>,
    places: HashMap<ServiceName, usize>,
    /// Tags that services began to have, in ASCII lower case.
    tags: Multiset<Arc<str>>,
    tally: Tally,
}

/// One service, and what runs of it.
#[derive(Debug)]
struct ServiceBuilder {
    /// Without the instances.
    entry: ServiceEntry,
    /// In their order.
    instances: Vec<Arc<Instance>>,
    /// How many at the end have the same tags, which are not counted yet.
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

    /// Adds an instance that `make` makes of its registration, which shares with its service what
    /// both have. It comes after those of its service that are here.
    pub(super) fn host(
        &mut self,
        mut service: Service,
        make: impl FnOnce(Service) -> Instance,
    ) -> Result<Arc<Instance>, Broken> {
        let place = self.places.get(&service.name);
        let gathering = place.and_then(|place| self.all.get_mut(*place));
        let gathering = gathering.ok_or(Broken("an instance without its service"))?;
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
            // Where the system refuses a thread, this one does all of it.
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

/// The services' addresses, in order.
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
    /// Counts the tags of those at the end. `new` takes the ones that the service did not have.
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
