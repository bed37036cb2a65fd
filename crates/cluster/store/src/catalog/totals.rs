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
    /// Counts an added or removed node.
    pub(super) fn count_node(&mut self, node: &Node, added: bool) {
        adjust(&mut self.bytes, size::of_node(node), added);
    }

    /// Counts a service that gained its first instance or lost its last.
    pub(super) fn count_service(&mut self, name: &ServiceName, added: bool) {
        adjust(&mut self.bytes, size::of_service(name), added);
    }

    /// Counts an added or removed instance.
    pub(super) fn count_instance(&mut self, service: &Service, added: bool) {
        adjust(&mut self.instances, 1, added);
        adjust(&mut self.bytes, size::of_instance(service), added);
    }

    /// Counts a tag that a service gained or lost.
    pub(super) fn count_tag(&mut self, tag: &str, added: bool) {
        adjust(&mut self.bytes, size::of_tag(tag), added);
    }

    /// Counts an added or removed check.
    pub(super) fn count_check(&mut self, check: &CheckEntry, added: bool) {
        let total = &mut self.checks_by_status[check.check.status as usize];
        adjust(total, 1, added);
        adjust(&mut self.bytes, size::of_check(&check.check), added);
    }

    /// Counts a node that was marked as unreachable, or whose mark was cleared.
    pub(super) fn count_unreachable(&mut self, added: bool) {
        adjust(&mut self.unreachable, 1, added);
    }

    /// Adds the totals of `other`.
    pub(super) fn add(&mut self, other: Self) {
        self.instances += other.instances;
        for (total, count) in self.checks_by_status.iter_mut().zip(other.checks_by_status) {
            *total += count;
        }
        self.bytes += other.bytes;
        self.unreachable += other.unreachable;
    }
}

fn adjust(total: &mut u64, size: u64, added: bool) {
    *total = if added { total.saturating_add(size) } else { total.saturating_sub(size) };
}
