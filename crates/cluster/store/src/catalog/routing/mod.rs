//! What a service's view needs for a TTL of its own, for the guard and for zone-aware answers: the
//! hints of its instances, and the instances that are excluded from answers. It also has their named ports.
//!
//! Unlike the rest of a view, this is never rebuilt, because it remembers when each instance failed.
//! That time is this agent's own observation, and not part of the replicated state.

mod member;
mod ports;
mod routes;

use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Instant;

use imbl::OrdMap;

use herald_runtime::clock;
use herald_types::{RoutingHints, ServiceName, Status};

use self::member::InstanceKey;
pub(super) use self::member::Member;
pub use self::ports::NamedPort;
pub(super) use self::ports::PortCache;
use self::ports::PortIndex;
pub(super) use self::routes::RouteCache;
pub use self::routes::{Guard, RouteKey, RoutePolicy, Routes};
use super::keyed::Multiset;
use super::view::{InstanceView, instance_view};

/// When this process opened its catalog. A failure that it has not seen counts from then.
pub(super) static STARTED: LazyLock<Instant> = LazyLock::new(clock::monotonic);

const LOG_INTERVAL_SECONDS: u64 = 600;

/// The routing data of one service.
///
/// `Debug` leaves out what this agent has observed, so that it is the same on all servers.
#[derive(Clone, derive_more::Debug, Default)]
pub struct Routing {
    /// The hints of all instances together, healthy or not.
    pub hints: RoutingHints,
    /// The hints of those instances that have any.
    stated: Multiset<RoutingHints>,
    pub(super) excluded: OrdMap<InstanceKey, Excluded>,
    pub(super) ports: PortIndex,
    /// From when the guard may be logged again, in seconds since [`STARTED`]. Versions of a view share it.
    #[debug(skip)]
    next_log: Arc<AtomicU64>,
}

/// An instance that is critical or in maintenance.
#[derive(Clone, derive_more::Debug)]
pub(super) struct Excluded {
    pub(super) view: Arc<InstanceView>,
    pub(super) is_in_maintenance: bool,
    /// Whether the node's agent is dead or unreachable. Its machine is then probably down too.
    is_node_down: bool,
    /// `None` unless it went from healthy to critical.
    #[debug(skip)]
    failure: Option<Failure>,
}

impl Excluded {
    fn is_same(&self, other: &Self) -> bool {
        self.view.is_same(&other.view)
            && self.is_in_maintenance == other.is_in_maintenance
            && self.is_node_down == other.is_node_down
            && self.failure.is_some() == other.failure.is_some()
    }
}

#[derive(Clone, Copy, Debug)]
struct Failure {
    at: Instant,
    /// Whether the instance had a warning until then.
    had_warning: bool,
}

fn hints(member: Option<Member<'_>>) -> Option<RoutingHints> {
    Some(RoutingHints::from_meta(&member?.instance.service.meta))
        .filter(|it| *it != RoutingHints::default())
}

impl Routing {
    /// Collects the data of a service that this agent sees for the first time. `has_history` says whether
    /// this is a server's catalog, and not a cache.
    pub(super) fn new<'a>(
        name: &ServiceName,
        members: impl Iterator<Item = Member<'a>>,
        has_history: bool,
    ) -> Self {
        let mut routing = Self::default();
        // A cache has seen nothing of a service before it fetches it.
        let at = if has_history { *STARTED } else { clock::monotonic() };
        let unseen = Failure { at, had_warning: false };
        for member in members {
            routing.restate(name, None, hints(Some(member)));
            routing.ports.replace(None, Some(member));
            routing.exclude(member, Some(unseen));
        }
        routing
    }

    /// Replaces the instance `key`, which is `None` where it does not exist. Returns whether anything has
    /// changed.
    pub(super) fn replace(
        &mut self,
        name: &ServiceName,
        key: &InstanceKey,
        [old, new]: [Option<Member<'_>>; 2],
    ) -> bool {
        let has_new_hints = self.restate(name, hints(old), hints(new));
        let has_new_ports = self.ports.replace(old, new);
        let before = self.excluded.remove(key);
        if let Some(member) = new {
            let status = old.map(|it| it.summary.worst).filter(|it| *it != Status::Critical);
            let now = || {
                status.map(|it| Failure {
                    at: clock::monotonic(),
                    had_warning: it == Status::Warning,
                })
            };
            self.exclude(member, before.as_ref().map_or_else(now, |it| it.failure));
        }
        has_new_hints
            || has_new_ports
            || match (before, self.excluded.get(key)) {
                (Some(old), Some(new)) => !old.is_same(new),
                (old, new) => old.is_some() || new.is_some(),
            }
    }

    /// Returns whether the guard may have added an instance with the address `ip`.
    pub fn may_guard(&self, ip: IpAddr) -> bool {
        self.hints.has_guard()
            && self.excluded.values().any(|it| it.failure.is_some() && it.view.has_address(ip))
    }

    /// Logs that the guard is acting, at most once in [`LOG_INTERVAL_SECONDS`].
    pub(super) fn log_guard(&self, name: &ServiceName, reason: GuardReason) {
        let now = (clock::monotonic() - *STARTED).as_secs();
        let postpone = |next| (next <= now).then_some(now + LOG_INTERVAL_SECONDS);
        if self.next_log.fetch_update(Ordering::Relaxed, Ordering::Relaxed, postpone).is_ok() {
            tracing::warn!(
                "service {name}: {reason}, so dns-min-healthy keeps some of them in DNS answers"
            );
        }
    }

    /// Returns the data with each instance's view replaced by the result of `map`, and without the
    /// instances for which that is `None`.
    pub(super) fn filter_map(
        &self,
        map: impl Fn(&Arc<InstanceView>) -> Option<Arc<InstanceView>>,
    ) -> Self {
        let kept = self.excluded.iter().filter_map(|(key, excluded)| {
            let mapped = Excluded { view: map(&excluded.view)?, ..*excluded };
            Some((key.clone(), mapped))
        });
        Self { excluded: kept.collect(), ..self.clone() }
    }

    /// Adds `member` unless it is healthy.
    fn exclude(&mut self, member: Member<'_>, failure: Option<Failure>) {
        let Member { instance, summary, .. } = member;
        if summary.worst == Status::Critical
            && let Ok(view) =
                instance_view(member.node, member.is_unreachable, &instance.service, false)
        {
            let key = (instance.node.clone(), instance.service.id.clone());
            let may_work = !summary.maintenance && !instance.never_healthy;
            self.excluded.insert(
                key,
                Excluded {
                    view,
                    is_in_maintenance: summary.maintenance,
                    is_node_down: summary.agent_failed || member.is_unreachable,
                    failure: if may_work { failure } else { None },
                },
            );
        }
    }

    /// Replaces the hints of one instance. Returns whether they differ.
    fn restate(
        &mut self,
        name: &ServiceName,
        old: Option<RoutingHints>,
        new: Option<RoutingHints>,
    ) -> bool {
        if old == new {
            return false;
        }
        if let Some(old) = old {
            self.stated.remove(&old);
        }
        if let Some(new) = new {
            self.stated.add(new);
        }
        let merged = self.stated.keys().copied().reduce(RoutingHints::merge).unwrap_or_default();
        let known = std::mem::replace(&mut self.hints, merged);
        // Many instances usually have the same mistake, so log it for the first one only.
        for problem in merged.problems().filter(|it| !known.problems().any(|known| known == *it)) {
            tracing::warn!("service {name}: {problem}");
        }
        true
    }
}

/// How many of a name's instances are critical. Those in maintenance are not counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{critical} of {instances} instances are critical")]
pub struct GuardReason {
    // Every query resets one of these, so it is small.
    critical: u32,
    instances: u32,
}
