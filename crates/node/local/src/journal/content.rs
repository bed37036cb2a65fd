//! The registrations and check states that the journal's records add up to.

use std::collections::BTreeMap;
use std::sync::Arc;

use herald_types::{CheckId, Service, ServiceId, TokenSecret};

use super::record::{Record, SavedHealth};
use crate::definition::CheckDefinition;

/// The state that replaying the journals produces.
#[derive(Debug, Default)]
pub(crate) struct JournalContent {
    /// Each service, with the ACL token that it was registered with.
    pub(crate) services: BTreeMap<ServiceId, (Arc<Service>, Option<TokenSecret>)>,
    pub(crate) checks: BTreeMap<CheckId, Arc<CheckDefinition>>,
    /// The last result of each check.
    pub(crate) states: BTreeMap<CheckId, SavedHealth>,
}

impl JournalContent {
    /// Applies a record. Later records override earlier ones.
    pub(crate) fn apply(&mut self, record: Record) {
        match record {
            Record::Service(service, token) => {
                self.services.insert(service.id.clone(), (service, token));
            }
            Record::Check(id, check) => drop(self.checks.insert(id, check)),
            Record::RemoveService(id) => drop(self.services.remove(&id)),
            Record::RemoveCheck(id) => drop(self.checks.remove(&id)),
            Record::State(id, health) => drop(self.states.insert(id, health)),
            Record::RemoveState(id) => drop(self.states.remove(&id)),
        }
    }
}
