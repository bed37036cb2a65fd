//! Admission rules of the WAN pool.

use crate::gossip::tags::Server;
use crate::types::MemberStatus;

use super::{Admission, Candidate, Refusal};

/// The rules of a WAN pool: all live members are servers.
///
/// Of whatever kind: nothing is replicated between datacenters.
#[derive(Clone, Copy, Debug)]
pub struct Wan;

impl Admission for Wan {
    fn may_enter(&self, candidate: &Candidate<'_>) -> Result<(), Refusal> {
        let (name, tags) = (candidate.name, candidate.tags);
        let server = Server::read(name, candidate.address.ip(), tags, MemberStatus::None);
        if candidate.is_present() && server.is_none() {
            return Err(Refusal(format!("Member '{name}' is not a server")));
        }
        Ok(())
    }
}
