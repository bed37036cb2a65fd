//! The totals of a state, updated with each change so that metrics need not count a million checks.

use herald_types::{Node, Service, ServiceName, Status};

use super::instance::CheckEntry;
use super::size;

/// Numbers of what is in a catalog, beside those that its tables know themselves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Tally {
    pub(super) instances: u64,
    pub(super) passing: u64,
    pub(super) warning: u64,
    pub(super) critical: u64,
    pub(super) octets: u64,
    pub(super) doubted: u64,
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
