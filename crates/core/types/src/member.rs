//! Members of the gossip pool, as the API shows them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

/// The status of a member of the gossip pool. The discriminants are the values used in the API.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, strum::EnumString, strum::FromRepr, strum::IntoStaticStr,
)]
#[strum(serialize_all = "lowercase")]
pub enum MemberStatus {
    /// Unknown.
    None = 0,
    /// Responds to probes.
    Alive = 1,
    /// Has announced that it is leaving.
    Leaving = 2,
    /// Has left.
    Left = 3,
    /// Does not respond to probes.
    Failed = 4,
}

impl MemberStatus {
    /// Returns the name that `herald members` shows.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// One member of a gossip pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Node name.
    pub name: String,
    /// Gossip address.
    pub address: IpAddr,
    /// Gossip port.
    pub port: u16,
    /// The member's tags, such as role, datacenter and build. Shared by all published member lists.
    pub tags: Arc<BTreeMap<String, String>>,
    /// Status.
    pub status: MemberStatus,
    /// The minimum, maximum and current protocol version of memberlist, then the same three for
    /// serf.
    pub versions: [u8; 6],
}
