//! Checks that the catalog keeps a service that every agent has throughout the run.

use std::collections::BTreeSet;

use crate::report::{Property, Violation};

/// The name and the ID of that service.
pub(crate) const RESIDENT: &str = "resident";
/// A key that is written once the catalog has all instances. Earlier states are not checked.
pub(crate) const RESIDENTS_KEY: &str = "residents";

/// What a catalog has of an agent.
#[derive(Clone, Copy)]
pub(crate) enum Presence {
    NoNode,
    NodeOnly,
    NodeAndService,
}

/// The agents whose nodes have been removed, and may have been added again before their services.
#[derive(Debug, Default)]
pub(crate) struct Residents(BTreeSet<String>);

impl Residents {
    /// Records that an agent has left, has lost its disk, or is syncing with new servers.
    pub(crate) fn exempt(&mut self, agent: &str) {
        self.0.insert(agent.to_owned());
    }

    /// Records what some server's catalog has of an agent.
    pub(crate) fn observe(&mut self, agent: &str, presence: Presence) -> Result<(), Violation> {
        match presence {
            Presence::NoNode => self.exempt(agent),
            Presence::NodeOnly if !self.0.contains(agent) => {
                return Err(
                    Property::CatalogKeepsServices.violated(format!("{agent} lacks {RESIDENT}"))
                );
            }
            Presence::NodeOnly | Presence::NodeAndService => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_may_be_missing_only_after_its_node_was() {
        let mut residents = Residents::default();
        residents.observe("c1", Presence::NoNode).unwrap();
        residents.observe("c1", Presence::NodeOnly).unwrap();
        let violation = residents.observe("c2", Presence::NodeOnly).unwrap_err();
        assert_eq!(violation.property, Property::CatalogKeepsServices);
    }
}
