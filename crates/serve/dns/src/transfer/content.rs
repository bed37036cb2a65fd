//! Lists the records of a transfer: the whole zone, or its difference from an earlier serial.
//!
//! Records are built from the catalog on demand. Only a [`Summary`] is retained between transfers.
//! It is needed because several services can target the same `<hex>.addr` name (an IP address in
//! hexadecimal) in their SRV records. Such a name is removed from the zone together with the last
//! SRV record that targets it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::iter::once;
use std::net::IpAddr;

use itertools::{EitherOrBoth, Itertools as _};

use herald_store::catalog::Catalog;
use herald_store::zone::{Serial, Zone};
use herald_types::ServiceName;

use super::records::{Origin, Record, ServiceRecords};

/// The zone at one serial.
pub(super) struct Content<'a> {
    pub(super) origin: &'a Origin,
    pub(super) catalog: &'a Catalog,
    pub(super) zone: &'a Zone,
    pub(super) serial: Serial,
}

/// The records removed and added between two serials.
#[derive(Debug, Default)]
pub(super) struct Difference {
    pub(super) removed: Vec<Record>,
    pub(super) added: Vec<Record>,
}

/// The record counts and the SRV targets of all services at one serial.
#[derive(Debug, Default)]
pub(super) struct Summary {
    serial: Option<Serial>,
    services: BTreeMap<ServiceName, ServiceSummary>,
    /// The number of services that target each address.
    targets: HashMap<IpAddr, usize>,
    records: usize,
    /// Number of instances that are omitted from the zone because a name may have only a limited
    /// number of records of one type.
    pub(super) omitted: usize,
}

#[derive(Debug, Default)]
struct ServiceSummary {
    targets: Box<[IpAddr]>,
    records: usize,
    omitted: usize,
}

impl Content<'_> {
    /// Iterates over the records that a full transfer has between its opening and closing SOA.
    /// `targets` are the addresses that need an `addr` name. Only one service's records are in
    /// memory at a time.
    pub(super) fn all_records(&self, targets: Vec<IpAddr>) -> impl Iterator<Item = Record> {
        let origin = self.origin;
        let nodes = self.catalog.nodes().filter(|it| origin.settings.shows_node(&it.node.name));
        let nodes = nodes.flat_map(|it| origin.node(it.view()));
        let services = self.catalog.services();
        let services = services.flat_map(|it| self.service(&it.name).records);
        let targets = targets.into_iter().flat_map(|ip| origin.address(ip));
        let name_server = once(origin.name_server());
        name_server.chain(nodes).chain(services).chain(targets)
    }

    /// Computes the changes since `serial`. Returns `None` if that serial is unknown, or if the
    /// changes have more records than the whole zone.
    pub(super) fn difference(&self, serial: Serial, summary: &Summary) -> Option<Difference> {
        // The zone keeps a journal of recent changes. `revision` holds those since `serial`.
        let (revision, origin) = (self.zone.since(serial)?, self.origin);
        let mut difference = Difference::default();
        for (name, old_node) in revision.nodes() {
            let new_node = self.catalog.node(name).map(|it| &**it.view());
            let new_node = new_node.filter(|it| origin.settings.shows_node(&it.name));
            let [old, new] =
                [old_node, new_node].map(|it| it.map(|it| origin.node(it)).unwrap_or_default());
            difference.add(old.into_iter().sorted(), new.into_iter().sorted());
        }
        // How many of the changed services targeted each address before, and how many do now.
        let mut references = BTreeMap::<IpAddr, (usize, usize)>::new();
        for name in revision.services() {
            let instances = origin.settings.instances(self.catalog, name);
            let ttl = origin.settings.stated_ttl(self.catalog, name);
            // `undo` reconstructs the instances as they were at `serial`.
            let old = origin.service(
                name,
                &revision.undo(name, &instances),
                revision.undo_ttl(name, ttl),
            );
            let new = origin.service(name, &instances, ttl);
            for ip in old.targets {
                references.entry(ip).or_default().0 += 1;
            }
            for ip in new.targets {
                references.entry(ip).or_default().1 += 1;
            }
            difference.add(old.records, new.records);
        }
        for (ip, (old_count, new_count)) in references {
            // An unchanged service that targets the address keeps it in the zone.
            let has_other_user = summary.targets.get(&ip).is_some_and(|total| *total > new_count);
            // Whether the address was in the zone before, and whether it is now.
            match (has_other_user || old_count > 0, has_other_user || new_count > 0) {
                (true, false) => difference.removed.extend(origin.address(ip)),
                (false, true) => difference.added.extend(origin.address(ip)),
                _ => {}
            }
        }
        // An estimate of the zone's size is enough. Each node counts twice, because it has one name
        // with the datacenter label and one without.
        let zone_size = summary.records + summary.targets.len() + 2 * self.catalog.node_count();
        (difference.removed.len() + difference.added.len() <= zone_size).then_some(difference)
    }

    /// Builds the current records of a service.
    fn service(&self, name: &ServiceName) -> ServiceRecords {
        let instances = self.origin.settings.instances(self.catalog, name);
        self.origin.service(name, &instances, self.origin.settings.stated_ttl(self.catalog, name))
    }
}

impl Difference {
    /// Adds the records that are in only one of two sorted lists.
    fn add(
        &mut self,
        old: impl IntoIterator<Item = Record>,
        new: impl IntoIterator<Item = Record>,
    ) {
        for pair in old.into_iter().merge_join_by(new, Record::cmp) {
            match pair {
                EitherOrBoth::Left(record) => self.removed.push(record),
                EitherOrBoth::Right(record) => self.added.push(record),
                EitherOrBoth::Both(..) => {}
            }
        }
    }
}

impl Summary {
    /// Advances to the serial of `content`, incrementally if the zone's journal of changes reaches
    /// back far enough.
    pub(super) fn advance(&mut self, content: &Content<'_>) {
        let revision = self.serial.and_then(|it| content.zone.since(it));
        let changed: BTreeSet<_> = if let Some(revision) = revision {
            revision.services().cloned().collect()
        } else {
            // Rebuild everything, including the services that are gone and must be removed.
            let all = content.catalog.services().map(|it| &it.name);
            all.chain(self.services.keys()).cloned().collect()
        };
        for name in changed {
            let (built, old_summary) = (content.service(&name), self.remove(&name));
            // Warn only when a service first exceeds the limit on records of one type, not on every
            // transfer.
            if built.omitted > 0 && old_summary.omitted == 0 {
                tracing::warn!(
                    "zone transfers omit {} instances of {name}: a name has at most {} records of \
                     one type (dns_config.transfer.max_records_per_type)",
                    built.omitted,
                    content.origin.settings.max_records,
                );
            }
            if !built.records.is_empty() {
                self.insert(name, &built);
            }
        }
        self.serial = Some(content.serial);
    }

    /// Returns the addresses that SRV records target, sorted.
    pub(super) fn targets(&self) -> Vec<IpAddr> {
        self.targets.keys().copied().sorted().collect()
    }

    fn insert(&mut self, name: ServiceName, built: &ServiceRecords) {
        let service = ServiceSummary {
            targets: built.targets.iter().copied().collect(),
            records: built.records.len(),
            omitted: built.omitted,
        };
        for ip in &service.targets {
            *self.targets.entry(*ip).or_default() += 1;
        }
        self.records += service.records;
        self.omitted += service.omitted;
        self.services.insert(name, service);
    }

    /// Removes a service from the totals, and returns its summary, which is empty if it had none.
    fn remove(&mut self, name: &ServiceName) -> ServiceSummary {
        let service = self.services.remove(name).unwrap_or_default();
        for ip in &service.targets {
            if let Some(others @ 1..) = self.targets.remove(ip).map(|count| count - 1) {
                self.targets.insert(*ip, others);
            }
        }
        self.records -= service.records;
        self.omitted -= service.omitted;
        service
    }
}
