//! The failover lists: for each service, the datacenters that DNS tries while the service has no
//! usable local instance.

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;

use herald_store::Reader;
use herald_types::Failover;

/// Where the failover lists are read from. Reads take no lock, and clones share the data.
#[derive(Clone, Debug)]
pub enum Failovers {
    /// A server's replicated state.
    State(Reader),
    /// A client agent's copy, by service name in lower case.
    Replica(Arc<ArcSwap<BTreeMap<String, Failover>>>),
}

impl Failovers {
    /// Returns the failover list of a service, given its name in lower case.
    pub(super) fn get(&self, name: &str) -> Option<Failover> {
        let failover = match self {
            Self::State(reader) => {
                reader.peek(|state| Some(state.failovers.get(name)?.value.clone()))
            }
            Self::Replica(by_name) => by_name.load().get(name).cloned(),
        };
        // An empty list means that failover is turned off.
        failover.filter(|list| !list.is_empty())
    }

    /// Returns all lists by service name.
    pub(super) fn all(&self) -> BTreeMap<String, Failover> {
        match self {
            Self::State(reader) => {
                let state = reader.state();
                let enabled = state.failovers.enabled();
                enabled.map(|(name, list)| (name.to_owned(), list.clone())).collect()
            }
            Self::Replica(by_name) => BTreeMap::clone(&by_name.load()),
        }
    }
}
