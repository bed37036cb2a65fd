//! Answers from a remote datacenter: names that carry its label, and local names that fail over to
//! it.
//!
//! The code for local names does the work, using that datacenter's views and settings.

use std::time::Duration;

use herald_types::{Datacenter, Failover};

use super::{Exchange, STALE_AFTER};
use crate::answer::query_name::{QueryName, datacenter_label};
use crate::answer::state::{Outcome, WhenEmpty, WorkerState};
use crate::config::settings::Zone;
use crate::handler::Reply;
use crate::upstream::remote_dc::{RemoteLookup, RemoteState, RemoteStates};
use crate::upstream::{LeaderSync, LookupMiss, RemoteName, UpstreamResults};
use crate::wire::edns::EdeCode;

/// The result of trying one datacenter's views.
enum Attempt {
    /// The answer, or [`Reply::Slow`] if the slow path must continue.
    Reply(Reply),
    /// The service has no eligible instance in that datacenter.
    Empty,
    /// The name is not in the views, and the datacenter does not respond.
    Unreachable,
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
    ) -> Reply {
        let zone_label = self.name.label_count() - zone.label_count;
        let label = datacenter_label(self.name, zone_label);
        let needs_views = matches!(
            query_name,
            QueryName::Node { .. } | QueryName::Service { .. }
        );
        // Only the slow path may start watching a datacenter, and only for a name that needs its
        // views.
        let remote = match remotes.find(label, self.settings, needs_views && self.results.is_some())
        {
            RemoteLookup::Found(remote) => Some(remote),
            RemoteLookup::Unwatched => None,
            // A name like `web.consul` most likely comes from a resolver's search list. SERVFAIL
            // would end the search, and a timeout would delay it. So while no server responds, rely
            // on the last known list of datacenters.
            RemoteLookup::Unknown | RemoteLookup::NotListed
                if query_name == QueryName::EmptyNonTerminal
                    && state.datacenters.listing_failed() =>
            {
                return self.answer_local(state, buffer, zone, QueryName::Missing);
            }
            RemoteLookup::Unknown | RemoteLookup::NotListed => {
                return self.answer_unknown_datacenter(state, buffer, zone);
            }
        };
        match (query_name, remote) {
            (QueryName::PreparedQuery { .. }, _) => {
                let datacenter = str::from_utf8(label).ok().and_then(|it| it.parse().ok());
                self.answer_prepared(state, buffer, zone, query_name, datacenter.as_ref())
            }
            // Parents of names, and other forms without catalog data, are the same in every
            // datacenter.
            _ if !needs_views => self.answer_local(state, buffer, zone, query_name),
            (_, None) if self.results.is_none() => Reply::Slow,
            (_, None) => self.fail(state, buffer, zone, EdeCode::NoReachableAuthority),
            (_, Some(remote)) => {
                match self.try_datacenter(state, remote, buffer, (zone, query_name), false) {
                    Attempt::Reply(reply) => reply,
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
    ) -> Reply {
        // A client agent must fetch the list from a server; a server knows it once its state is
        // loaded.
        let is_list_current = if state.datacenters.is_partial() {
            self.results.is_some_and(|results| results.has_datacenters)
        } else {
            self.freshness.is_loaded()
        };
        // A repeated zone comes from a search list and names no datacenter, so it needs no list.
        if is_list_current
            || self
                .settings
                .repeats_zone(self.name, self.name.label_count() - zone.label_count)
        {
            return self.answer_local(state, buffer, zone, QueryName::Missing);
        }
        if state.datacenters.is_partial() {
            state.query.miss = Some(LookupMiss::Datacenters);
        } else if self.results.is_some() {
            return self.fail(state, buffer, zone, EdeCode::NotReady);
        }
        Reply::Slow
    }

    /// Answers a prepared query of this datacenter or of `named_datacenter`. Generated names use
    /// the datacenter that has the instances.
    #[cold]
    pub(super) fn answer_prepared(
        &self,
        state: &mut WorkerState,
        buffer: &mut [u8],
        zone: &Zone,
        query_name: QueryName,
        named_datacenter: Option<&Datacenter>,
    ) -> Reply {
        let Some(results) = self.results else {
            return Reply::Slow;
        };
        // A query that failed over has its instances in another datacenter than the named one.
        let answering = results.query.as_ref().and_then(|it| it.datacenter.as_ref());
        let Some(datacenter) = answering
            .or(named_datacenter)
            .filter(|it| **it != self.settings.datacenter)
        else {
            return self.answer_local(state, buffer, zone, query_name);
        };
        let Some(settings) = &self.settings.for_datacenter(datacenter) else {
            return self.fail(state, buffer, zone, EdeCode::NoReachableAuthority);
        };
        Exchange { settings, ..*self }.answer_local(
            state,
            buffer,
            settings.matching_zone(zone),
            query_name,
        )
    }

    /// Tries the failover datacenters in order. A first pass skips the datacenters whose views are
    /// stale, and a second pass includes them.
    #[cold]
    pub(super) fn fail_over(
        &self,
        state: &mut WorkerState,
        remotes: &mut RemoteStates,
        buffer: &mut [u8],
        (zone, query_name): (&Zone, QueryName),
        failover: &Failover,
    ) -> Reply {
        let (mut has_unreachable, mut has_stale) = (false, false);
        let rounds = [false, true].into_iter();
        for (allows_stale, datacenter) in
            rounds.flat_map(|stale| failover.iter().map(move |it| (stale, it)))
        {
            let label = datacenter.as_str().as_bytes();
            let attempt = match remotes.find(label, self.settings, self.results.is_some()) {
                RemoteLookup::Found(remote)
                    if !allows_stale && remote.watched.freshness.age() > STALE_AFTER =>
                {
                    has_stale = true;
                    continue;
                }
                RemoteLookup::Found(remote) => {
                    self.try_datacenter(state, remote, buffer, (zone, query_name), true)
                }
                // A failover list may name a datacenter that does not exist.
                RemoteLookup::Unknown => continue,
                RemoteLookup::NotListed => {
                    state.query.miss = Some(LookupMiss::Datacenters);
                    return Reply::Slow;
                }
                RemoteLookup::Unwatched if self.results.is_none() => return Reply::Slow,
                RemoteLookup::Unwatched => Attempt::Unreachable,
            };
            match attempt {
                Attempt::Reply(reply) => {
                    // `Slow` is not an answer yet, so it must not count as a failover.
                    state.query.failed_over = (reply != Reply::Slow).then(|| datacenter.clone());
                    return reply;
                }
                Attempt::Empty => {}
                Attempt::Unreachable => has_unreachable = true,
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

    /// Answers from the views of `remote`. Misses and the flags for metrics are copied to `state`.
    #[inline]
    fn try_datacenter(
        &self,
        state: &mut WorkerState,
        remote: &mut RemoteState,
        buffer: &mut [u8],
        (zone, query_name): (&Zone, QueryName),
        is_failover: bool,
    ) -> Attempt {
        let RemoteState {
            watched,
            settings,
            state: remote_state,
        } = remote;
        let results = self
            .results
            .map(|results| results.for_datacenter(&watched.datacenter));
        // Its views are unusable without its leader, and their SERVFAIL would end the failover.
        if is_failover
            && !settings.allow_stale
            && results.is_some_and(|it| it.leader == LeaderSync::Unreachable)
        {
            return Attempt::Unreachable;
        }
        remote_state.start_query(
            buffer.get(..self.received.length).unwrap_or_default(),
            results,
        );
        remote_state.query.when_empty = if is_failover {
            WhenEmpty::Defer
        } else {
            WhenEmpty::Deny
        };
        let exchange = Exchange {
            settings,
            freshness: &watched.freshness,
            results,
            ..*self
        };
        let reply = exchange.answer_local(
            remote_state,
            buffer,
            settings.matching_zone(zone),
            query_name,
        );
        let reply = exchange.check_misses(remote_state, buffer, reply);
        if reply != Reply::Slow {
            (state.query.stale, state.query.is_partial) =
                (remote_state.query.stale, remote_state.query.is_partial);
            state.query.pending_alias = remote_state.query.pending_alias;
            return Attempt::Reply(reply);
        }
        let has_failed = results.is_some_and(UpstreamResults::is_unreachable);
        match remote_state.query.miss.take() {
            // Do not wait for a datacenter that is known to be down.
            Some(_) if has_failed || (is_failover && watched.is_unreachable()) => {
                Attempt::Unreachable
            }
            Some(LookupMiss::Name { key, fresh }) => {
                state.query.miss = Some(LookupMiss::Remote(RemoteName {
                    datacenter: watched.datacenter.clone(),
                    key,
                    fresh,
                    is_failover,
                }));
                Attempt::Reply(reply)
            }
            None if matches!(remote_state.query.when_empty, WhenEmpty::Deferred(_)) => {
                Attempt::Empty
            }
            _ => Attempt::Reply(reply),
        }
    }

    /// Answers SERVFAIL. Whether the name exists is unknown, and resolvers would cache a false
    /// NXDOMAIN.
    fn fail(
        &self,
        state: &mut WorkerState,
        buffer: &mut [u8],
        zone: &Zone,
        code: EdeCode,
    ) -> Reply {
        self.finish(
            state,
            &mut self.message(buffer, zone),
            Outcome::failed(code),
            Duration::ZERO,
        )
    }
}
