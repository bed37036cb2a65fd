//! The read side of the state.

use std::sync::Arc;

use arc_swap::ArcSwap;

use herald_types::Index;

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
}
