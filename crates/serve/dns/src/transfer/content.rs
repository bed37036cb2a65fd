//! Lists the records of a transfer: the whole zone, or its difference from an earlier serial.
//!
//! Records are built from the catalog on demand. Only a [`Summary`] is retained between transfers.
//! The summary counts the services whose SRV records target each `<hex>.addr` name (an IP address
//! in hexadecimal). Several services can target the same name, and it is removed from the zone only
//! with the last of them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::iter::once;
use std::net::IpAddr;

use itertools::{EitherOrBoth, Itertools as _};

use herald_store::catalog::Catalog;
use herald_store::zone::{Revision, Serial, Zone};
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

/// How many of the changed services target one address: `before` at the earlier serial, and `now`
/// at the current one.
#[derive(Debug, Default)]
struct References {
    before: usize,
    now: usize,
}

impl Content<'_> {
    /// Iterates over the records that a full transfer has between its opening and closing SOA.
    /// `targets` are the addresses that need an `addr` name. Only one service's records are in
    /// memory at a time.
    pub(super) fn all_records(&self, targets: Vec<IpAddr>) -> impl Iterator<Item = Record> {
        let origin = self.origin;
        let nodes = self
            .catalog
            .nodes()
            .filter(|entry| origin.settings.shows_node(&entry.node.name))
            .flat_map(|entry| origin.node(entry.view()));
        let services = self.catalog.services().flat_map(|entry| self.service(&entry.name).records);
        let addresses = targets.into_iter().flat_map(|ip| origin.address(ip));
        once(origin.name_server()).chain(nodes).chain(services).chain(addresses)
    }

    /// Computes the changes since `serial`. Returns `None` if that serial is unknown, or if the
    /// changes have more records than the whole zone.
    pub(super) fn difference(&self, serial: Serial, summary: &Summary) -> Option<Difference> {
        // The zone keeps a journal of recent changes. `revision` holds those since `serial`.
        let revision = self.zone.since(serial)?;
        let mut difference = Difference::default();
        self.add_node_changes(&revision, &mut difference);
        self.add_service_changes(&revision, summary, &mut difference);

        // An estimate of the zone's size is enough. Each node counts twice, because it has one name
        // with the datacenter label and one without.
        let zone_size = summary.records + summary.targets.len() + 2 * self.catalog.node_count();
        let changed_records = difference.removed.len() + difference.added.len();
        (changed_records <= zone_size).then_some(difference)
    }

    /// Adds the changes to the records of nodes.
    fn add_node_changes(&self, revision: &Revision, difference: &mut Difference) {
        let origin = self.origin;
        for (name, old_node) in revision.nodes() {
            let new_node = self
                .catalog
                .node(name)
                .map(|entry| entry.view())
                .filter(|node| origin.settings.shows_node(&node.name));
            let old = old_node.map(|node| origin.node(node)).unwrap_or_default();
            let new = new_node.map(|node| origin.node(node)).unwrap_or_default();
            difference.add(old.into_iter().sorted(), new.into_iter().sorted());
        }
    }

    /// Adds the changes to the records of services, and to the `addr` names that they target.
    fn add_service_changes(
        &self,
        revision: &Revision,
        summary: &Summary,
        difference: &mut Difference,
    ) {
        let origin = self.origin;
        let mut by_address = BTreeMap::<IpAddr, References>::new();
        for name in revision.services() {
            let instances = origin.settings.instances(self.catalog, name);
            let ttl = origin.settings.stated_ttl(self.catalog, name);
            // `undo` reconstructs the instances as they were at the earlier serial.
            let old_instances = revision.undo(name, &instances);
            let old = origin.service(name, &old_instances, revision.undo_ttl(name, ttl));
            let new = origin.service(name, &instances, ttl);
            for ip in old.targets {
                by_address.entry(ip).or_default().before += 1;
            }
            for ip in new.targets {
                by_address.entry(ip).or_default().now += 1;
            }
            difference.add(old.records, new.records);
        }

        for (ip, references) in by_address {
            // The summary counts all services. If its count is higher, an unchanged service targets
            // the address too, so the address was in the zone and stays there.
            let has_other_user =
                summary.targets.get(&ip).is_some_and(|total| *total > references.now);
            if has_other_user {
                continue;
            }
            if references.now == 0 {
                difference.removed.extend(origin.address(ip));
            } else if references.before == 0 {
                difference.added.extend(origin.address(ip));
            }
        }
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
        let revision = self.serial.and_then(|serial| content.zone.since(serial));
        let changed: BTreeSet<_> = if let Some(revision) = revision {
            revision.services().cloned().collect()
        } else {
            // Rebuild everything, including the services that are gone and must be removed.
            let all = content.catalog.services().map(|entry| &entry.name);
            all.chain(self.services.keys()).cloned().collect()
        };

        for name in changed {
            let built = content.service(&name);
            let old_summary = self.remove(&name);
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
            match self.targets.get_mut(ip) {
                Some(count) if *count > 1 => *count -= 1,
                _ => {
                    self.targets.remove(ip);
                }
            }
        }
        self.records -= service.records;
        self.omitted -= service.omitted;
        service
    }
}
