//! Service instances and checks, as the catalog holds them.

use std::sync::Arc;

use herald_types::{Check, Index, NodeName, Service, Status, Timestamp};

/// A service instance with its checks.
#[derive(Clone, Debug)]
pub struct Instance {
    /// Name of its node.
    pub node: NodeName,
    /// The registration.
    pub service: Arc<Service>,
    /// Its own checks, by id. (Those of the node are at the [`super::NodeEntry`].)
    pub checks: Box<[Arc<CheckEntry>]>,
    /// Index that created it.
    pub create_index: Index,
    /// Index that last changed the registration (not its checks).
    pub modify_index: Index,
}

impl Instance {
    /// Whether another registration says the same to the letter, with the same checks.
    pub fn is_same(&self, other: &Self) -> bool {
        let mut checks = self.checks.iter().zip(&other.checks);
        is_same_service(&self.service, &other.service)
            && self.checks.len() == other.checks.len()
            && checks.all(|(left, right)| is_same_check(&left.check, &right.check))
    }
}

/// A check with its indexes.
#[derive(Clone, Debug)]
pub struct CheckEntry {
    /// The check.
    pub check: Check,
    /// Index that created it.
    pub create_index: Index,
    /// Index that last changed it.
    pub modify_index: Index,
    /// When it got its status; unknown if that was before the history began.
    pub since: Timestamp,
}

impl CheckEntry {
    /// Picks the worst check that does not pass. Of equally bad ones, a dead agent and a maintenance go first.
    pub(super) fn worst<'a>(checks: impl IntoIterator<Item = &'a Arc<Self>>) -> Option<&'a Self> {
        let checks = checks.into_iter().map(AsRef::as_ref);
        let failing = checks.filter(|entry| entry.check.status != Status::Passing);
        failing.max_by_key(|Self { check, .. }| {
            (check.status, check.is_serf_health(), check.is_maintenance())
        })
    }
}

/// The combined status of several checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CheckSummary {
    pub(super) worst: Status,
    pub(super) maintenance: bool,
}

impl CheckSummary {
    /// Nothing is wrong.
    pub(super) const GOOD: Self = Self {
        worst: Status::Passing,
        maintenance: false,
    };

    /// What `checks` say together.
    pub(super) fn of<'a>(checks: impl IntoIterator<Item = &'a Arc<CheckEntry>>) -> Self {
        let standings = checks.into_iter().map(|entry| {
            let worst = entry.check.status;
            let maintenance = worst == Status::Critical && entry.check.is_maintenance();
            Self { worst, maintenance }
        });
        standings.fold(Self::GOOD, Self::and)
    }

    pub(super) fn and(self, other: Self) -> Self {
        Self {
            worst: self.worst.max(other.worst),
            maintenance: self.maintenance || other.maintenance,
        }
    }
}

/// Equal to the letter: names and ids also compare by their spelling here.
pub(super) fn is_same_service(left: &Service, right: &Service) -> bool {
    left.id.same_spelling(&right.id) && left.name.same_spelling(&right.name) && left == right
}

/// Equal to the letter: the id of the service also compares by its spelling here.
pub(super) fn is_same_check(left: &Check, right: &Check) -> bool {
    let same_service = match (&left.service_id, &right.service_id) {
        (Some(left), Some(right)) => left.same_spelling(right),
        (left, right) => left == right,
    };
    same_service && left == right
}

/// Each tag once. Sorted, since a registration may bring very many.
pub(super) fn distinct(tags: &[Arc<str>]) -> Vec<&Arc<str>> {
    let mut distinct: Vec<&Arc<str>> = tags.iter().collect();
    distinct.sort_unstable();
    distinct.dedup();
    distinct
}
