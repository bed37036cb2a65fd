//! Picks the queries that the recursors answer or complete.

use super::Exchange;
use crate::dns::encode::{Rcode, rtype};
use crate::dns::handler::Reply;
use crate::dns::question::{HEADER_OCTETS, QUESTION_TAIL_OCTETS};

impl Exchange<'_> {
    /// Leaves a name that herald does not have to the recursors, if there are any.
    pub(super) fn forward(&self, buffer: &mut [u8]) -> Reply {
        if self.settings.has_recursors() && !matches!(self.query.qtype, rtype::AXFR | rtype::IXFR) {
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
