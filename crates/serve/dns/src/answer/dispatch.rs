//! Decides which queries go to the recursors, which answers end in a CNAME that the slow path (the
//! tasks that may wait for I/O) must follow, and which queries are requests of secondary name
//! servers.

use super::exchange::Exchange;
use crate::answer::state::{PendingAlias, WorkerState};
use crate::config::settings::ZoneMatch;
use crate::handler::Action;
use crate::wire::encode::{Rcode, rtype};

/// The RD flag, in the third byte of a message.
const RECURSION_DESIRED: u8 = 0x01;
/// The RA flag, in the fourth byte of a message.
const RECURSION_AVAILABLE: u8 = 0x80;
/// Mask of the RCODE, in the fourth byte of a message.
pub(super) const RCODE_MASK: u8 = 0x0f;

/// Clears RA in the answer to a client that may not use the recursors.
#[cold]
pub(super) fn deny_recursion(buffer: &mut [u8], action: Action) {
    if matches!(action, Action::Send(_))
        && let Some(flags) = buffer.get_mut(3)
    {
        *flags &= !RECURSION_AVAILABLE;
    }
}

impl Exchange<'_> {
    /// Returns whether the query is for the apex of the zone in the `domain` setting, and this
    /// agent is a server that can transfer that zone to secondaries. If so, the query goes to the
    /// `Primary`. Until the Raft leader has published a first version of the zone, this returns
    /// false for SOA queries, which are then answered as on any other agent.
    #[cold]
    pub(super) fn is_for_primary(&self, state: &WorkerState, zone_match: ZoneMatch<'_>) -> bool {
        let is_published = || state.catalog.peek(|replicated| replicated.zone.version().is_some());
        self.settings.transfer_settings().is_some()
            && matches!(zone_match, ZoneMatch::Catalog(_))
            && self.name.suffix(0) == &*self.settings.primary().wire
            && state.catalog.is_complete()
            && (self.query.qtype != rtype::SOA || is_published())
    }

    /// Returns whether there are recursors and this client may use them.
    #[inline]
    pub(super) fn may_recurse(&self) -> bool {
        self.settings.recurses_for(self.received.source.ip())
    }

    /// Forwards an external name to the recursors, or answers REFUSED if the client may not use
    /// them.
    pub(super) fn forward(&self, buffer: &mut [u8]) -> Action {
        if self.may_recurse() {
            return Action::Forward;
        }
        self.reject(buffer, Rcode::Refused)
    }

    /// Passes an answer that ends in an alias to the slow path, if `target` can be resolved there.
    #[cold]
    pub(super) fn dispatch_alias(
        &self,
        buffer: &[u8],
        action: Action,
        target: PendingAlias,
    ) -> Action {
        let Action::Send(length) = action else {
            return action;
        };
        let [_, _, third_byte, fourth_byte, ..] = buffer else {
            return action;
        };

        // An external target needs the recursors, which the client must both request (RD) and be
        // allowed to use.
        let is_resolvable = target == PendingAlias::Internal
            || (third_byte & RECURSION_DESIRED != 0 && self.may_recurse());
        // SERVFAIL may have replaced the answer since the alias was written.
        let is_noerror = fourth_byte & RCODE_MASK == Rcode::NoError as u8;

        if is_resolvable
            && is_noerror
            && let Ok(length) = u16::try_from(length)
            && let Ok(max_bytes) = u16::try_from(self.max_bytes)
        {
            return Action::Alias { length, max_bytes, has_edns: self.edns.is_some() };
        }
        action
    }
}
