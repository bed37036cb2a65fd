//! Bounds the memory that the catalog takes: at the limit nothing new enters, while updates and
//! removals go on.
//!
//! Owns the limit, and counts what is on its way into the log; `catalog` counts what it has. What
//! servers write by themselves (members with `serfHealth`, the service `consul`) goes to the log
//! without passing here.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::metrics::Metrics;
use crate::store;
use crate::store::Reader;
use crate::store::catalog::{Catalog, Operation, Registration};
use crate::types::{Check, NODE_MAINTENANCE, maintained_service};

/// The catalog has no room for a new entry. Nothing changed; the same write succeeds once others
/// have gone, or the limit is higher. Begins with the text by which client agents know a refusal.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "failed inserting {entry}: the catalog would take {octets} octets of memory, at most {limit} \
     are allowed (limits.catalog_octets_max)"
)]
pub struct FullError {
    /// What is new, as in `service "web"`.
    entry: String,
    /// Octets of the catalog with this write and those under way.
    octets: u64,
    /// The limit, in octets.
    limit: u64,
}

/// The limit, and how near the catalog is to it. Default: no limit.
#[derive(Debug, Default)]
pub struct Capacity {
    octets_max: AtomicU64,
    /// Octets of writes that are under way and bring something new.
    entering: AtomicU64,
    is_warned: AtomicBool,
}

/// A write that is under way. Its octets count until this is dropped.
#[derive(Debug)]
pub(super) struct CapacityPermit {
    capacity: Arc<Capacity>,
    octets: u64,
}

impl Drop for CapacityPermit {
    fn drop(&mut self) {
        let entering = &self.capacity.entering;
        entering.fetch_sub(self.octets, Ordering::SeqCst);
    }
}

impl Capacity {
    /// Shows the limit.
    pub fn show(self: &Arc<Self>, metrics: &Metrics) {
        let capacity = Arc::clone(self);
        #[expect(clippy::cast_precision_loss, reason = "a figure to be shown")]
        metrics.show(
            "catalog_octets_max",
            "Octets of catalog_octets at which nothing new enters; 0 is no limit",
            move || capacity.octets_max() as f64,
        );
    }

    fn octets_max(&self) -> u64 {
        self.octets_max.load(Ordering::Relaxed)
    }

    /// Sets another limit in octets; 0 is none.
    pub fn set_octets_max(&self, octets_max: u64) {
        self.octets_max.store(octets_max, Ordering::Relaxed);
    }

    /// Lets a write go to the log, to be counted until it has its outcome.
    ///
    /// # Errors
    /// [`FullError`]: it brings something new, for which there is no room.
    pub(super) fn admit(
        self: &Arc<Self>,
        reader: &Reader,
        operations: &[store::Operation],
    ) -> Result<CapacityPermit, FullError> {
        let operations = operations.iter().filter_map(|operation| {
            if let store::Operation::Catalog(operation) = operation {
                Some(operation)
            } else {
                None
            }
        });
        let new = first_new(&reader.catalog(), operations.clone());
        // An update takes the place of what is there.
        let octets = match new {
            Some(_) => operations.map(Operation::octets).sum(),
            None => 0,
        };
        let before = self.entering.fetch_add(octets, Ordering::SeqCst);
        let entering = CapacityPermit {
            capacity: Arc::clone(self),
            octets,
        };
        // Read behind the others' octets: a write may then count twice, but not be missed.
        let state = reader.catalog();
        let (held, limit) = (state.octets(), self.octets_max());
        if self.is_to_warn(held, limit) {
            tracing::warn!(
                "the catalog takes {held} octets of memory; at {limit} nothing new will enter \
                 (limits.catalog_octets_max)"
            );
        }
        let octets = held.saturating_add(before).saturating_add(octets);
        match new {
            Some(entry) if limit > 0 && octets > limit => Err(FullError {
                entry,
                octets,
                limit,
            }),
            _ => Ok(entering),
        }
    }

    /// Whether the catalog has just come to 80 % of the limit. Only below 70 % it may do so again.
    fn is_to_warn(&self, held: u64, limit: u64) -> bool {
        let tenth = limit / 10;
        let is_warned = self.is_warned.load(Ordering::Relaxed);
        if is_warned && (limit == 0 || held < tenth * 7) {
            self.is_warned.store(false, Ordering::Relaxed);
        }
        let is_near = limit > 0 && held >= tenth * 8;
        // Of several writes at a time, one warns.
        is_near && !is_warned && !self.is_warned.swap(true, Ordering::Relaxed)
    }
}

/// The first node, service or check that `state` does not have; `None` if all are updates.
fn first_new<'a>(
    state: &Catalog,
    mut operations: impl Iterator<Item = &'a Operation>,
) -> Option<String> {
    operations.find_map(|operation| match operation {
        Operation::Register(registration) => first_new_of(state, registration),
        Operation::Deregister(_) | Operation::Own(..) | Operation::Doubt(..) => None,
    })
}

fn first_new_of(state: &Catalog, registration: &Registration) -> Option<String> {
    let node = &registration.node;
    // It may only have another name now.
    let by_id = || node.id.and_then(|id| state.node_by_id(id));
    let Some(host) = state.node(&node.name).or_else(by_id) else {
        return Some(format!("node {:?}", node.name.as_str()));
    };
    if let Some(service) = &registration.service
        && host.instance(&service.id).is_none()
    {
        return Some(format!("service {:?}", service.id.as_str()));
    }
    let mut checks = registration.checks.iter();
    let new = checks.find(|check| host.check(&check.id).is_none() && !is_maintenance(check));
    new.map(|check| format!("check {:?}", check.id.as_str()))
}

/// Whether the check is the one that puts its node or service into maintenance, which must be
/// possible at any time.
fn is_maintenance(check: &Check) -> bool {
    let id = check.id.as_str();
    match &check.service_id {
        None => id == NODE_MAINTENANCE,
        Some(service) => maintained_service(id) == Some(service.as_str()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::open_server;
    use crate::types::{Address, Index, Meta, Node};

    fn operation() -> Operation {
        node("n1")
    }

    fn node(name: &str) -> Operation {
        let node = Node {
            id: None,
            name: name.parse().unwrap(),
            address: Address::None,
            tagged_addresses: std::collections::BTreeMap::new(),
            meta: Meta::default(),
        };
        Operation::Register(Box::new(Registration {
            node,
            skip_node_update: false,
            service: None,
            checks: Vec::new(),
        }))
    }

    #[test]
    fn writes_under_way_take_room_too() {
        let (_writer, reader) = open_server();
        let (capacity, new) = (Arc::new(Capacity::default()), [operation().into()]);
        capacity.set_octets_max(operation().octets() * 3 / 2);
        let first = capacity.admit(&reader, &new).unwrap();
        assert!(capacity.admit(&reader, &new).is_err());
        drop(first);
        assert!(capacity.admit(&reader, &new).is_ok());
    }

    #[test]
    fn updates_under_way_take_no_room() {
        let (mut writer, reader) = open_server();
        let command = crate::store::Command::new(0, vec![operation()]);
        writer.apply(vec![(Index(1), command)]).unwrap();
        let (capacity, new) = (Arc::new(Capacity::default()), [node("n2").into()]);
        capacity.set_octets_max(reader.catalog().octets() + node("n2").octets());
        let _update = capacity.admit(&reader, &[operation().into()]).unwrap();
        assert!(capacity.admit(&reader, &new).is_ok());
    }

    #[test]
    fn one_warning_comes_each_time_that_the_catalog_is_nearly_full() {
        let capacity = Capacity::default();
        for (held, is_to_warn) in [
            (799, false),
            (800, true),
            (900, false),
            (700, false),
            (800, false),
            (699, false),
            (800, true),
        ] {
            assert_eq!(capacity.is_to_warn(held, 1_000), is_to_warn, "{held}");
        }
        assert!(!capacity.is_to_warn(u64::MAX, 0));
    }
}
