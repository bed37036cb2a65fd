//! The instances that one DNS name is answered with, once the guard has added some, and for each
//! locality of a client.
//!
//! Routes depend on the agent's settings and on the time, and few services need any. So they are built at
//! the first query after a change, and kept with the service's view.
//!
//! **Invariant**: the guard is applied first. An instance that it adds counts as unhealthy for its zone.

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
    /// The number of healthy instances with which a zone or a region serves its clients alone.
    pub min_instances: usize,
    /// The share of its instances that must be healthy for that.
    pub min_healthy_percent: usize,
}

/// The routes of one name.
#[derive(Debug)]
pub struct Routes {
    policy: RoutePolicy,
    /// When the hold of an added instance ends.
    expires: Option<Instant>,
    /// Set if the guard has added instances.
    pub guard: Option<Guard>,
    /// The zones that serve their clients alone, in order. An empty zone stands for a whole region.
    places: Vec<(Locality, Subset)>,
}

/// What the guard has done for a name.
#[derive(Debug)]
pub struct Guard {
    /// The eligible instances and the added ones.
    pub subset: Subset,
    /// The critical instances that it has added.
    pub added: Vec<Arc<InstanceView>>,
    /// The reason.
    pub reason: GuardReason,
}

/// Maximum number of names of one service whose routes are saved.
const MAX_SAVED: usize = 256;

/// Identifies the instances of a view that a name selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RouteKey(u64);

impl RouteKey {
    /// All members of one of the view's subsets.
    #[inline]
    pub fn subset(subset: &Subset) -> Self {
        Self(std::ptr::from_ref(subset).addr() as u64)
    }

    /// The instances with several tags, which have no subset.
    pub fn tags(tags: &[Box<[u8]>]) -> Self {
        // The secret key keeps clients from choosing tags that would get the routes of others.
        static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        Self(HASHER.hash_one(tags.iter().map(|it| it.to_ascii_lowercase()).collect::<Vec<_>>()))
    }
}

/// The routes of a view's names, in order. A clone is empty, since it is made to be changed.
#[derive(Debug, Default)]
pub(crate) struct RouteCache(ArcSwapOption<Vec<(RouteKey, Arc<Routes>)>>);

impl Clone for RouteCache {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl RouteCache {
    pub(crate) fn get(&self, key: RouteKey, policy: &RoutePolicy) -> Option<Arc<Routes>> {
        let all = self.0.load();
        let all = all.as_deref()?;
        let (_, routes) = &all[all.binary_search_by_key(&key, |it| it.0).ok()?];
        routes.holds(policy).then(|| Arc::clone(routes))
    }

    /// Returns why the guard acts for any of the names.
    pub(crate) fn guard(&self, policy: &RoutePolicy) -> Option<GuardReason> {
        let all = self.0.load();
        let mut valid = all.as_deref()?.iter().filter(|(_, it)| it.holds(policy));
        valid.find_map(|(_, it)| Some(it.guard.as_ref()?.reason))
    }

    pub(crate) fn insert(&self, key: RouteKey, routes: &Arc<Routes>) {
        self.0.rcu(|old| {
            let mut all =
                old.as_deref().filter(|it| it.len() < MAX_SAVED).cloned().unwrap_or_default();
            all.retain(|it| it.0 != key);
            all.insert(all.partition_point(|it| it.0 < key), (key, Arc::clone(routes)));
            Some(Arc::new(all))
        });
    }
}

impl Routes {
    /// Builds the routes of those instances that have all `tags`. `subset` has the eligible ones.
    pub(crate) fn new(
        subset: &Subset,
        routing: &Routing,
        tags: &[Box<[u8]>],
        policy: RoutePolicy,
    ) -> Self {
        let has_tag = |view: &InstanceView, tag| {
            view.tags.iter().any(|it| it.as_bytes().eq_ignore_ascii_case(tag))
        };
        let has_tags = |view: &InstanceView| tags.iter().all(|tag| has_tag(view, tag));
        let eligible: Vec<_> = subset.views().filter(|it| has_tags(it)).collect();
        let excluded: Vec<_> = routing.excluded.values().filter(|it| has_tags(&it.view)).collect();
        let passes = |view: &InstanceView| !(policy.only_passing && view.warning);

        let critical = excluded.iter().filter(|it| !it.is_in_maintenance).count();
        let counts = [critical, eligible.len() + critical];
        let [critical, instances] = counts.map(|it| it.try_into().unwrap_or(u32::MAX));
        let reason = GuardReason { critical, instances };
        let healthy = eligible.iter().filter(|it| passes(it)).count();
        let mut held = held_instances(&excluded, policy);
        // A machine that is down cannot answer. But only its agent may have died, so its instances are still
        // better than an empty answer.
        if healthy > 0 || held.iter().any(|held| !held.instance.is_node_down) {
            held.retain(|held| !held.instance.is_node_down);
        }
        held.truncate(routing.hints.min_healthy(counts[1]).saturating_sub(healthy));
        let added: Vec<_> = held.iter().map(|held| Arc::clone(&held.instance.view)).collect();

        let mut places = Places::new();
        for view in &eligible {
            count(&mut places, view, |it| {
                it.own += 1;
                it.healthy += usize::from(passes(view) && !view.unreachable);
                it.answered.push(Arc::clone(view));
            });
        }
        for excluded in &excluded {
            count(&mut places, &excluded.view, |it| it.own += 1);
        }
        for view in &added {
            count(&mut places, view, |it| it.answered.push(Arc::clone(view)));
        }
        Self {
            policy,
            expires: held.last().map(|held| held.until),
            places: self_sufficient(places, policy),
            guard: (!added.is_empty()).then(|| Guard {
                // Otherwise, an added instance would displace the healthy ones on unreachable nodes.
                subset: Subset::ungrouped(
                    eligible.iter().copied().chain(&added).cloned().collect(),
                ),
                added,
                reason,
            }),
        }
    }

    /// Returns the instances of the zone of `client`, if that serves its clients alone.
    pub fn zone(&self, client: &Locality) -> Option<&Subset> {
        self.place(&client.region, &client.zone).filter(|_| !client.zone.is_empty())
    }

    /// Like [`Routes::zone`], for the region.
    pub fn region(&self, client: &Locality) -> Option<&Subset> {
        self.place(&client.region, "")
    }

    fn holds(&self, policy: &RoutePolicy) -> bool {
        self.policy == *policy && self.expires.is_none_or(|it| clock::monotonic() < it)
    }

    fn place(&self, region: &str, zone: &str) -> Option<&Subset> {
        // There are few places, and most comparisons end at the length.
        let mut places = self.places.iter();
        places.find(|(it, _)| *it.zone == *zone && *it.region == *region).map(|(_, subset)| subset)
    }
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
        // Such an instance was in no answer before its failure either.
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
    own: usize,
    healthy: usize,
    answered: Vec<Arc<InstanceView>>,
}

type Places<'a> = BTreeMap<(&'a str, &'a str), Place>;

/// Calls `add` for the zone and for the region of `view`.
fn count<'a>(places: &mut Places<'a>, view: &'a InstanceView, add: impl Fn(&mut Place)) {
    if let Some(Locality { region, zone }) = view.locality.as_deref() {
        add(places.entry((region, zone)).or_default());
        if !region.is_empty() && !zone.is_empty() {
            add(places.entry((region, "")).or_default());
        }
    }
}

/// Returns the places that have enough healthy instances to serve their clients alone.
fn self_sufficient(mut places: Places<'_>, policy: RoutePolicy) -> Vec<(Locality, Subset)> {
    places.retain(|_, it| {
        it.healthy >= policy.min_instances
            && it.healthy * 100 >= it.own * policy.min_healthy_percent
    });
    let places = places.into_iter().filter_map(|((region, zone), it)| {
        Some((Locality::new(region, zone)?, subset_of(it.answered)))
    });
    places.collect()
}

fn subset_of(views: Vec<Arc<InstanceView>>) -> Subset {
    Subset::build(views.into_iter().map(Ok).collect())
}
