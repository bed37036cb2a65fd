//! Decides whether the in-memory catalog is fresh enough to answer from. If it is not, the query
//! goes to the slow path, which can wait for the leader.

use std::time::Duration;

use super::completeness::CatalogMode;
use super::exchange::Exchange;
use super::query_name::{DatacenterMatch, QueryName};
use super::state::WorkerState;
use crate::config::settings::Zone;
use crate::handler::Action;
use crate::upstream::{LeaderSync, LookupMiss};
use crate::wire::edns::EdeCode;

/// Whether this agent's in-memory catalog is fresh enough to answer from.
pub(super) enum Staleness {
    /// No state is loaded yet.
    NotReady,
    /// The catalog is usable. Holds the time since the last contact with the leader.
    Usable(Duration),
    /// The slow path must catch up with the leader first.
    NeedsLeader,
    /// The catalog is too stale. The query gets SERVFAIL with this extended error.
    Unusable(EdeCode),
}

impl Exchange<'_> {
    /// Returns whether `name` is a service name, and the cluster is so new that some agents may not
    /// have registered their services yet. The service may then exist although the catalog lacks
    /// it.
    pub(super) fn may_be_unregistered(&self, name: QueryName) -> bool {
        matches!(name, QueryName::Service { .. }) && self.freshness.is_incomplete()
    }

    /// Withholds the NXDOMAIN for a service that may not be registered yet, by restoring `query` in
    /// `buffer`. A worker passes the query to the slow path, which waits briefly for the agents to
    /// register. If the service is still missing then, the answer is SERVFAIL.
    #[cold]
    pub(super) fn withhold_denial(
        &self,
        state: &mut WorkerState,
        buffer: &mut [u8],
        zone: &Zone,
        query: &[u8],
    ) -> Action {
        buffer[..query.len()].copy_from_slice(query);
        match self.results {
            None => Action::SlowPath,
            Some(_) => self.fail(state, buffer, zone, EdeCode::NotReady),
        }
    }

    /// Answers a name in a catalog zone while the DNS token is not resolved. At startup the query
    /// waits on the slow path until the token is resolved, as it waits for the catalog.
    #[cold]
    pub(super) fn answer_without_token(
        &self,
        state: &mut WorkerState,
        buffer: &mut [u8],
        zone: &Zone,
    ) -> Action {
        let zone_start = self.name.label_count() - zone.label_count;
        let (query_name, datacenter) = QueryName::parse(self.name, zone_start, self.settings);
        // An `addr` name needs no token, because it reveals nothing from the catalog. Nor do its
        // parents, which a resolver may query first (RFC 9156).
        let is_parent =
            query_name == QueryName::EmptyNonTerminal && datacenter != DatacenterMatch::Remote;
        if is_parent || matches!(query_name, QueryName::Address(_)) {
            return self.answer_local(state, buffer, zone, query_name);
        }

        if self.results.is_none() {
            return Action::SlowPath;
        }
        let code = if self.freshness.is_loaded() { EdeCode::Prohibited } else { EdeCode::NotReady };
        self.fail(state, buffer, zone, code)
    }

    /// Decides whether the catalog is fresh enough to answer from. On a client agent with stale
    /// data, this also restricts `state` to the names that a server has confirmed for this query.
    #[inline]
    pub(super) fn staleness(&self, state: &mut WorkerState) -> Staleness {
        if !self.freshness.is_loaded() {
            return Staleness::NotReady;
        }
        if self.freshness.is_leader() {
            return Staleness::Usable(Duration::ZERO);
        }
        let age = self.freshness.age();
        let allows_stale = self.settings.allow_stale;
        if allows_stale && age <= self.settings.max_stale {
            return Staleness::Usable(age);
        }

        match self.results.map(|results| results.leader) {
            // `results` is what the slow path has fetched. It is `None` on a worker thread, which
            // cannot wait.
            None => Staleness::NeedsLeader,
            Some(LeaderSync::CaughtUp) => Staleness::Usable(Duration::ZERO),
            // A server holds the whole catalog, so one catch-up with the leader refreshes every
            // name.
            Some(LeaderSync::NotAttempted) if state.completeness.mode == CatalogMode::Complete => {
                state.query.miss = Some(LookupMiss::Freshness);
                Staleness::NeedsLeader
            }
            // A client agent refreshes only the names that this query looks up. In the mode
            // `Outdated` each lookup misses until a server has confirmed the name, so the answer is
            // fresh.
            Some(LeaderSync::NotAttempted) => {
                state.completeness.mode = CatalogMode::Outdated;
                Staleness::Usable(Duration::ZERO)
            }
            // With `allow_stale`, an answer older than `max_stale` is still better than none.
            Some(LeaderSync::Unreachable) if allows_stale => Staleness::Usable(age),
            Some(LeaderSync::Unreachable) => Staleness::Unusable(EdeCode::NoReachableAuthority),
        }
    }
}
