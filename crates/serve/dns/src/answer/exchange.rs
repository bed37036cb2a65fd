//! One query and the limits of its reply, with the steps that start and finish that reply.

use std::time::Duration;

use super::state::{ClientKind, Context, Outcome, QueryState, WorkerState};
use crate::config::settings::{Settings, Zone};
use crate::handler::{Action, ReceivedQuery, Transport};
use crate::upstream::UpstreamResults;
use crate::upstream::freshness::Freshness;
use crate::wire::edns::{EdeCode, EdeText, Edns, ExtendedError};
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
    /// Returns the settings and limits that apply to the records of this query.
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
            source: &self.received.source,
            edns: self.edns,
            // A TCP client, or one that advertises an EDNS size, however small, expects as many
            // records as fit.
            max_answers: if client == ClientKind::Plain {
                self.settings.udp_answer_limit
            } else {
                usize::MAX
            },
            // Only a worker limits its scans: on the slow path a long one delays no other query.
            max_scan: if self.results.is_none() { MAX_SCAN } else { usize::MAX },
        }
    }

    /// Starts the reply in `buffer`, directly after the question.
    pub(super) fn message<'b>(&'b self, buffer: &'b mut [u8], zone: &'b Zone) -> Message<'b> {
        Message::new(buffer, self.settings, zone, self.query.end, self.max_bytes, self.edns)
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
        let header = ResponseHeader {
            rcode: outcome.rcode,
            authoritative: true,
            truncated: outcome.truncated,
        };
        let codes = error_codes(&state.query, outcome);

        // Extended errors travel in the OPT record, which only an EDNS client gets.
        let length = if self.edns.is_none() || codes == [None, None] {
            message.finish(header, self.edns, &[])
        } else {
            let with_text = |code| ExtendedError { code, text: error_text(code, &state.query) };
            let errors = codes.map(|code| code.map(with_text));
            message.finish(header, self.edns, &errors)
        };
        Action::Send(length)
    }

    /// Finishes an answer that depends on the client's subnet, so that resolvers cache it for that
    /// subnet only.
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

/// Returns the extended errors of an answer. The first is set if the answer is stale, and the
/// second if there is something to report about its content.
#[inline]
fn error_codes(query: &QueryState, outcome: Outcome) -> [Option<EdeCode>; 2] {
    let staleness = match outcome.rcode {
        _ if !query.stale => None,
        Rcode::NxDomain => Some(EdeCode::StaleNxdomain),
        _ => Some(EdeCode::StaleAnswer),
    };
    let content = if query.is_filtered {
        Some(EdeCode::Prohibited)
    } else if outcome.error.is_some() {
        outcome.error
    } else if query.coverage.is_some() || query.guard.is_some() {
        // RFC 8914 has no code for an answer that omits or adds instances.
        Some(EdeCode::Other)
    } else {
        None
    };
    [staleness, content]
}

/// Returns the text of an extended error. Only [`EdeCode::Other`] has one.
fn error_text(code: EdeCode, query: &QueryState) -> Option<EdeText> {
    if code != EdeCode::Other {
        return None;
    }
    let text = if let Some(guard) = query.guard {
        EdeText::new(format_args!("guard: {guard}"))
    } else if let Some(coverage) = query.coverage {
        EdeText::new(format_args!("{coverage}"))
    } else {
        EdeText::new(format_args!("{}", query.exclusions))
    };
    Some(text)
}
