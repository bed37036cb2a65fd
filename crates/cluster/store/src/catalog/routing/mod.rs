//! The routing data of a service's view: the hints of its instances (metadata such as `dns-ttl`),
//! their named ports, and the instances that are excluded from answers. This data determines the
//! service's own TTL, zone-aware answers, and the *guard*, which keeps recently failed instances in
//! answers while a service has fewer healthy ones than its `dns-min-healthy`.
//!
//! Unlike the rest of a view, this data is never rebuilt, because it records when each instance
//! failed. That time is this agent's own observation, and not part of the replicated state.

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
use super::view::{Health, InstanceView, instance_view};

/// When this process opened its catalog. A server dates the failures that it did not observe to
/// this time.
pub(super) static STARTED: LazyLock<Instant> = LazyLock::new(clock::monotonic);

/// Minimum time between two warnings that the guard is active for a service.
const LOG_INTERVAL_SECONDS: u64 = 600;

/// The routing data of one service.
///
/// `Debug` leaves out what this agent has observed, so that it is the same on all servers.
#[derive(Clone, derive_more::Debug, Default)]
pub struct Routing {
    /// The hints of all instances together, healthy or not.
    pub hints: RoutingHints,
    /// The hints of those instances that have any.
    instance_hints: Multiset<RoutingHints>,
    pub(super) excluded: OrdMap<InstanceKey, Excluded>,
    pub(super) ports: PortIndex,
    /// The earliest time of the next warning about the guard, in seconds since [`STARTED`]. All
    /// versions of a view share it.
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
    /// When the instance went from healthy to critical. `None` if the guard must not add the
    /// instance, for example because it is in maintenance or was never healthy.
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

/// The change of an instance from healthy to critical.
#[derive(Clone, Copy, Debug)]
struct Failure {
    at: Instant,
    /// Whether the instance had a warning until then.
    had_warning: bool,
}

impl Failure {
    /// Returns a failure at the current time. `previous` is the instance before the failure.
    /// Returns `None` if it was already critical.
    fn now(previous: Member<'_>) -> Option<Self> {
        let had_warning = match previous.summary.worst {
            Status::Passing => false,
            Status::Warning => true,
            Status::Critical => return None,
        };
        Some(Self { at: clock::monotonic(), had_warning })
    }
}

/// Returns the hints of an instance, or `None` if it has none.
fn hints_of(member: Member<'_>) -> Option<RoutingHints> {
    let hints = RoutingHints::from_meta(&member.instance.service.meta);
    if hints == RoutingHints::default() { None } else { Some(hints) }
}

impl Routing {
    /// Collects the data of a service that this agent sees for the first time. `is_complete` says
    /// whether this is a server's catalog, and not a client agent's cache.
    pub(super) fn new<'a>(
        name: &ServiceName,
        members: impl Iterator<Item = Member<'a>>,
        is_complete: bool,
    ) -> Self {
        // Instances that are already critical failed at an unknown time, so use the time at which
        // this agent began to observe the service. For a client agent that is now, as it has just
        // fetched the service.
        let observed_since = if is_complete { *STARTED } else { clock::monotonic() };
        let unobserved_failure = Failure { at: observed_since, had_warning: false };

        let mut routing = Self::default();
        for member in members {
            routing.replace_hints(name, None, hints_of(member));
            routing.ports.replace(None, Some(member));
            routing.exclude_if_critical(member, Some(unobserved_failure));
        }
        routing
    }

    /// Replaces the instance `key`. `old` is `None` for an addition, and `new` is `None` for a
    /// removal. Returns whether anything has changed.
    pub(super) fn replace(
        &mut self,
        name: &ServiceName,
        key: &InstanceKey,
        old: Option<Member<'_>>,
        new: Option<Member<'_>>,
    ) -> bool {
        let hints_changed =
            self.replace_hints(name, old.and_then(hints_of), new.and_then(hints_of));
        let ports_changed = self.ports.replace(old, new);

        let old_exclusion = self.excluded.remove(key);
        if let Some(member) = new {
            // An instance that stays excluded keeps the time of its original failure.
            let failure = match &old_exclusion {
                Some(excluded) => excluded.failure,
                None => old.and_then(Failure::now),
            };
            self.exclude_if_critical(member, failure);
        }

        if hints_changed || ports_changed {
            return true;
        }
        match (old_exclusion, self.excluded.get(key)) {
            (None, None) => false,
            (Some(before), Some(after)) => !before.is_same(after),
            (Some(_), None) | (None, Some(_)) => true,
        }
    }

    /// Returns whether the guard may have added an instance with the address `ip`.
    pub fn may_guard(&self, ip: IpAddr) -> bool {
        self.hints.has_guard()
            && self
                .excluded
                .values()
                .any(|excluded| excluded.failure.is_some() && excluded.view.has_address(ip))
    }

    /// Logs that the guard is acting, at most once in [`LOG_INTERVAL_SECONDS`].
    pub(super) fn log_guard(&self, name: &ServiceName, reason: GuardReason) {
        let now = (clock::monotonic() - *STARTED).as_secs();
        let postpone = |next| (next <= now).then_some(now + LOG_INTERVAL_SECONDS);
        // If several DNS workers get here at once, the update succeeds for only one of them.
        let is_due =
            self.next_log.fetch_update(Ordering::Relaxed, Ordering::Relaxed, postpone).is_ok();
        if is_due {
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

    /// Adds `member` to the excluded instances if it is critical and can be encoded.
    fn exclude_if_critical(&mut self, member: Member<'_>, failure: Option<Failure>) {
        let Member { instance, node, is_unreachable, summary } = member;
        if summary.worst != Status::Critical {
            return;
        }
        // If the guard adds the instance to an answer, it is served like a passing one.
        let health = Health { has_warning: false, is_unreachable };
        let Ok(view) = instance_view(node, &instance.service, health) else {
            return;
        };

        // The guard only adds instances whose `failure` is set, so clearing it keeps an instance
        // out of answers.
        let may_be_guarded = !summary.maintenance && !instance.never_healthy;
        let excluded = Excluded {
            view,
            is_in_maintenance: summary.maintenance,
            is_node_down: summary.agent_failed || is_unreachable,
            failure: if may_be_guarded { failure } else { None },
        };
        let key = (instance.node.clone(), instance.service.id.clone());
        self.excluded.insert(key, excluded);
    }

    /// Replaces the hints of one instance. Returns whether they differ.
    fn replace_hints(
        &mut self,
        name: &ServiceName,
        old: Option<RoutingHints>,
        new: Option<RoutingHints>,
    ) -> bool {
        if old == new {
            return false;
        }

        if let Some(old) = old {
            self.instance_hints.remove(&old);
        }
        if let Some(new) = new {
            self.instance_hints.add(new);
        }
        let merged =
            self.instance_hints.keys().copied().reduce(RoutingHints::merge).unwrap_or_default();
        let previous = std::mem::replace(&mut self.hints, merged);

        // Many instances usually have the same invalid value, so log a problem only when it is new
        // to the service.
        for problem in merged.problems() {
            let is_logged = previous.problems().any(|logged| logged == problem);
            if !is_logged {
                tracing::warn!("service {name}: {problem}");
            }
        }
        true
    }
}

/// How many of a name's instances are critical. Those in maintenance are not counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{critical} of {instances} instances are critical")]
pub struct GuardReason {
    // Every query resets a value of this type, so the counts are `u32` to keep it small.
    critical: u32,
    instances: u32,
}
