//! Service instances and checks as stored in the catalog.

use std::sync::Arc;

use herald_msgpack::{ReadError, Reader, read_map};
use herald_types::{Check, CheckType, Index, NodeName, Service, Status, Timestamp};

/// A service instance with its checks.
#[derive(Clone, Debug)]
pub struct Instance {
    /// The name of its node.
    pub node: NodeName,
    /// The registration.
    pub service: Arc<Service>,
    /// The instance's own checks, sorted by ID. Node checks are in the [`super::NodeEntry`].
    pub checks: Box<[Arc<CheckEntry>]>,
    /// The Raft index that created the instance.
    pub create_index: Index,
    /// The Raft index that last changed the registration, not counting its checks.
    pub modify_index: Index,
    /// Whether the instance has had a critical check ever since it was registered at its current
    /// address and port. `dns-min-healthy` never keeps such an instance in answers.
    pub never_healthy: bool,
}

impl Instance {
    /// Returns whether one of the instance's own checks is critical.
    pub fn has_critical_check(&self) -> bool {
        any_critical(&self.checks)
    }

    /// Returns whether both instances have identical registrations and checks, including letter
    /// case.
    pub fn is_same(&self, other: &Self) -> bool {
        let mut checks = self.checks.iter().zip(&other.checks);
        is_same_service(&self.service, &other.service)
            && self.checks.len() == other.checks.len()
            && checks.all(|(left, right)| is_same_check(&left.check, &right.check))
    }
}

/// Returns the `Type` of `check` as the API shows it. A type that herald does not know is read from
/// the passthrough fields.
pub fn check_type_name(check: &Check) -> &str {
    fn read_type<'a>(reader: &mut Reader<'a>) -> Result<&'a str, ReadError> {
        read_map!(reader {
            b"Type" => name = reader.string()?,
        });
        Ok(name)
    }

    match &check.passthrough {
        Some(fields) if check.check_type == CheckType::Unknown => {
            read_type(&mut Reader::new(fields.as_bytes())).unwrap_or_default()
        }
        _ => check.check_type.as_str(),
    }
}

/// A check with the Raft indexes of its creation and last change.
#[derive(Clone, Debug)]
pub struct CheckEntry {
    /// The check.
    pub check: Check,
    /// The index that created the check.
    pub create_index: Index,
    /// The index that last changed the check.
    pub modify_index: Index,
    /// When the check entered its current status. Unknown if that was before the cluster began to
    /// record the history of catalog changes.
    pub since: Timestamp,
}

impl CheckEntry {
    /// Returns the worst check that is not passing. Among equally bad ones, `serfHealth` and
    /// maintenance checks take precedence.
    pub(super) fn worst<'a>(checks: impl IntoIterator<Item = &'a Arc<Self>>) -> Option<&'a Self> {
        let checks = checks.into_iter().map(AsRef::as_ref);
        let failing = checks.filter(|entry| entry.check.status != Status::Passing);
        // `Status` is ordered from best to worst.
        failing.max_by_key(|Self { check, .. }| {
            (check.status, check.is_serf_health(), check.is_maintenance())
        })
    }
}

/// The combined status of several checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CheckSummary {
    pub(super) worst: Status,
    /// Whether a maintenance check is critical.
    pub(super) maintenance: bool,
    /// Whether gossip has declared the node's agent dead.
    pub(super) agent_failed: bool,
}

impl CheckSummary {
    /// The summary of checks that are all passing.
    pub(super) const PASSING: Self =
        Self { worst: Status::Passing, maintenance: false, agent_failed: false };

    /// Combines the statuses of `checks`.
    pub(super) fn from_checks<'a>(checks: impl IntoIterator<Item = &'a Arc<CheckEntry>>) -> Self {
        let summaries = checks.into_iter().map(|entry| {
            let is_critical = entry.check.status == Status::Critical;
            Self {
                worst: entry.check.status,
                maintenance: is_critical && entry.check.is_maintenance(),
                agent_failed: is_critical && entry.check.is_serf_health(),
            }
        });
        summaries.fold(Self::PASSING, Self::combine)
    }

    pub(super) fn combine(self, other: Self) -> Self {
        Self {
            worst: self.worst.max(other.worst),
            maintenance: self.maintenance || other.maintenance,
            agent_failed: self.agent_failed || other.agent_failed,
        }
    }
}

/// Returns whether one of `checks` is critical.
pub(super) fn any_critical(checks: &[Arc<CheckEntry>]) -> bool {
    checks.iter().any(|entry| entry.check.status == Status::Critical)
}

/// Returns whether two services are equal, comparing names and IDs case-sensitively. `==` alone
/// ignores their case.
pub(super) fn is_same_service(left: &Service, right: &Service) -> bool {
    left.id.same_spelling(&right.id) && left.name.same_spelling(&right.name) && left == right
}

/// Returns whether two checks are equal, comparing the service ID case-sensitively.
pub(super) fn is_same_check(left: &Check, right: &Check) -> bool {
    let same_service = match (&left.service_id, &right.service_id) {
        (Some(left), Some(right)) => left.same_spelling(right),
        (left, right) => left == right,
    };
    same_service && left == right
}

/// Returns the distinct tags. Deduplicates by sorting, since a registration may have very many.
pub(super) fn distinct_tags(tags: &[Arc<str>]) -> Vec<&Arc<str>> {
    let mut distinct: Vec<&Arc<str>> = tags.iter().collect();
    distinct.sort_unstable();
    distinct.dedup();
    distinct
}
