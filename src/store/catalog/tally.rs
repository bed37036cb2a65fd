//! How much a state holds, kept in line with each change so that nobody has to count a catalog of
//! a million checks to show a few figures.

use crate::types::{Node, Service, ServiceName, Status};

use super::size;
use super::state::{Catalog, CheckEntry};

/// Numbers of what is in a [`Catalog`], beside those that its tables know themselves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Tally {
    instances: u64,
    passing: u64,
    warning: u64,
    critical: u64,
    octets: u64,
    doubted: u64,
}

impl Tally {
    /// A node more, or one less.
    pub(super) fn count_node(&mut self, node: &Node, added: bool) {
        step(&mut self.octets, size::of_node(node), added);
    }

    /// A service that begins to have instances, or has none any more.
    pub(super) fn count_service(&mut self, name: &ServiceName, added: bool) {
        step(&mut self.octets, size::of_service(name), added);
    }

    /// An instance more, or one less.
    pub(super) fn count_instance(&mut self, service: &Service, added: bool) {
        step(&mut self.instances, 1, added);
        step(&mut self.octets, size::of_instance(service), added);
    }

    /// A tag that a service begins to have, or has no more.
    pub(super) fn count_tag(&mut self, tag: &str, added: bool) {
        step(&mut self.octets, size::of_tag(tag), added);
    }

    /// A check more, or one less.
    pub(super) fn count_check(&mut self, check: &CheckEntry, added: bool) {
        let figure = match check.check.status {
            Status::Passing => &mut self.passing,
            Status::Warning => &mut self.warning,
            Status::Critical => &mut self.critical,
        };
        step(figure, 1, added);
        step(&mut self.octets, size::of_check(&check.check), added);
    }

    /// A doubted node more, or one less.
    pub(super) fn count_doubted(&mut self, added: bool) {
        step(&mut self.doubted, 1, added);
    }

    /// What another one counted comes to this one.
    pub(super) fn add(&mut self, other: Self) {
        self.instances += other.instances;
        self.passing += other.passing;
        self.warning += other.warning;
        self.critical += other.critical;
        self.octets += other.octets;
        self.doubted += other.doubted;
    }
}

fn step(figure: &mut u64, size: u64, added: bool) {
    *figure = if added {
        figure.saturating_add(size)
    } else {
        figure.saturating_sub(size)
    };
}

impl Catalog {
    /// Number of nodes, in O(1) as all of these.
    pub fn node_count(&self) -> usize {
        self.nodes.len()
    }

    /// Number of service names.
    pub fn service_count(&self) -> usize {
        self.services.len()
    }

    /// Number of service instances.
    pub fn instance_count(&self) -> u64 {
        self.tally.instances
    }

    /// Octets of memory that all entries take, as the module `size` estimates them: equal on all
    /// servers that have applied the same log.
    pub fn octets(&self) -> u64 {
        self.tally.octets
    }

    /// Number of nodes that are doubted.
    pub fn doubted_count(&self) -> u64 {
        self.tally.doubted
    }

    /// Number of checks with this status.
    pub fn check_count(&self, status: Status) -> u64 {
        match status {
            Status::Passing => self.tally.passing,
            Status::Warning => self.tally.warning,
            Status::Critical => self.tally.critical,
        }
    }
}
