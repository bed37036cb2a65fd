//! Answers that are computed ahead of their queries, for the kernel to send.

use std::net::Ipv4Addr;
use std::time::Duration;

use super::Responder;
use super::dispatch::RCODE_MASK;
use super::exchange::STALE_AFTER;
pub use super::lookups::Dependencies;
use super::query_name::{DatacenterMatch, QueryName};
use crate::Freshness;
use crate::config::settings::ZoneMatch;
use crate::handler::{Action, Handler as _, ReceivedQuery, Transport};
use crate::wire::encode::Rcode;

/// The TC flag, in the third byte of a message.
const TRUNCATED: u8 = 0x02;

impl Responder {
    /// Overwrites the query in `buffer[..length]` with the answer for a client on a private
    /// network. If the answer can be reused for `lifetime`, returns its length and the names that
    /// it depends on. It is valid only as long as neither those names nor the settings change.
    ///
    /// An answer can be reused if it is about an existing service or node of this datacenter, is
    /// complete, has no unresolved alias and no extended error, and is the same for every client.
    /// No answer qualifies while the tap is active, because the tap must see each answer.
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
        let Action::Send(answer_length) = action else {
            return None;
        };

        let has_question = self.summary.qtype.is_some();
        let all_names_exist = !lookups.has_missed && !lookups.names.is_empty();
        let is_reusable = has_question
            // Without compression, each owner name is a copy of the question in one client's letter
            // case, which would be wrong for another client.
            && self.settings.compress
            && self.is_local_service_or_node()
            && self.stays_fresh(lifetime)
            && is_complete_success(buffer)
            && self.is_plain_answer()
            && !self.tap.is_active()
            && all_names_exist;
        is_reusable.then_some((answer_length, lookups.names))
    }

    /// Returns whether the last query was for a service or node of this datacenter.
    fn is_local_service_or_node(&self) -> bool {
        let name = &self.question.name;
        let ZoneMatch::Catalog(zone) = self.settings.match_zone(name) else {
            return false;
        };
        let zone_start = name.label_count() - zone.label_count;
        let (query_name, datacenter) = QueryName::parse(name, zone_start, &self.settings);
        matches!(query_name, QueryName::Service(_) | QueryName::Node { .. })
            && datacenter != DatacenterMatch::Remote
    }

    /// Returns whether the catalog will still be fresh after `lifetime`, even without any further
    /// contact with the leader.
    fn stays_fresh(&self, lifetime: Duration) -> bool {
        let max_age = self.settings.max_stale.min(STALE_AFTER);
        // The age may jump to `RECENT` without invalidating any answer, so assume at least that.
        self.settings.allow_stale
            && self.freshness.age().max(Freshness::RECENT) + lifetime <= max_age
    }

    /// Returns whether the last answer has no extended error, and involves no unresolved alias,
    /// failover or routing.
    fn is_plain_answer(&self) -> bool {
        let query = &self.state.query;
        !(query.is_partial || query.is_filtered || query.stale || query.has_no_instance)
            && query.pending_alias.is_none()
            && query.failed_over.is_none()
            && query.step.is_none()
            && query.guard.is_none()
    }
}

/// Returns whether `answer` has the RCODE NOERROR and is not truncated.
fn is_complete_success(answer: &[u8]) -> bool {
    answer[2] & TRUNCATED == 0 && answer[3] & RCODE_MASK == Rcode::NoError as u8
}
