//! Picks the queries that the recursors answer or complete, and those of secondary name servers.

use super::Exchange;
use crate::dns::encode::{Rcode, rtype};
use crate::dns::handler::Reply;
use crate::dns::question::{HEADER_OCTETS, QUESTION_TAIL_OCTETS};
use crate::dns::settings::Home;
use crate::dns::tools::Tools;

impl Exchange<'_> {
    /// Whether this server transfers the zone that is asked for. It answers SOA as any agent does until a
    /// leader has published the zone.
    #[cold]
    pub(super) fn is_for_primary(&self, tools: &Tools, home: Home<'_>) -> bool {
        let zone = self.settings.primary();
        let is_published = || tools.catalog.peek(|state| state.zone.version().is_some());
        self.settings.transferred().is_some()
            && matches!(home, Home::Catalog(_))
            && self.name.suffix(0) == &*zone.wire
            && tools.catalog.is_whole()
            && (self.query.qtype != rtype::SOA || is_published())
    }

    /// Leaves a name that herald does not have to the recursors, if there are any.
    pub(super) fn forward(&self, buffer: &mut [u8]) -> Reply {
        if self.settings.has_recursors() {
            return Reply::Forward;
        }
        self.refuse(buffer, Rcode::Refused)
    }

    /// Offers an answer to the recursors if it gives a CNAME in place of an address.
    pub(super) fn offer_alias(&self, buffer: &[u8], reply: Reply) -> Reply {
        let (Reply::Send(octets), rtype::A | rtype::AAAA) = (reply, self.query.qtype) else {
            return reply;
        };
        let records = buffer.get(self.query.end..octets).unwrap_or_default();
        // The first record's owner is the question's name, as a pointer or spelled out.
        let owner_octets = match records.first() {
            Some(0xc0..) => 2,
            _ => self.query.end - HEADER_OCTETS - QUESTION_TAIL_OCTETS,
        };
        let first_type = records.get(owner_octets..).and_then(<[u8]>::first_chunk);
        match (octets.try_into(), self.octets_max.try_into()) {
            (Ok(octets), Ok(octets_max)) if first_type == Some(&rtype::CNAME.to_be_bytes()) => {
                Reply::Alias { octets, octets_max }
            }
            _ => reply,
        }
    }
}
