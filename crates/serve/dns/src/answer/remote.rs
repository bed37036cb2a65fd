//! Answers from a remote datacenter: names that carry its label, and local names that fail over to
//! it.
//!
//! The code for local names does the work, using that datacenter's settings and views. Its views
//! are this agent's copies of the services and nodes that have been queried there. A datacenter is
//! *watched* while this agent keeps such copies up to date. A worker thread cannot wait, so it
//! leaves anything that must be fetched to the slow path, which runs on tokio. `Exchange::results`
//! holds what the slow path has fetched, and is `None` on a worker.

use herald_types::{Datacenter, Failover};

use super::exchange::{Exchange, STALE_AFTER};
use crate::answer::query_name::{QueryName, datacenter_label};
use crate::answer::state::{QueryState, WhenEmpty, WorkerState};
use crate::config::settings::Zone;
use crate::handler::Action;
use crate::upstream::remote_dc::{RemoteLookup, RemoteState, RemoteStates};
use crate::upstream::{LeaderSync, LookupMiss, RemoteName, UpstreamResults};
use crate::wire::edns::EdeCode;

/// The result of trying one datacenter's views.
enum Attempt {
    /// The query was answered, or the slow path must continue ([`Action::SlowPath`]).
    Done(Action),
    /// The service has no eligible instance in that datacenter.
    Empty,
    /// The name is not in the views, and the datacenter does not respond.
    Unreachable,
}

/// Why a query is answered from a remote datacenter.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reason {
    /// The name carries the datacenter's label.
    Named,
    /// The datacenter is in the service's failover list.
    Failover,
}

impl Exchange<'_> {
    /// Answers a name that carries the label of another datacenter.
    pub(super) fn answer_remote(
        &self,
        state: &mut WorkerState,
        remotes: &mut RemoteStates,
        buffer: &mut [u8],
        zone: &Zone,
        query_name: QueryName,
    ) -> Action {
        let zone_start = self.name.label_count() - zone.label_count;
        let label = datacenter_label(self.name, zone_start);
        let needs_views = query_name.needs_views();
        // Only the slow path may start watching a datacenter, and only for a name that needs its
        // views.
        let may_start = needs_views && self.results.is_some();
        let remote = match remotes.find(label, self.settings, may_start) {
            RemoteLookup::Found(remote) => Some(remote),
            RemoteLookup::Unwatched => None,
            // A name like `web.consul` most likely comes from a resolver's search list. SERVFAIL
            // would end the search, and a timeout would delay it. So while no server responds, rely
            // on the last known list of datacenters. (Such a name parses as the bare label of a
            // datacenter `web`, which is an empty non-terminal.)
            RemoteLookup::Unknown | RemoteLookup::ListPending
                if query_name == QueryName::EmptyNonTerminal
                    && state.datacenters.listing_failed() =>
            {
                return self.answer_local(state, buffer, zone, QueryName::Missing);
            }
            RemoteLookup::Unknown | RemoteLookup::ListPending => {
                return self.answer_unknown_datacenter(state, buffer, zone);
            }
        };

        match (query_name, remote) {
            (QueryName::PreparedQuery { .. }, _) => {
                let datacenter = str::from_utf8(label).ok().and_then(|text| text.parse().ok());
                self.answer_prepared(state, buffer, zone, query_name, datacenter.as_ref())
            }
            // A name that needs no catalog data, such as `service.dc2.consul`, has the same answer
            // in every datacenter.
            _ if !needs_views => self.answer_local(state, buffer, zone, query_name),
            // The datacenter is not watched. A worker leaves that to the slow path; on the slow
            // path it means that watching could not be started.
            (_, None) if self.results.is_none() => Action::SlowPath,
            (_, None) => self.fail(state, buffer, zone, EdeCode::NoReachableAuthority),
            (_, Some(remote)) => {
                match self.try_datacenter(state, remote, buffer, zone, query_name, Reason::Named) {
                    Attempt::Done(action) => action,
                    _ => self.fail(state, buffer, zone, EdeCode::NoReachableAuthority),
                }
            }
        }
    }

    /// Answers a name whose datacenter is not in the list of known datacenters. The answer is
    /// NXDOMAIN, but only once that list is known to be current.
    #[cold]
    fn answer_unknown_datacenter(
        &self,
        state: &mut WorkerState,
        buffer: &mut [u8],
        zone: &Zone,
    ) -> Action {
        // A client agent must fetch the list from a server. A server knows the list once its state
        // is loaded.
        let is_list_current = if state.datacenters.is_client_agent() {
            self.results.is_some_and(|results| results.has_datacenters)
        } else {
            self.freshness.is_loaded()
        };
        // A name that repeats the zone comes from a resolver's search list. It names no
        // datacenter, so the list of datacenters is not needed.
        let zone_start = self.name.label_count() - zone.label_count;
        if is_list_current || self.settings.repeats_zone(self.name, zone_start) {
            return self.answer_local(state, buffer, zone, QueryName::Missing);
        }

        // The slow path of a client agent fetches the list. That of a server has already waited for
        // the state to load, so it gives up.
        if state.datacenters.is_client_agent() {
            state.query.miss = Some(LookupMiss::Datacenters);
        } else if self.results.is_some() {
            return self.fail(state, buffer, zone, EdeCode::NotReady);
        }
        Action::SlowPath
    }

    /// Answers a prepared query of this datacenter or of `named_datacenter`. The names in the
    /// answer's records, such as SRV targets, carry the label of the datacenter that has the
    /// instances.
    #[cold]
    pub(super) fn answer_prepared(
        &self,
        state: &mut WorkerState,
        buffer: &mut [u8],
        zone: &Zone,
        query_name: QueryName,
        named_datacenter: Option<&Datacenter>,
    ) -> Action {
        let Some(results) = self.results else {
            return Action::SlowPath;
        };
        // If the prepared query failed over, its instances are not in the named datacenter.
        let answering_datacenter =
            results.query.as_ref().and_then(|selected| selected.datacenter.as_ref());
        let datacenter = match answering_datacenter.or(named_datacenter) {
            Some(datacenter) if *datacenter != self.settings.datacenter => datacenter,
            _ => return self.answer_local(state, buffer, zone, query_name),
        };

        let Some(settings) = &self.settings.for_datacenter(datacenter) else {
            return self.fail(state, buffer, zone, EdeCode::NoReachableAuthority);
        };
        let zone = settings.matching_zone(zone);
        Exchange { settings, ..*self }.answer_local(state, buffer, zone, query_name)
    }

    /// Tries the failover datacenters in order. A first pass skips the datacenters whose views are
    /// stale, and a second pass includes them.
    #[cold]
    pub(super) fn fail_over(
        &self,
        state: &mut WorkerState,
        remotes: &mut RemoteStates,
        buffer: &mut [u8],
        zone: &Zone,
        query_name: QueryName,
        failover: &Failover,
    ) -> Action {
        // Only the slow path may start watching a datacenter.
        let may_start = self.results.is_some();
        let mut has_unreachable = false;
        let mut has_stale = false;
        for allows_stale in [false, true] {
            for datacenter in failover.iter() {
                let label = datacenter.as_str().as_bytes();
                let attempt = match remotes.find(label, self.settings, may_start) {
                    RemoteLookup::Found(remote)
                        if !allows_stale && remote.watched.freshness.age() > STALE_AFTER =>
                    {
                        has_stale = true;
                        continue;
                    }
                    RemoteLookup::Found(remote) => self.try_datacenter(
                        state,
                        remote,
                        buffer,
                        zone,
                        query_name,
                        Reason::Failover,
                    ),
                    // A failover list may name a datacenter that does not exist.
                    RemoteLookup::Unknown => continue,
                    RemoteLookup::ListPending => {
                        state.query.miss = Some(LookupMiss::Datacenters);
                        return Action::SlowPath;
                    }
                    RemoteLookup::Unwatched if self.results.is_none() => return Action::SlowPath,
                    RemoteLookup::Unwatched => Attempt::Unreachable,
                };
                match attempt {
                    Attempt::Done(action) => {
                        // A query that goes to the slow path has no answer yet, so it must not
                        // count as a failover.
                        let is_answered = action != Action::SlowPath;
                        state.query.failed_over = is_answered.then(|| datacenter.clone());
                        return action;
                    }
                    Attempt::Empty => {}
                    Attempt::Unreachable => has_unreachable = true,
                }
            }
        }

        // An unreachable datacenter may have instances, so a negative answer could be wrong.
        if has_unreachable {
            return self.fail(state, buffer, zone, EdeCode::NoReachableAuthority);
        }
        // The negative answer relies on the remote views too, so it is stale if any of them was.
        state.query.stale = has_stale;
        self.answer_local(state, buffer, zone, query_name)
    }

    /// Answers from the views of `remote`. `state` is that of the local datacenter. It receives the
    /// name that must still be fetched, or else the flags of the answer.
    #[inline]
    fn try_datacenter(
        &self,
        state: &mut WorkerState,
        remote: &mut RemoteState,
        buffer: &mut [u8],
        zone: &Zone,
        query_name: QueryName,
        reason: Reason,
    ) -> Attempt {
        let is_failover = reason == Reason::Failover;
        let watched = &remote.watched;
        let settings = &remote.settings;
        let remote_state = &mut remote.state;
        let datacenter = &watched.datacenter;
        let results = self.results.map(|results| results.for_datacenter(datacenter));
        // Without `allow_stale`, the views of a datacenter whose leader is unreachable would
        // yield SERVFAIL, which would end the failover. Skip that datacenter instead.
        if is_failover
            && !settings.allow_stale
            && results.is_some_and(|results| results.leader == LeaderSync::Unreachable)
        {
            return Attempt::Unreachable;
        }

        let query = buffer.get(..self.received.length).unwrap_or_default();
        remote_state.start_query(query, results);
        remote_state.query.when_empty =
            if is_failover { WhenEmpty::Defer } else { WhenEmpty::Deny };
        let exchange = Exchange { settings, freshness: &watched.freshness, results, ..*self };
        let zone = settings.matching_zone(zone);
        let action = exchange.answer_local(remote_state, buffer, zone, query_name);
        match exchange.check_misses(remote_state, buffer, action) {
            Action::FailOver => return Attempt::Empty,
            Action::SlowPath => {}
            action => {
                adopt_answer(&mut state.query, &remote_state.query);
                return Attempt::Done(action);
            }
        }

        // The remote views could not answer. Pass the missing name, if any, on to the slow path.
        let has_failed = results.is_some_and(UpstreamResults::is_unreachable);
        match remote_state.query.miss.take() {
            // Do not wait for a datacenter that is known to be down.
            Some(_) if has_failed || (is_failover && watched.is_unreachable()) => {
                Attempt::Unreachable
            }
            Some(LookupMiss::Name { key, fresh }) => {
                state.query.miss = Some(LookupMiss::Remote(RemoteName {
                    datacenter: datacenter.clone(),
                    key,
                    fresh,
                    is_failover,
                }));
                Attempt::Done(Action::SlowPath)
            }
            _ => Attempt::Done(Action::SlowPath),
        }
    }
}

/// Copies what the metrics and the slow path need to know about an answer from `remote` to `local`.
#[inline]
fn adopt_answer(local: &mut QueryState, remote: &QueryState) {
    local.stale = remote.stale;
    local.is_partial = remote.is_partial;
    local.guard = remote.guard;
    local.pending_alias = remote.pending_alias;
}

#[cfg(test)]
mod tests {
    use herald_types::Status;

    use super::{Action, QueryState, adopt_answer};
    use crate::answer::summarize;
    use crate::tests::fixture::{Fixture, meta, new_query};
    use crate::wire::encode::rtype;

    #[test]
    fn guarded_answer_of_another_datacenter_counts_as_guarded() {
        let mut remote = Fixture::new();
        remote
            .node("n1", "10.0.0.1")
            .instance("n1", "web", |service| service.meta = meta(&[("dns-min-healthy", "1")]))
            .check("n1", "alive", Some("web"), Status::Passing)
            .check("n1", "alive", Some("web"), Status::Critical);
        let answer = remote.send(&new_query("web.service.consul", "A"));
        assert_eq!(answer.answers().len(), 1);

        let mut local = QueryState::default();
        adopt_answer(&mut local, &remote.responder.state.query);

        assert!(summarize(rtype::A, &local, Action::Send(answer.bytes.len())).guarded);
    }
}
