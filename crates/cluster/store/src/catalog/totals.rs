//! Running totals of a catalog, updated on each change so that metrics need not count a million
//! checks.

use herald_types::{Node, Service, ServiceName};

use super::instance::CheckEntry;
use super::size;

/// Counts and sizes that the catalog's collections do not track themselves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Totals {
    pub(super) instances: u64,
    /// The number of checks, indexed by `Status as usize`.
    pub(super) checks_by_status: [u64; 3],
    pub(super) bytes: u64,
    pub(super) unreachable: u64,
}

impl Totals {
    pub(super) fn add_node(&mut self, node: &Node) {
        increase(&mut self.bytes, size::of_node(node));
    }

    pub(super) fn remove_node(&mut self, node: &Node) {
        decrease(&mut self.bytes, size::of_node(node));
    }

    /// Counts a service that gained its first instance.
    pub(super) fn add_service(&mut self, name: &ServiceName) {
        increase(&mut self.bytes, size::of_service(name));
    }

    /// Stops counting a service that lost its last instance.
    pub(super) fn remove_service(&mut self, name: &ServiceName) {
        decrease(&mut self.bytes, size::of_service(name));
    }

    pub(super) fn add_instance(&mut self, service: &Service) {
        increase(&mut self.instances, 1);
        increase(&mut self.bytes, size::of_instance(service));
    }

    pub(super) fn remove_instance(&mut self, service: &Service) {
        decrease(&mut self.instances, 1);
        decrease(&mut self.bytes, size::of_instance(service));
    }

    /// Counts a tag that a service gained.
    pub(super) fn add_tag(&mut self, tag: &str) {
        increase(&mut self.bytes, size::of_tag(tag));
    }

    /// Stops counting a tag that a service lost.
    pub(super) fn remove_tag(&mut self, tag: &str) {
        decrease(&mut self.bytes, size::of_tag(tag));
    }

    pub(super) fn add_check(&mut self, entry: &CheckEntry) {
        increase(&mut self.checks_by_status[entry.check.status as usize], 1);
        increase(&mut self.bytes, size::of_check(&entry.check));
    }

    pub(super) fn remove_check(&mut self, entry: &CheckEntry) {
        decrease(&mut self.checks_by_status[entry.check.status as usize], 1);
        decrease(&mut self.bytes, size::of_check(&entry.check));
    }

    /// Counts a node that was marked as unreachable.
    pub(super) fn add_unreachable(&mut self) {
        increase(&mut self.unreachable, 1);
    }

    /// Stops counting an unreachable node that was removed, or whose mark was cleared.
    pub(super) fn remove_unreachable(&mut self) {
        decrease(&mut self.unreachable, 1);
    }

    /// Adds the totals of `other`.
    pub(super) fn merge(&mut self, other: Self) {
        self.instances += other.instances;
        for (total, count) in self.checks_by_status.iter_mut().zip(other.checks_by_status) {
            *total += count;
        }
        self.bytes += other.bytes;
        self.unreachable += other.unreachable;
    }
}

fn increase(total: &mut u64, amount: u64) {
    *total = total.saturating_add(amount);
}

fn decrease(total: &mut u64, amount: u64) {
    *total = total.saturating_sub(amount);
}
