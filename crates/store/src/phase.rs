//! Whether a server's state can be taken for the whole truth. It cannot while a new cluster is taking
//! the place of another one under running agents, and a false "no such service" would be cached.

use tokio::sync::watch;

use super::catalog::WatchKey;
use super::{Reader, Scope, State};

/// How complete the state is. Each server decides that for itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Phase {
    /// The state is about to be replaced with Consul's. Nothing may be read or written.
    Importing,
    /// Some agents have not registered yet, so a service that is missing may exist.
    Registering,
    /// The state is complete.
    #[default]
    Ready,
}

impl Reader {
    /// Returns the current phase.
    pub fn phase(&self) -> Phase {
        *self.shared.phase.borrow()
    }

    /// Subscribes to the phase.
    pub fn subscribe_phase(&self) -> watch::Receiver<Phase> {
        self.shared.phase.subscribe()
    }

    /// Sets the phase.
    pub fn set_phase(&self, phase: Phase) {
        self.shared.phase.send_if_modified(|old| std::mem::replace(old, phase) != phase);
    }

    /// Returns whether a read of `scopes` from `state` may wrongly suggest that a service does not
    /// exist. Reads of nodes never do, which lets agents find out what they have to register.
    pub fn may_be_incomplete(&self, state: &State, scopes: &[Scope]) -> bool {
        let lacks_services = |scope: &Scope| match scope {
            Scope::Catalog(WatchKey::Services | WatchKey::Checks) => true,
            Scope::Catalog(
                WatchKey::ServiceInstances(name)
                | WatchKey::ServiceChecks(name)
                | WatchKey::ServiceHealth(name),
            ) => state.catalog.service(name).is_none(),
            _ => false,
        };
        self.phase() != Phase::Ready && scopes.iter().any(lacks_services)
    }
}
