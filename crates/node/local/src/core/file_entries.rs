//! The services and checks that come from configuration files.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use herald_types::{CheckId, CheckType, Service, ServiceId};

use crate::definition::{CheckDefinition, Checks};

/// The entries that the current configuration files define.
#[derive(Debug, Default)]
pub(super) struct FileEntries {
    /// Services as the files define them, without any tags that were later adopted from the catalog
    /// (`enable_tag_override`).
    pub(super) services: BTreeMap<ServiceId, Arc<Service>>,
    /// Checks that are nested in a service definition.
    pub(super) nested_checks: BTreeSet<CheckId>,
    /// Standalone checks.
    pub(super) standalone_checks: BTreeSet<CheckId>,
}

impl FileEntries {
    /// Records that the files no longer own a service and `checks`, which were registered over
    /// HTTP.
    pub(super) fn forget(&mut self, service: &ServiceId, checks: &Checks) {
        self.services.remove(service);
        for id in checks.keys() {
            self.forget_check(id);
        }
    }

    /// Records that the files no longer own a check, which was registered over HTTP.
    pub(super) fn forget_check(&mut self, id: &CheckId) {
        self.nested_checks.remove(id);
        self.standalone_checks.remove(id);
    }

    /// Records that a check moved to another ID.
    pub(super) fn move_check(&mut self, from: &CheckId, to: &CheckId) {
        for ids in [&mut self.nested_checks, &mut self.standalone_checks] {
            if ids.remove(from) {
                ids.insert(to.clone());
            }
        }
    }

    /// Returns whether the current files define this service.
    pub(super) fn defines_service(&self, id: &ServiceId) -> bool {
        self.services.contains_key(id)
    }

    /// Returns whether the current files define this check.
    pub(super) fn defines_check(&self, id: &CheckId) -> bool {
        self.nested_checks.contains(id) || self.standalone_checks.contains(id)
    }

    /// Returns the check type to report. As in Consul, standalone checks from files have none.
    pub(super) fn type_of(&self, id: &CheckId, definition: &CheckDefinition) -> CheckType {
        if self.standalone_checks.contains(id) {
            CheckType::Unknown
        } else {
            definition.kind.check_type()
        }
    }
}
