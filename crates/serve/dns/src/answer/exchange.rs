//! One query and the limits of its reply, with the steps that start and finish that reply.

use std::time::Duration;

use super::state::{ClientKind, Context, Outcome, WorkerState};
use crate::config::settings::{Settings, Zone};
use crate::handler::{Action, ReceivedQuery, Transport};
use crate::upstream::UpstreamResults;
use crate::upstream::freshness::Freshness;
use crate::wire::edns::{EdeCode, EdeText, Edns};
use crate::wire::encode::{Rcode, ResponseHeader};
use crate::wire::message::Message;
use crate::wire::name::Name;
use crate::wire::question::Query;

/// Time without leader contact after which answers are marked as stale.
pub(super) const STALE_AFTER: Duration = Duration::from_secs(5);

/// Maximum number of instances that a worker scans for one answer, at about 20 per microsecond.
/// Longer scans go to the slow path, so that no name delays the others.
const MAX_SCAN: usize = 512;

/// A well-formed query that is being answered.
pub(super) struct Exchange<'a> {
    pub(super) settings: &'a Settings,
    pub(super) freshness: &'a Freshness,
    pub(super) name: &'a Name,
    pub(super) edns: Option<&'a Edns>,
    pub(super) query: Query,
    pub(super) received: &'a ReceivedQuery,
    /// Maximum size of the reply.
    pub(super) max_bytes: usize,
    /// The upstream results on the slow path, or `None` on a worker.
    pub(super) results: Option<&'a UpstreamResults>,
}

impl Exchange<'_> {
    pub(super) fn context(&self) -> Context<'_> {
        let client = match (self.received.transport, self.edns) {
            (Transport::Tcp, _) => ClientKind::Tcp,
            (Transport::Udp, None) => ClientKind::Plain,
            (Transport::Udp, Some(edns)) => ClientKind::Edns(edns.size),
        };
        Context {
            settings: self.settings,
            qtype: self.query.qtype,
            client,
            origin: (&self.received.source, self.edns),
            // A TCP client, or one that advertises an EDNS size, however small, expects as many
            // records as fit.
            max_answers: if client == ClientKind::Plain {
                self.settings.udp_answer_limit
            } else {
                usize::MAX
            },
            // Only a worker limits its scans: on the slow path a long one delays no other query.
            max_scan: self.results.map_or(MAX_SCAN, |_| usize::MAX),
        }
    }

    /// Starts the reply in `buffer`, directly after the question.
    pub(super) fn message<'b>(&'b self, buffer: &'b mut [u8], zone: &'b Zone) -> Message<'b> {
        let end = self.query.end;
        let max_bytes = self.max_bytes;
        Message::new(buffer, self.settings, zone, end, max_bytes, self.edns)
    }

    /// Writes the header and the extended errors for `outcome`, and returns the action that sends
    /// the answer. `age` is the time since the last contact with the leader.
    pub(super) fn finish(
        &self,
        state: &mut WorkerState,
        message: &mut Message<'_>,
        outcome: Outcome,
        age: Duration,
    ) -> Action {
        state.query.stale |= age > STALE_AFTER;
        let stale_code = state.query.stale.then_some(match outcome.rcode {
            Rcode::NxDomain => EdeCode::StaleNxdomain,
            _ => EdeCode::StaleAnswer,
        });
        let header = ResponseHeader {
            rcode: outcome.rcode,
            authoritative: true,
            truncated: outcome.truncated,
        };
        let edns = self.edns;
        // RFC 8914 has no code for an answer that omits or adds instances, so it gets "Other" with a text.
        let (coverage, guard) = (state.query.coverage, state.query.guard);
        let partial_code = (coverage.is_some() || guard.is_some()).then_some(EdeCode::Other);
        let prohibited = state.query.is_filtered.then_some(EdeCode::Prohibited);
        let errors = [stale_code, prohibited.or(outcome.error).or(partial_code)];
        // Extended errors travel in the OPT record, which only an EDNS client gets.
        let length = if edns.is_none() || errors == [None, None] {
            message.finish(header, edns, &[])
        } else {
            let detail = || match (guard, coverage) {
                (Some(guard), _) => EdeText::new(format_args!("guard: {guard}")),
                (_, Some(coverage)) => EdeText::new(format_args!("{coverage}")),
                _ => EdeText::new(format_args!("{}", state.query.exclusions)),
            };
            let text = |code| (code == EdeCode::Other).then(detail);
            message.finish(header, edns, &errors.map(|code| Some((code?, text(code?)))))
        };
        Action::Send(length)
    }

    /// Finishes an answer that depends on the client's subnet, so that resolvers cache it for that subnet only.
    #[cold]
    pub(super) fn finish_scoped(
        &self,
        state: &mut WorkerState,
        message: &mut Message<'_>,
        outcome: Outcome,
        age: Duration,
    ) -> Action {
        let edns = self.edns.copied().map(Edns::scoped);
        Exchange { edns: edns.as_ref(), ..*self }.finish(state, message, outcome, age)
    }
}
