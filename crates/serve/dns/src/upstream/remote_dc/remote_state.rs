//! A DNS worker thread's state for remote datacenters: for each, the same kind of settings and
//! caches as for the local datacenter. A remote datacenter is *watched* while this agent keeps
//! a cache of it, with up-to-date copies of the services and nodes that have been queried.

use std::sync::Arc;

use arc_swap::{ArcSwap, Cache};
use prometheus_client::metrics::counter::Counter;

use super::datacenters::{DatacenterList, Datacenters};
use super::watched::WatchedDatacenter;
use crate::answer::state::WorkerState;
use crate::config::settings::Settings;

/// A worker's state for the watched datacenters. Each is added on the worker's first query for it.
#[derive(Debug)]
pub(crate) struct RemoteStates {
    pub(crate) datacenters: Datacenters,
    latest_list: Cache<Arc<ArcSwap<DatacenterList>>, Arc<DatacenterList>>,
    /// The list that `cached` was built from.
    list: Arc<DatacenterList>,
    cached: Vec<RemoteState>,
    /// Counts the records that could not be encoded.
    unencodable: Counter,
}

/// The state needed to answer as an agent of another datacenter would.
#[derive(Debug)]
pub(crate) struct RemoteState {
    pub(crate) watched: Arc<WatchedDatacenter>,
    pub(crate) settings: Settings,
    pub(crate) state: WorkerState,
}

/// The result of looking up a datacenter on a worker.
pub(crate) enum RemoteLookup<'a> {
    Found(&'a mut RemoteState),
    /// The datacenter is known, but this agent keeps no cache of it.
    Unwatched,
    /// No datacenter has this label.
    Unknown,
    /// This client agent has not fetched the list of datacenters yet.
    ListPending,
}

impl RemoteStates {
    pub(crate) fn new(datacenters: Datacenters, unencodable: Counter) -> Self {
        Self {
            latest_list: Cache::new(Arc::clone(&datacenters.0.list)),
            list: datacenters.0.list.load_full(),
            cached: Vec::new(),
            datacenters,
            unencodable,
        }
    }

    /// Drops the state that was derived from the previous settings.
    pub(crate) fn clear(&mut self) {
        self.cached.clear();
    }

    /// Drops the cached state if the list of datacenters has changed. That frees the caches of
    /// datacenters that are no longer watched.
    #[inline]
    pub(crate) fn refresh(&mut self) {
        if !Arc::ptr_eq(self.latest_list.load(), &self.list) {
            self.list = Arc::clone(self.latest_list.load());
            self.clear();
        }
    }

    /// Finds the datacenter whose name is the DNS label `label`. With `may_start`, its cache is
    /// started if necessary. A worker thread never sets `may_start`; only the tasks that handle
    /// queries that must wait (the slow path) do.
    #[inline]
    pub(crate) fn find(
        &mut self,
        label: &[u8],
        settings: &Settings,
        may_start: bool,
    ) -> RemoteLookup<'_> {
        let has_label =
            |remote: &RemoteState| remote.watched.datacenter.as_str().as_bytes() == label;
        match self.cached.iter().position(has_label) {
            Some(index) => RemoteLookup::Found(&mut self.cached[index]),
            None => self.load(label, settings, may_start),
        }
    }

    /// Builds and caches the state of a datacenter that is not in `cached` yet.
    #[cold]
    fn load(&mut self, label: &[u8], settings: &Settings, may_start: bool) -> RemoteLookup<'_> {
        let entry = match self.list.find(label) {
            // A client agent that has not fetched the list yet does not know whether the datacenter
            // exists.
            None if self.list.known.is_none() && self.datacenters.is_client_agent() => {
                return RemoteLookup::ListPending;
            }
            None => return RemoteLookup::Unknown,
            // The datacenter is known, but not watched yet.
            Some((datacenter, None)) if may_start => self.datacenters.watch(datacenter),
            Some((_, watched)) => watched.clone(),
        };
        let Some(watched) = entry else {
            return RemoteLookup::Unwatched;
        };
        let Some(settings) = settings.for_datacenter(&watched.datacenter) else {
            return RemoteLookup::Unwatched;
        };

        // With `None`, partial answers from a remote datacenter are not logged.
        let mut state = WorkerState::new(watched.catalog.clone(), self.unencodable.clone(), None);
        // With the negative cache, the worker can answer for names that are known to be missing,
        // without another remote lookup.
        state.completeness.negative_cache = Some(watched.cache.absent().clone());
        let index = self.cached.len();
        self.cached.push(RemoteState { watched, settings, state });
        RemoteLookup::Found(&mut self.cached[index])
    }
}
