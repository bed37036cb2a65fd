//! Answers from a remote datacenter: its own names, and local names that fail over to it.
//!
//! The code for local names does the work, using that datacenter's views and settings.

use std::time::Duration;

use herald_types::Datacenter;

use super::{Exchange, STALE_AFTER};
use crate::answer::subject::{Subject, datacenter_label};
use crate::answer::tools::{Tools, Verdict, WhenEmpty};
use crate::config::settings::Zone;
use crate::handler::Reply;
use crate::upstream::foreign::{Lookup, Site, Sites};
use crate::upstream::{ForeignName, Leader, LookupMiss, UpstreamFacts};
use crate::wire::edns::Code;

/// The result of trying one datacenter's views.
enum Attempt {
    /// The answer, or [`Reply::Slow`] if the slow path must continue.
    Reply(Reply),
    /// The service has no eligible instance there.
    Empty,
    /// The name is not in the views, and the datacenter does not respond.
    Unreachable,
}

impl Exchange<'_> {
    /// Answers a name that carries the label of another datacenter.
    pub(super) fn answer_elsewhere(
        &self,
        tools: &mut Tools,
        sites: &mut Sites,
        buffer: &mut [u8],
        zone: &Zone,
        subject: Subject,
    ) -> Reply {
        let zone_label = self.name.labels() - zone.labels;
        let label = datacenter_label(self.name, zone_label);
        let needs_views = matches!(subject, Subject::Node { .. } | Subject::Service { .. });
        let site = match sites.find(label, self.settings, needs_views && self.known.is_some()) {
            Lookup::Site(site) => Some(site),
            Lookup::Unfollowed => None,
            // `web.consul` most likely comes from a search list. SERVFAIL would end the search and
            // a timeout would delay it, so rely on the last known list while no server responds.
            Lookup::Unknown | Lookup::Unlisted
                if subject == Subject::Empty && tools.datacenters.listing_failed() =>
            {
                return self.answer_here(tools, buffer, zone, Subject::Missing);
            }
            Lookup::Unknown | Lookup::Unlisted => return self.answer_unknown(tools, buffer, zone),
        };
        match (subject, site) {
            (Subject::Query { .. }, _) => {
                let datacenter = str::from_utf8(label).ok().and_then(|it| it.parse().ok());
                self.answer_query(tools, buffer, zone, subject, datacenter.as_ref())
            }
            _ if !needs_views => self.answer_here(tools, buffer, zone, subject),
            (_, None) if self.known.is_none() => Reply::Slow,
            (_, None) => self.fail(tools, buffer, zone, Code::NoReachableAuthority),
            (_, Some(site)) => match self.attempt(tools, site, buffer, (zone, subject), false) {
                Attempt::Reply(reply) => reply,
                _ => self.fail(tools, buffer, zone, Code::NoReachableAuthority),
            },
        }
    }

    /// Answers a name whose datacenter is not in the list. That is NXDOMAIN, once the list is known
    /// to be current.
    #[cold]
    fn answer_unknown(&self, tools: &mut Tools, buffer: &mut [u8], zone: &Zone) -> Reply {
        let is_sure = if tools.datacenters.is_partial() {
            self.known.is_some_and(|known| known.has_datacenters)
        } else {
            self.freshness.is_loaded()
        };
        if is_sure
            || self
                .settings
                .is_doubled(self.name, self.name.labels() - zone.labels)
        {
            return self.answer_here(tools, buffer, zone, Subject::Missing);
        }
        if tools.datacenters.is_partial() {
            tools.lack = Some(LookupMiss::Datacenters);
        } else if self.known.is_some() {
            return self.fail(tools, buffer, zone, Code::NotReady);
        }
        Reply::Slow
    }

    /// Answers a prepared query of this datacenter or the `named` one. Generated names use the
    /// datacenter that has the instances.
    #[cold]
    pub(super) fn answer_query(
        &self,
        tools: &mut Tools,
        buffer: &mut [u8],
        zone: &Zone,
        subject: Subject,
        named: Option<&Datacenter>,
    ) -> Reply {
        let Some(known) = self.known else {
            return Reply::Slow;
        };
        let answering = known.query.as_ref().and_then(|it| it.datacenter.as_ref());
        let Some(datacenter) = answering
            .or(named)
            .filter(|it| **it != self.settings.datacenter)
        else {
            return self.answer_here(tools, buffer, zone, subject);
        };
        let Some(settings) = &self.settings.of_datacenter(datacenter) else {
            return self.fail(tools, buffer, zone, Code::NoReachableAuthority);
        };
        Exchange { settings, ..*self }.answer_here(tools, buffer, settings.same_zone(zone), subject)
    }

    /// Tries the failover datacenters in order, if the name was deferred. Stale views are used only
    /// after all fresh ones.
    #[cold]
    pub(super) fn fail_over(
        &self,
        tools: &mut Tools,
        sites: &mut Sites,
        buffer: &mut [u8],
        zone: &Zone,
        subject: Subject,
    ) -> Reply {
        let WhenEmpty::Passed(Some(failover)) = std::mem::take(&mut tools.when_empty) else {
            return Reply::Slow;
        };
        let (mut is_unknown, mut is_old) = (false, false);
        let rounds = [false, true].into_iter();
        for (takes_old, datacenter) in
            rounds.flat_map(|old| failover.iter().map(move |it| (old, it)))
        {
            let label = datacenter.as_str().as_bytes();
            let attempt = match sites.find(label, self.settings, self.known.is_some()) {
                Lookup::Site(site) if !takes_old && site.followed.freshness.age() > STALE_AFTER => {
                    is_old = true;
                    continue;
                }
                Lookup::Site(site) => self.attempt(tools, site, buffer, (zone, subject), true),
                Lookup::Unknown => continue,
                Lookup::Unlisted => {
                    tools.lack = Some(LookupMiss::Datacenters);
                    return Reply::Slow;
                }
                Lookup::Unfollowed if self.known.is_none() => return Reply::Slow,
                Lookup::Unfollowed => Attempt::Unreachable,
            };
            match attempt {
                Attempt::Reply(reply) => {
                    tools.failed_over = (reply != Reply::Slow).then(|| datacenter.clone());
                    return reply;
                }
                Attempt::Empty => {}
                Attempt::Unreachable => is_unknown = true,
            }
        }
        // An unreachable datacenter may have instances, so a negative answer could be wrong.
        if is_unknown {
            return self.fail(tools, buffer, zone, Code::NoReachableAuthority);
        }
        tools.stale = is_old;
        self.answer_here(tools, buffer, zone, subject)
    }

    /// Answers from the views of `remote`. Misses and the flags for metrics are copied to `state`.
    #[inline]
    fn attempt(
        &self,
        tools: &mut Tools,
        site: &mut Site,
        buffer: &mut [u8],
        (zone, subject): (&Zone, Subject),
        is_failover: bool,
    ) -> Attempt {
        let Site {
            followed,
            settings,
            tools: there,
        } = site;
        let known = self.known.map(|known| known.of(&followed.datacenter));
        // Its views are unusable without its leader, and their SERVFAIL would end the failover.
        if is_failover && !settings.allow_stale && known.is_some_and(|it| it.leader == Leader::Lost)
        {
            return Attempt::Unreachable;
        }
        there.begin(
            buffer.get(..self.received.length).unwrap_or_default(),
            known,
        );
        there.when_empty = if is_failover {
            WhenEmpty::PassOn
        } else {
            WhenEmpty::Deny
        };
        let exchange = Exchange {
            settings,
            freshness: &followed.freshness,
            known,
            ..*self
        };
        let reply = exchange.answer_here(there, buffer, settings.same_zone(zone), subject);
        let reply = exchange.complete(there, buffer, reply);
        if reply != Reply::Slow {
            (tools.stale, tools.is_partial) = (there.stale, there.is_partial);
            tools.open_alias = there.open_alias;
            return Attempt::Reply(reply);
        }
        let is_lost = known.is_some_and(UpstreamFacts::is_lost);
        match there.lack.take() {
            Some(_) if is_lost || (is_failover && followed.is_unreachable()) => {
                Attempt::Unreachable
            }
            Some(LookupMiss::Name { wanted, fresh }) => {
                tools.lack = Some(LookupMiss::Foreign(ForeignName {
                    datacenter: followed.datacenter.clone(),
                    wanted,
                    fresh,
                    is_failover,
                }));
                Attempt::Reply(reply)
            }
            None if matches!(there.when_empty, WhenEmpty::Passed(_)) => Attempt::Empty,
            _ => Attempt::Reply(reply),
        }
    }

    /// Answers SERVFAIL. Whether the name exists is unknown, and resolvers would cache a false
    /// NXDOMAIN.
    fn fail(&self, tools: &mut Tools, buffer: &mut [u8], zone: &Zone, code: Code) -> Reply {
        self.conclude(
            tools,
            &mut self.message(buffer, zone),
            Verdict::failed(code),
            Duration::ZERO,
        )
    }
}
