//! The DNS view of one service, that is, the immutable data from which its answers are built: all
//! of its instances, and the instances of each tag.
//!
//! Each instance is given as an `Eligibility`: `Ok` with its own view if it may appear in answers,
//! or `Err` with the reason why it is excluded.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use imbl::OrdMap;

use herald_types::{Locality, Service, ServiceName};

use super::routing::{GuardReason, PortCache, RouteCache, RouteKey, RoutePolicy, Routes, Routing};
use super::subset::Subset;
use super::view::{Eligibility, Exclusion, InstanceView};

/// Longest name (RFC 1035 §2.3.4).
const MAX_NAME_BYTES: usize = 255;
/// Longest tag that a query could name, in bytes (RFC 1035 §2.3.4). The zone suffix makes the real
/// limit lower still.
const MAX_TAG_BYTES: usize = 253;

/// The view of one service for DNS.
#[derive(Clone, Debug)]
pub struct ServiceView {
    /// The name as it was registered.
    pub name: ServiceName,
    /// All instances.
    pub all: Subset,
    /// Instances by tag. Keys are ASCII lower case and reversed, so that tags with a common suffix
    /// are adjacent.
    by_tag: OrdMap<Box<[u8]>, Arc<Subset>>,
    /// The instances' routing hints (such as `dns-ttl`), their named ports, and the instances that
    /// are excluded from answers.
    pub routing: Routing,
    /// The routes built so far. Routes are the instances to answer with once `dns-min-healthy` and
    /// the client's zone are taken into account.
    pub(super) routes: RouteCache,
    /// The views built so far for queries that name a port.
    port_views: PortCache<ServiceView>,
}

impl ServiceView {
    /// Creates a view of just these instances, without lookups by tag.
    pub fn untagged(name: ServiceName, instances: Vec<Arc<InstanceView>>) -> Self {
        Self {
            name,
            all: Subset::build(instances.into_iter().map(Ok).collect()),
            by_tag: OrdMap::new(),
            routing: Routing::default(),
            routes: RouteCache::default(),
            port_views: PortCache::default(),
        }
    }

    /// Returns the instances with this tag (ASCII lower case, dots included), or `None` if no
    /// registered instance has it.
    pub fn tagged(&self, lowercase: &[u8]) -> Option<&Subset> {
        // Build the key on the stack: this runs for every tagged query and must not allocate.
        let mut buffer = [0; MAX_TAG_BYTES];
        let reversed = buffer.get_mut(..lowercase.len())?;
        reversed.copy_from_slice(lowercase);
        reversed.reverse();
        self.by_tag.get(&*reversed).map(|subset| &**subset)
    }

    /// Returns whether some tag ends in a dot followed by the given lowercase suffix, which makes
    /// the suffix an empty non-terminal below the service.
    pub fn is_tag_suffix(&self, lowercase: &[u8]) -> bool {
        with_reversed_suffix(lowercase, |reversed_suffix| {
            let next = self.by_tag.get_next(reversed_suffix);
            next.is_some_and(|(tag, _)| tag.starts_with(reversed_suffix))
        })
    }

    /// Returns the cached routes for `key`, if they are still valid.
    pub fn routes(&self, key: RouteKey, policy: &RoutePolicy) -> Option<Arc<Routes>> {
        self.routes.get(key, policy)
    }

    /// Builds the routes of the instances that have all `tags`, and caches them under `key` for as
    /// long as this view is current.
    pub fn build_routes(
        &self,
        key: RouteKey,
        tags: &[Box<[u8]>],
        policy: RoutePolicy,
    ) -> Arc<Routes> {
        // Start from the instances with the first tag. `Routes::new` filters them by all tags.
        let subset = tags.first().and_then(|tag| self.tagged(tag)).unwrap_or(&self.all);
        let routes = Arc::new(Routes::new(subset, &self.routing, tags, policy));
        if let Some(guard) = &routes.guard {
            self.routing.log_guard(&self.name, guard.reason);
        }
        self.routes.insert(key, &routes);
        routes
    }

    /// Returns why the guard (`dns-min-healthy`) adds critical instances to the service's answers,
    /// or `None` if it adds none. The name without tags is examined first. Names with tags count
    /// only if their routes are cached.
    pub fn guard(&self, policy: RoutePolicy) -> Option<GuardReason> {
        if !self.routing.hints.has_guard() || self.all.critical == 0 {
            return None;
        }
        let key = RouteKey::subset(&self.all);
        let routes =
            self.routes(key, &policy).unwrap_or_else(|| self.build_routes(key, &[], policy));
        match &routes.guard {
            Some(guard) => Some(guard.reason),
            None => self.routes.guard(&policy),
        }
    }

    /// Returns the locality of an instance that has the address `ip`.
    pub fn locality_of(&self, ip: IpAddr) -> Option<&Arc<Locality>> {
        if let Some(view) = self.all.with_address(ip) {
            return view.locality.as_ref();
        }
        let excluded =
            self.routing.excluded.values().find(|excluded| excluded.view.has_address(ip))?;
        excluded.view.locality.as_ref()
    }

    /// Returns the view that the service would have with only the instances that `keep` accepts, or
    /// `None` if there are none. Instances that cannot be encoded have no view to pass to `keep`,
    /// and are dropped.
    pub fn filtered(&self, keep: impl Fn(&InstanceView) -> bool) -> Option<Self> {
        let view = self.filter_map(|view| keep(view).then(|| Arc::clone(view)));
        (view.all.registered() > 0).then_some(view)
    }

    /// Returns whether an instance has a port of this name. A view from [`Self::filtered`] also
    /// counts the instances that it has dropped.
    pub fn has_port(&self, lowercase: &[u8]) -> bool {
        self.routing.ports.contains(lowercase)
    }

    /// Returns the cached view for this port, if any.
    pub fn port_view(&self, lowercase: &[u8]) -> Option<Arc<Self>> {
        self.port_views.get(lowercase)
    }

    /// Builds a view of the instances that have the named port `lowercase`, in which that port
    /// replaces their default port. The result is cached for as long as `self` is current.
    pub fn build_port_view(&self, lowercase: &[u8]) -> Arc<Self> {
        let port_view = Arc::new(self.filter_map(|view| {
            let key = (view.node.name.clone(), view.id.clone());
            let port = self.routing.ports.number(&key, lowercase)?;
            Some(Arc::new(InstanceView { port, ..InstanceView::clone(view) }))
        }));
        self.port_views.insert(lowercase, &port_view);
        port_view
    }

    /// Returns the view with each instance replaced by the result of `map`, and without the
    /// instances for which that is `None`.
    fn filter_map(&self, map: impl Fn(&Arc<InstanceView>) -> Option<Arc<InstanceView>>) -> Self {
        let routing = self.routing.filter_map(&map);
        let eligible = self.all.views().filter_map(|view| {
            let mapped = map(view)?;
            Some((&*view.tags, Ok(mapped)))
        });
        let excluded = routing.excluded.values().map(|excluded| {
            let reason = if excluded.is_in_maintenance {
                Exclusion::Maintenance
            } else {
                Exclusion::Critical
            };
            (&*excluded.view.tags, Err(reason))
        });
        let unknown_capacity = 0;
        let view = Self::build(&self.name, unknown_capacity, eligible.chain(excluded));
        Self { routing, ..view }
    }

    /// Builds the view of a service from the tags and the eligibility of each instance. The routing
    /// data is left empty. `capacity` is the expected number of instances.
    pub(super) fn build<'a>(
        name: &ServiceName,
        capacity: usize,
        instances: impl Iterator<Item = (&'a [Arc<str>], Eligibility)>,
    ) -> Self {
        let mut all = Vec::with_capacity(capacity);
        let mut by_tag = BTreeMap::<_, Vec<_>>::new();
        for (tags, eligibility) in instances {
            for tag in tag_keys(tags) {
                by_tag.entry(tag).or_default().push(eligibility.clone());
            }
            all.push(eligibility);
        }

        let build_subset = |(tag, members)| (tag, Arc::new(Subset::build(members)));
        Self {
            name: name.clone(),
            all: Subset::build(all),
            by_tag: by_tag.into_iter().map(build_subset).collect(),
            routing: Routing::default(),
            routes: RouteCache::default(),
            port_views: PortCache::default(),
        }
    }

    /// Replaces the instance `old` with `new`. `old` is `None` for an addition, and `new` is `None`
    /// for a removal. Returns whether anything changed, or `None` if `old` is not in this view.
    pub(super) fn replace(
        &mut self,
        old: Option<(&Service, Eligibility)>,
        new: Option<(&Service, Eligibility)>,
    ) -> Option<bool> {
        let is_unchanged = match (&old, &new) {
            (None, None) => true,
            (Some((_, Ok(old))), Some((_, Ok(new)))) => old.is_same(new),
            // Excluded instances are only counted, per tag, so nothing else about them matters.
            (Some((old_service, Err(old))), Some((new_service, Err(new)))) => {
                old == new && old_service.tags == new_service.tags
            }
            _ => false,
        };
        if is_unchanged {
            return Some(false);
        }

        // With the same sort position and tags, swap the view in place instead of removing and
        // inserting it.
        if let Some((old_service, Ok(old_view))) = &old
            && let Some((new_service, Ok(new_view))) = &new
            && old_view.unreachable == new_view.unreachable
            && old_view.compare(new_view).is_eq()
            && old_service.tags == new_service.tags
        {
            self.update_in_place(new_service, new_view)?;
            return Some(true);
        }

        if let Some((service, eligibility)) = old {
            self.remove(service, &eligibility)?;
        }
        if let Some((service, eligibility)) = new {
            self.insert(service, &eligibility);
        }
        Some(true)
    }

    /// Replaces an instance's view without changing its position. Returns `None` if the instance is
    /// missing.
    fn update_in_place(&mut self, service: &Service, view: &Arc<InstanceView>) -> Option<()> {
        self.all.update_in_place(view)?;
        for tag in tag_keys(&service.tags) {
            Arc::make_mut(self.by_tag.get_mut(&tag)?).update_in_place(view)?;
        }
        Some(())
    }

    fn insert(&mut self, service: &Service, eligibility: &Eligibility) {
        self.all.insert(eligibility.clone());
        for tag in tag_keys(&service.tags) {
            let subset = self.by_tag.entry(tag).or_default();
            Arc::make_mut(subset).insert(eligibility.clone());
        }
    }

    /// Removes an instance from all of its subsets. Returns `None` if it is missing from one.
    fn remove(&mut self, service: &Service, eligibility: &Eligibility) -> Option<()> {
        self.all.remove(eligibility)?;
        for tag in tag_keys(&service.tags) {
            let subset = Arc::make_mut(self.by_tag.get_mut(&tag)?);
            subset.remove(eligibility)?;
            // A tag exists as long as any registered instance has it, even one that is excluded
            // from answers.
            if subset.registered() == 0 {
                self.by_tag.remove(&tag);
            }
        }
        Some(())
    }

    #[cfg(test)]
    pub(super) fn subsets(&self) -> impl Iterator<Item = (&[u8], &Subset)> {
        self.by_tag.iter().map(|(tag, subset)| (&**tag, &**subset))
    }
}

/// Returns the distinct `by_tag` keys of `tags`, skipping tags that are too long for a query.
fn tag_keys(tags: &[Arc<str>]) -> Vec<Box<[u8]>> {
    let tags = tags.iter().filter(|tag| tag.len() <= MAX_TAG_BYTES);
    let mut keys: Vec<_> = tags.map(|tag| reversed_lowercase(tag)).collect();
    // Tags that differ only in case share a key, and must not list the instance twice.
    keys.sort_unstable();
    keys.dedup();
    keys
}

fn reversed_lowercase(tag: &str) -> Box<[u8]> {
    tag.bytes().rev().map(|byte| byte.to_ascii_lowercase()).collect()
}

/// Prepends a dot to the suffix `lowercase`, reverses the bytes, and calls `predicate` with the
/// result. Returns `false` if the result would be longer than any DNS name. Does not allocate.
pub(super) fn with_reversed_suffix(
    lowercase: &[u8],
    predicate: impl FnOnce(&[u8]) -> bool,
) -> bool {
    // The buffer is prefilled with dots, so the byte after the reversed suffix is already the
    // separator.
    let mut buffer = [b'.'; MAX_NAME_BYTES];
    let Some(reversed_suffix) = buffer.get_mut(..=lowercase.len()) else {
        return false;
    };
    for (target, byte) in reversed_suffix.iter_mut().zip(lowercase.iter().rev()) {
        *target = *byte;
    }
    predicate(reversed_suffix)
}
