//! Responses without records.

use std::time::Duration;

use super::exchange::Exchange;
use super::state::{Outcome, WorkerState};
use crate::config::settings::Zone;
use crate::handler::Action;
use crate::wire::edns::EdeCode;
use crate::wire::encode::{Rcode, ResponseHeader};

/// Returns the header of a response that rejects a query.
pub(super) fn error_header(rcode: Rcode) -> ResponseHeader {
    ResponseHeader { rcode, authoritative: false, truncated: false }
}

impl Exchange<'_> {
    /// Answers SERVFAIL. This is for queries where it is unknown whether the name exists, because
    /// resolvers would cache a false NXDOMAIN.
    pub(super) fn fail(
        &self,
        state: &mut WorkerState,
        buffer: &mut [u8],
        zone: &Zone,
        code: EdeCode,
    ) -> Action {
        let mut message = self.message(buffer, zone);
        self.finish(state, &mut message, Outcome::failed(code), Duration::ZERO)
    }

    /// Answers with the error `rcode` and no records.
    pub(super) fn reject(&self, buffer: &mut [u8], rcode: Rcode) -> Action {
        let mut message = self.message(buffer, self.settings.primary());
        Action::Send(message.finish(error_header(rcode), self.edns, &[]))
    }
}
