//! A worker's state for remote datacenters: for each, the same settings and caches as for the local
//! one.

use std::sync::Arc;

use arc_swap::{ArcSwap, Cache};
use prometheus_client::metrics::counter::Counter;

use super::{Datacenters, Followed, List};
use crate::answer::tools::Tools;
use crate::config::settings::Settings;

/// A worker's cache of the watched datacenters that it has answered for.
#[derive(Debug)]
pub(crate) struct Sites {
    pub(crate) datacenters: Datacenters,
    newest: Cache<Arc<ArcSwap<List>>, Arc<List>>,
    /// The list that `cached` was built from.
    list: Arc<List>,
    met: Vec<Site>,
    unencodable: Counter,
}

/// The state needed to answer as an agent of another datacenter would.
#[derive(Debug)]
pub(crate) struct Site {
    pub(crate) followed: Arc<Followed>,
    pub(crate) settings: Settings,
    pub(crate) tools: Tools,
}

/// The result of looking up a datacenter on a worker.
pub(crate) enum Lookup<'a> {
    Site(&'a mut Site),
    /// The datacenter is known, but has no views.
    Unfollowed,
    Unknown,
    /// This client agent has not fetched the list of datacenters yet.
    Unlisted,
}

impl Sites {
    pub(crate) fn new(datacenters: Datacenters, unencodable: Counter) -> Self {
        Self {
            newest: Cache::new(Arc::clone(&datacenters.0.list)),
            list: datacenters.0.list.load_full(),
            met: Vec::new(),
            datacenters,
            unencodable,
        }
    }

    /// Drops the state that was derived from the previous settings.
    pub(crate) fn clear(&mut self) {
        self.met.clear();
    }

    /// Drops the cached state if the list has changed, which releases stopped views.
    #[inline]
    pub(crate) fn renew(&mut self) {
        if !Arc::ptr_eq(self.newest.load(), &self.list) {
            self.list = Arc::clone(self.newest.load());
            self.clear();
        }
    }

    /// Finds a datacenter by its label. With `may_start`, which only the slow path sets, its views
    /// are started if necessary.
    #[inline]
    pub(crate) fn find(
        &mut self,
        label: &[u8],
        settings: &Settings,
        may_start: bool,
    ) -> Lookup<'_> {
        let is_it = |site: &Site| site.followed.datacenter.as_str().as_bytes() == label;
        match self.met.iter().position(is_it) {
            Some(place) => self
                .met
                .get_mut(place)
                .map_or(Lookup::Unknown, Lookup::Site),
            None => self.meet(label, settings, may_start),
        }
    }

    #[cold]
    fn meet(&mut self, label: &[u8], settings: &Settings, may_start: bool) -> Lookup<'_> {
        let followed = match self.list.find(label) {
            None if self.list.known.is_none() && self.datacenters.is_partial() => {
                return Lookup::Unlisted;
            }
            None => return Lookup::Unknown,
            Some((datacenter, None)) if may_start => self.datacenters.follow(datacenter),
            Some((_, followed)) => followed.clone(),
        };
        let site = followed.and_then(|followed| {
            let mut tools = Tools::new(followed.catalog.clone(), self.unencodable.clone(), None);
            tools.absent = Some(followed.views.absent().clone());
            let settings = settings.of_datacenter(&followed.datacenter)?;
            Some(Site {
                followed,
                settings,
                tools,
            })
        });
        let Some(site) = site else {
            return Lookup::Unfollowed;
        };
        self.met.push(site);
        self.met.last_mut().map_or(Lookup::Unknown, Lookup::Site)
    }
}
