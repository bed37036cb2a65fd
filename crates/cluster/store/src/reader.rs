//! The read side of the state.

use std::sync::Arc;

use arc_swap::ArcSwap;
use tokio::sync::watch;

use herald_types::Index;

use super::catalog::WatchKey;
use super::catalog::index::DnsIndex;
use super::watch::{Watcher, Watches};
use super::{Phase, Scope, State};

/// What the writer publishes to readers.
#[derive(Debug, Default)]
pub(super) struct Publication {
    /// The index of service and node names from which DNS answers.
    pub(super) dns_index: DnsIndex,
    pub(super) state: ArcSwap<State>,
    /// The watchers of blocking queries.
    pub(super) watches: Arc<Watches>,
    pub(super) phase: tokio::sync::watch::Sender<Phase>,
}

/// Reads the published state. Clones are cheap and see the same states.
#[derive(Clone, Debug)]
pub struct Reader {
    pub(super) shared: Arc<Publication>,
}

impl Reader {
    /// Returns the latest state. Lock-free.
    pub fn state(&self) -> Arc<State> {
        self.shared.state.load_full()
    }

    /// Runs a closure on the latest state. Unlike [`Reader::state`], this touches no shared
    /// reference count.
    pub fn peek<T>(&self, inspect: impl FnOnce(&State) -> T) -> T {
        inspect(&self.shared.state.load())
    }

    /// Returns the last log index that is applied and published.
    pub fn applied(&self) -> Index {
        self.shared.state.load().applied
    }

    /// Registers a watcher for `scope`, the part of the state that a blocking query watches. Load
    /// the state after this call, or a change may be missed.
    pub fn watch(&self, scope: &Scope) -> Watcher {
        self.shared.watches.watch(scope)
    }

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
        self.shared.phase.send_if_modified(|current| {
            let has_changed = *current != phase;
            *current = phase;
            has_changed
        });
    }

    /// Returns whether a read of `scopes` from `state` may wrongly suggest that a service does not
    /// exist. A read of nodes never counts as incomplete, because agents need such reads to find
    /// out what they have to register.
    pub fn may_be_incomplete(&self, state: &State, scopes: &[Scope]) -> bool {
        let lacks_services = |scope: &Scope| match scope {
            Scope::Catalog(WatchKey::Services | WatchKey::Checks) | Scope::ChangeLog => true,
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
