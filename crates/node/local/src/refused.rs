//! The services and checks whose latest change the servers have refused for lack of permission.
//!
//! The sync retries them. Until it succeeds, the catalog is wrong, and callers and operators must be
//! able to find that out.

use std::collections::BTreeSet;

use herald_store::catalog::{Deregistration, Operation};
use herald_types::{CheckId, ServiceId};

use super::pending::DirtyEntries;

/// The IDs that refused entries have in the catalog.
#[derive(Debug, Default)]
pub(crate) struct RefusedEntries {
    pub(super) services: BTreeSet<ServiceId>,
    pub(super) checks: BTreeSet<CheckId>,
}

impl RefusedEntries {
    /// Adds the entry of a refused operation. For the registration of a service, that is only the
    /// service, because its checks are then sent on their own.
    pub(crate) fn add(&mut self, operation: &Operation) {
        match operation {
            Operation::Register(registration) => {
                if let Some(service) = &registration.service {
                    self.services.insert(service.id.clone());
                } else if let [check] = registration.checks.as_slice() {
                    self.checks.insert(check.id.clone());
                }
            }
            Operation::Deregister(Deregistration::Service(_, id)) => {
                self.services.insert(id.clone());
            }
            Operation::Deregister(Deregistration::Check(_, id)) => {
                self.checks.insert(id.clone());
            }
            _ => {}
        }
    }

    /// Removes the entries in `work`, which has been sent again.
    pub(crate) fn forget(&mut self, work: &DirtyEntries) {
        self.services.retain(|id| !work.services.contains(id));
        self.checks.retain(|id| !work.checks.contains(id));
    }

    pub(crate) fn merge(&mut self, mut other: Self) {
        self.services.append(&mut other.services);
        self.checks.append(&mut other.checks);
    }

    pub(crate) fn len(&self) -> usize {
        self.services.len() + self.checks.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_stays_refused_until_it_is_sent_again() {
        let mut refused = RefusedEntries::default();
        for id in ["db", "web"] {
            let removal = Deregistration::Service("n1".parse().unwrap(), id.parse().unwrap());
            refused.add(&Operation::Deregister(removal));
        }
        let mut work = DirtyEntries::new(10);
        work.add_service("web".parse().unwrap());
        work.add_check("db".parse().unwrap());

        refused.forget(&work);

        assert_eq!(refused.services, ["db".parse().unwrap()].into());
    }
}
