//! Turns the entries that the catalog rejects into problems of this agent.

use std::collections::{BTreeMap, BTreeSet};

use herald_api::{MethodError, Problem, ProblemKind};
use herald_store::catalog::{Deregistration, Operation};
use herald_types::{CheckId, ServiceId, ServiceName};

use super::plan;
use crate::pending::DirtyEntries;

/// The entries whose latest change was rejected, for any reason.
#[derive(Debug, Default)]
pub(super) struct RejectedEntries(BTreeMap<Entry, Rejection>);

/// The order is that of their importance.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Entry {
    Service(ServiceId),
    Node,
    Check(CheckId),
}

#[derive(Debug)]
struct Rejection {
    kind: ProblemKind,
    description: String,
    error: MethodError,
    /// The service that was to be registered.
    service: Option<ServiceName>,
}

impl RejectedEntries {
    /// Records a rejection, unless it is expected to end by itself.
    pub(super) fn add(&mut self, operation: &Operation, error: &MethodError, is_full_sync: bool) {
        // After other errors a full sync follows at once, which usually cures them.
        let is_lasting = is_full_sync || error.is_denied() || error.is_full();
        if !is_lasting {
            return;
        }
        let Some(description) = plan::describe(operation, is_full_sync) else {
            return;
        };

        let mut service = None;
        let entry = match operation {
            Operation::Register(registration) => {
                if let Some(registered) = &registration.service {
                    service = Some(registered.name.clone());
                    Entry::Service(registered.id.clone())
                } else if let Some(check) = registration.checks.first() {
                    Entry::Check(check.id.clone())
                } else {
                    Entry::Node
                }
            }
            Operation::Deregister(Deregistration::Service(_, id)) => Entry::Service(id.clone()),
            Operation::Deregister(Deregistration::Check(_, id)) => Entry::Check(id.clone()),
            _ => return,
        };
        let kind =
            if error.is_denied() { ProblemKind::Permission } else { ProblemKind::Registration };
        // The usual description of the node advises a token.
        let description = match entry {
            Entry::Node if !error.is_denied() => "its node".to_owned(),
            _ => description,
        };
        self.0.insert(entry, Rejection { kind, description, error: error.clone(), service });
    }

    /// Applies a round that has sent `work`, of which the catalog has rejected `latest`.
    pub(super) fn update(&mut self, work: &DirtyEntries, is_full_sync: bool, latest: Self) {
        if is_full_sync {
            // Every entry that the round has not sent is in sync.
            self.0.clear();
        }
        self.0.retain(|entry, _| match entry {
            Entry::Node => !work.node,
            Entry::Service(id) => !work.services.contains(id),
            Entry::Check(id) => !work.checks.contains(id),
        });
        self.0.extend(latest.0);
    }

    /// Returns one problem for each kind of rejection.
    pub(super) fn problems(&self) -> impl Iterator<Item = Problem> {
        let kinds = [ProblemKind::Permission, ProblemKind::Registration];
        kinds.into_iter().filter_map(|kind| self.problem(kind))
    }

    /// Returns the log message for a round that has completed after failed ones.
    pub(super) fn recovery_message(&self) -> String {
        match self.0.len() {
            0 => "syncing to the catalog succeeded again".to_owned(),
            count => format!("the servers respond, but refuse {count} of this node's entries"),
        }
    }

    fn problem(&self, kind: ProblemKind) -> Option<Problem> {
        let rejections: Vec<_> = self.0.values().filter(|entry| entry.kind == kind).collect();
        let (Rejection { description, error, .. }, others) = rejections.split_first()?;
        let text = match others.len() {
            0 => format!("the servers refuse {description}: {error}"),
            more => format!("the servers refuse {description} and {more} more: {error}"),
        };
        let services: BTreeSet<_> =
            rejections.iter().filter_map(|rejection| rejection.service.as_ref()).collect();
        Some(kind.problem(&text).with_services(services.iter().map(ToString::to_string)))
    }
}

#[cfg(test)]
mod tests {
    use herald_api::AccessDenied;

    use super::*;

    const DENIED: MethodError = MethodError::Denied(AccessDenied::UnknownToken);

    fn removal(id: &str) -> Operation {
        Operation::Deregister(Deregistration::Service("n1".parse().unwrap(), id.parse().unwrap()))
    }

    fn texts(rejected: &RejectedEntries) -> Vec<String> {
        rejected.problems().map(|problem| problem.text).collect()
    }

    #[test]
    fn rejection_lasts_until_its_entry_is_sent_again_or_all_are_compared() {
        let mut rejected = RejectedEntries::default();
        rejected.add(&removal("db"), &DENIED, false);
        rejected.add(&removal("web"), &DENIED, false);
        let both = "the servers refuse removal of service db and 1 more: ACL not found";
        assert_eq!(texts(&rejected), [both]);

        let mut work = DirtyEntries::new(10);
        work.add_service("db".parse().unwrap());
        rejected.update(&work, false, RejectedEntries::default());
        assert_eq!(texts(&rejected), ["the servers refuse removal of service web: ACL not found"]);

        rejected.update(&work, true, RejectedEntries::default());
        assert!(texts(&rejected).is_empty());
    }

    #[test]
    fn sync_is_not_logged_as_a_success_while_entries_are_refused() {
        let mut rejected = RejectedEntries::default();
        assert_eq!(rejected.recovery_message(), "syncing to the catalog succeeded again");

        rejected.add(&removal("db"), &DENIED, false);
        let expected = "the servers respond, but refuse 1 of this node's entries";
        assert_eq!(rejected.recovery_message(), expected);
    }

    #[test]
    fn conflict_is_a_problem_only_if_a_full_sync_has_it_too() {
        let conflict = MethodError::invalid("conflict");
        let mut rejected = RejectedEntries::default();

        rejected.add(&removal("db"), &conflict, false);
        assert!(texts(&rejected).is_empty());

        rejected.add(&removal("db"), &conflict, true);
        assert!(rejected.problems().next().unwrap().is(ProblemKind::Registration));
    }
}
