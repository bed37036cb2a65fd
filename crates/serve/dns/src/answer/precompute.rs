//! Answers that are computed ahead of their queries, for the kernel to send.

use std::net::Ipv4Addr;
use std::time::Duration;

use super::Responder;
use super::exchange::STALE_AFTER;
pub use super::lookups::Dependencies;
use super::query_name::{DatacenterMatch, QueryName};
use crate::Freshness;
use crate::config::settings::ZoneMatch;
use crate::handler::{Action, Handler as _, ReceivedQuery, Transport};

impl Responder {
    /// Overwrites the query in `buffer[..length]` with the answer for a client on a private network.
    /// Returns its length and dependencies if it stays right for `lifetime`, provided that neither
    /// those names nor the settings change.
    ///
    /// That holds for a complete answer about an existing service or node of this datacenter, which
    /// has no alias and no extended error, and is the same for every client. Nothing holds while the tap
    /// must see each answer.
    pub fn precompute(
        &mut self,
        buffer: &mut [u8],
        length: usize,
        lifetime: Duration,
    ) -> Option<(usize, Dependencies)> {
        let received = ReceivedQuery {
            length,
            transport: Transport::Udp,
            source: (Ipv4Addr::LOCALHOST, 1).into(),
        };
        self.state.lookups = Some(Box::default());
        let action = self.handle(&received, buffer);
        let lookups = self.state.lookups.take()?;
        let (Action::Send(length), Some(_)) = (action, self.summary.qtype) else {
            return None;
        };
        let (settings, name, query) = (&*self.settings, &self.question.name, &self.state.query);
        let ZoneMatch::Catalog(zone) = settings.match_zone(name) else {
            return None;
        };
        let parsed = QueryName::parse(name, name.label_count() - zone.label_count, settings);
        let is_local_name = matches!(parsed, (QueryName::Service { .. } | QueryName::Node { .. }, datacenter) if datacenter != DatacenterMatch::Remote);
        let stays_fresh = settings.allow_stale
            && self.freshness.age().max(Freshness::RECENT) + lifetime
                <= settings.max_stale.min(STALE_AFTER);
        // No TC flag, and the RCODE NOERROR.
        let is_success = buffer[2] & 0x02 == 0 && buffer[3].trailing_zeros() >= 4;
        let is_plain =
            !(query.is_partial || query.is_filtered || query.stale || query.has_no_instance)
                && query.pending_alias.is_none()
                && query.failed_over.is_none()
                && (query.step, query.guard) == (None, None)
                && !self.tap.is_active();
        let is_known = !lookups.has_missed && !lookups.names.is_empty();
        // Without compression, owner names are copies of the question, in the client's spelling.
        (settings.compress && is_local_name && stays_fresh && is_success && is_plain && is_known)
            .then_some((length, lookups.names))
    }
}
