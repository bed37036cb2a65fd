//! The routes of a DNS name: the instances to answer with after the guard has added critical ones,
//! and the instances for clients in each zone and region.
//!
//! The guard keeps recently failed instances in answers while a service has fewer healthy ones than
//! its `dns-min-healthy`. It keeps each instance for a limited time after its failure, called the
//! *hold*.
//!
//! Routes depend on the agent's settings and on the time, and few services need any. So they are
//! built at the first query after a change, and cached in the service's view.
//!
//! **Invariant**: the guard is applied first. An instance that it adds counts as unhealthy for its
//! zone.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;

use herald_runtime::clock;
use herald_types::Locality;

use super::{Excluded, GuardReason, Routing};
use crate::catalog::subset::Subset;
use crate::catalog::view::InstanceView;

/// The settings that routes are built with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoutePolicy {
    /// Whether an instance with a warning counts as unhealthy.
    pub only_passing: bool,
    /// How long after its failure the guard may keep an instance.
    pub hold: Duration,
    /// The number of healthy instances that a zone or a region needs to serve its clients alone,
    /// that is, with answers that contain no instances from elsewhere.
    pub min_instances: usize,
    /// The percentage of its instances that must be healthy for a zone or a region to serve its
    /// clients alone.
    pub min_healthy_percent: usize,
}

/// The routes of one name.
#[derive(Debug)]
pub struct Routes {
    policy: RoutePolicy,
    /// When the first hold of an added instance ends. `None` if the guard has added none.
    expires: Option<Instant>,
    /// Set if the guard has added instances.
    pub guard: Option<Guard>,
    /// The zones and regions that serve their clients alone, sorted. A locality with an empty zone
    /// name stands for a whole region.
    places: Vec<(Locality, Subset)>,
}

/// The result of applying the guard to a name.
#[derive(Debug)]
pub struct Guard {
    /// The eligible instances and the added ones.
    pub subset: Subset,
    /// The critical instances that the guard has added.
    pub added: Vec<Arc<InstanceView>>,
    /// Why the guard has added them.
    pub reason: GuardReason,
}

/// Maximum number of names of one service whose routes are cached.
const MAX_CACHED_ROUTES: usize = 256;

/// Identifies the instances of a view that a name selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RouteKey(u64);

impl RouteKey {
    /// Returns the key for all members of one of the view's subsets.
    #[inline]
    pub fn subset(subset: &Subset) -> Self {
        // A subset's address in memory identifies it, since routes are cached only in the view that
        // holds the subset.
        Self(std::ptr::from_ref(subset).addr() as u64)
    }

    /// Returns the key for the instances with several tags, which have no subset.
    pub fn tags(tags: &[Box<[u8]>]) -> Self {
        // The hasher is randomly seeded, so that a client cannot choose tags that collide with
        // other tags and share their routes.
        static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        let lowercase_tags: Vec<_> = tags.iter().map(|tag| tag.to_ascii_lowercase()).collect();
        Self(HASHER.hash_one(lowercase_tags))
    }
}

/// The routes of a view's names, sorted by key. A clone is empty, because a view is cloned in order
/// to change it, which invalidates its routes.
#[derive(Debug, Default)]
pub(crate) struct RouteCache(ArcSwapOption<Vec<(RouteKey, Arc<Routes>)>>);

impl Clone for RouteCache {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl RouteCache {
    /// Returns the routes for `key`, if they are cached and still valid.
    pub(crate) fn get(&self, key: RouteKey, policy: &RoutePolicy) -> Option<Arc<Routes>> {
        let current = self.0.load();
        let entries = current.as_deref()?;
        let position = entries.binary_search_by_key(&key, |(entry_key, _)| *entry_key).ok()?;
        let (_, routes) = &entries[position];
        routes.is_valid(policy).then(|| Arc::clone(routes))
    }

    /// Returns why the guard has added instances for any of the cached names.
    pub(crate) fn guard(&self, policy: &RoutePolicy) -> Option<GuardReason> {
        let current = self.0.load();
        for (_, routes) in current.as_deref()? {
            if routes.is_valid(policy)
                && let Some(guard) = &routes.guard
            {
                return Some(guard.reason);
            }
        }
        None
    }

    /// Caches `routes` under `key`. A full cache is emptied first.
    pub(crate) fn insert(&self, key: RouteKey, routes: &Arc<Routes>) {
        self.0.rcu(|old| {
            let mut entries = match old.as_deref() {
                Some(entries) if entries.len() < MAX_CACHED_ROUTES => entries.clone(),
                _ => Vec::new(),
            };
            entries.retain(|(entry_key, _)| *entry_key != key);
            let position = entries.partition_point(|(entry_key, _)| *entry_key < key);
            entries.insert(position, (key, Arc::clone(routes)));
            Some(Arc::new(entries))
        });
    }
}

impl Routes {
    /// Builds the routes of those instances that have all `tags`. `subset` supplies the eligible
    /// instances, and `routing` the excluded ones.
    pub(crate) fn new(
        subset: &Subset,
        routing: &Routing,
        tags: &[Box<[u8]>],
        policy: RoutePolicy,
    ) -> Self {
        let eligible: Vec<_> = subset.views().filter(|view| has_all_tags(view, tags)).collect();
        let excluded: Vec<_> = routing
            .excluded
            .values()
            .filter(|instance| has_all_tags(&instance.view, tags))
            .collect();

        let healthy_count = eligible.iter().filter(|view| is_healthy(view, policy)).count();
        let critical_count = excluded.iter().filter(|instance| !instance.is_in_maintenance).count();
        let instance_count = eligible.len() + critical_count;
        let shortfall = routing.hints.min_healthy(instance_count).saturating_sub(healthy_count);

        let mut held = held_instances(&excluded, policy);
        // Drop the instances on nodes that seem to be down, unless the answer would then be empty.
        // Perhaps only the node's agent has died, so such instances are better than none.
        if healthy_count > 0 || held.iter().any(|held| !held.instance.is_node_down) {
            held.retain(|held| !held.instance.is_node_down);
        }
        held.truncate(shortfall);
        // The last instance failed first, so its hold is the first to end.
        let expires = held.last().map(|held| held.until);
        let added: Vec<_> = held.iter().map(|held| Arc::clone(&held.instance.view)).collect();

        let places = self_sufficient(group_by_place(&eligible, &excluded, &added, policy), policy);
        if added.is_empty() {
            return Self { policy, expires, guard: None, places };
        }

        let answered = eligible.iter().copied().chain(&added).cloned().collect();
        let guard = Guard {
            // If instances were grouped by reachability, an added one would displace the healthy
            // ones on unreachable nodes.
            subset: Subset::ungrouped(answered),
            added,
            reason: GuardReason {
                critical: u32::try_from(critical_count).unwrap_or(u32::MAX),
                instances: u32::try_from(instance_count).unwrap_or(u32::MAX),
            },
        };
        Self { policy, expires, guard: Some(guard), places }
    }

    /// Returns the instances in the zone of `client`, if that zone serves its clients alone.
    pub fn zone(&self, client: &Locality) -> Option<&Subset> {
        // An empty zone would find the entry of the whole region.
        if client.zone.is_empty() {
            return None;
        }
        self.place(&client.region, &client.zone)
    }

    /// Like [`Routes::zone`], for the region.
    pub fn region(&self, client: &Locality) -> Option<&Subset> {
        self.place(&client.region, "")
    }

    /// Returns whether the routes were built with `policy` and have not expired.
    fn is_valid(&self, policy: &RoutePolicy) -> bool {
        self.policy == *policy && self.expires.is_none_or(|expires| clock::monotonic() < expires)
    }

    fn place(&self, region: &str, zone: &str) -> Option<&Subset> {
        // A linear search is enough: there are few places, and most names already differ in length.
        self.places
            .iter()
            .find(|(locality, _)| *locality.zone == *zone && *locality.region == *region)
            .map(|(_, subset)| subset)
    }
}

/// Returns whether the instance has each of `tags`, ignoring ASCII case.
fn has_all_tags(view: &InstanceView, tags: &[Box<[u8]>]) -> bool {
    tags.iter()
        .all(|wanted| view.tags.iter().any(|tag| tag.as_bytes().eq_ignore_ascii_case(wanted)))
}

/// Returns whether an eligible instance counts as healthy under `policy`.
fn is_healthy(view: &InstanceView, policy: RoutePolicy) -> bool {
    !(policy.only_passing && view.warning)
}

/// A critical instance that the guard may add.
struct Held<'a> {
    instance: &'a Excluded,
    /// When its hold ends.
    until: Instant,
}

/// Returns the instances whose hold has not ended, starting with the one that failed last.
fn held_instances<'a>(excluded: &[&'a Excluded], policy: RoutePolicy) -> Vec<Held<'a>> {
    let now = clock::monotonic();
    let mut held = Vec::new();
    for &instance in excluded {
        let Some(failure) = instance.failure else {
            continue;
        };
        // With `only_passing`, the warning had already kept the instance out of answers before it
        // failed.
        if policy.only_passing && failure.had_warning {
            continue;
        }
        if let Some(until) = failure.at.checked_add(policy.hold)
            && now < until
        {
            held.push(Held { instance, until });
        }
    }

    held.sort_by_key(|held| {
        let view = &held.instance.view;
        (Reverse(held.until), view.id.clone(), view.node.name.clone())
    });
    held
}

/// The instances of a zone or a region.
#[derive(Default)]
struct Place {
    /// The number of its instances, eligible or excluded.
    instance_count: usize,
    /// The number of its healthy instances on reachable nodes.
    healthy_count: usize,
    /// The eligible instances and those that the guard has added.
    answered: Vec<Arc<InstanceView>>,
}

/// Places by region and zone. An empty zone stands for a whole region.
type Places<'a> = BTreeMap<(&'a str, &'a str), Place>;

/// Groups the instances of a name by zone and by region. `added` are those that the guard has
/// added, which are also among `excluded`.
fn group_by_place<'a>(
    eligible: &[&'a Arc<InstanceView>],
    excluded: &[&'a Excluded],
    added: &'a [Arc<InstanceView>],
    policy: RoutePolicy,
) -> Places<'a> {
    let mut places = Places::new();
    for &view in eligible {
        update_places(&mut places, view, |place| {
            place.instance_count += 1;
            if is_healthy(view, policy) && !view.unreachable {
                place.healthy_count += 1;
            }
            place.answered.push(Arc::clone(view));
        });
    }
    for &instance in excluded {
        update_places(&mut places, &instance.view, |place| place.instance_count += 1);
    }
    for view in added {
        update_places(&mut places, view, |place| place.answered.push(Arc::clone(view)));
    }
    places
}

/// Calls `update` for the zone and for the region of `view`.
fn update_places<'a>(places: &mut Places<'a>, view: &'a InstanceView, update: impl Fn(&mut Place)) {
    if let Some(Locality { region, zone }) = view.locality.as_deref() {
        update(places.entry((region, zone)).or_default());
        // Without a zone, the entry above is already that of the whole region.
        if !region.is_empty() && !zone.is_empty() {
            update(places.entry((region, "")).or_default());
        }
    }
}

/// Returns the places that have enough healthy instances to serve their clients alone.
fn self_sufficient(places: Places<'_>, policy: RoutePolicy) -> Vec<(Locality, Subset)> {
    let mut sufficient = Vec::new();
    for ((region, zone), place) in places {
        let has_enough_healthy = place.healthy_count >= policy.min_instances
            && place.healthy_count * 100 >= place.instance_count * policy.min_healthy_percent;
        if has_enough_healthy && let Some(locality) = Locality::new(region, zone) {
            let members = place.answered.into_iter().map(Ok).collect();
            sufficient.push((locality, Subset::build(members)));
        }
    }
    sufficient
}
