//! Parses the tags of a server.

use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;

use herald_types::{Build, Datacenter, Member, MemberStatus, NodeId};

use super::{HERALD_IMPL_PREFIX, LEFT_OUT, Role, tag_value};
use crate::node::Tags;

/// A member of a LAN or WAN pool that is usable as a server.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "each is a tag of its own")]
pub struct Server {
    /// The name in the pool. In the WAN pool it ends with the datacenter.
    pub name: String,
    /// The node ID, if advertised.
    pub id: Option<NodeId>,
    /// Its datacenter.
    pub datacenter: Datacenter,
    /// The RPC address for agents and other servers.
    pub address: SocketAddr,
    /// The WAN gossip port, if advertised.
    pub wan_join_port: Option<u16>,
    /// Whether the server may elect itself leader.
    pub bootstrap: bool,
    /// Number of servers to wait for before the first election; 0 for none.
    pub expect: u32,
    /// The Consul release whose features the server claims to have.
    pub build: Build,
    /// The version of the protocol between agents and servers. Versions below 2 are obsolete.
    pub protocol: u32,
    /// The Raft protocol version, or 0 if not advertised.
    pub raft_version: u32,
    /// Whether the server is a non-voting read replica.
    pub read_replica: bool,
    /// Whether the RPC port accepts TLS.
    pub tls: bool,
    /// The implementation, such as `herald/0.1.0`; empty if not advertised.
    pub implementation: String,
    /// The number of the newest kind of Raft command that the server can apply, if advertised.
    pub max_command_kind: Option<u16>,
    /// Whether the member is alive, but was left out when the cluster was recovered from
    /// `peers.json`.
    pub is_left_out: bool,
    /// The member's status. A server that a recovery has left out counts as failed.
    pub status: MemberStatus,
}

impl Server {
    /// Parses a member's tags. Returns `None` if it is not a server or a tag is malformed.
    ///
    /// The role, port, protocol version, release and datacenter are required. Any numeric tag that
    /// is present must parse.
    pub fn from_member(member: &Member) -> Option<Self> {
        Self::parse(&member.name, member.address, &member.tags, member.status)
    }

    /// Like [`Server::from_member`], for a node that is not a member yet.
    pub fn parse(name: &str, ip: IpAddr, tags: &Tags, status: MemberStatus) -> Option<Self> {
        if Role::from_tags(tags) != Role::Server || !extra_tags_are_valid(tags) {
            return None;
        }
        let port: NonZeroU16 = tag_value(tags, "port").parse().ok()?;
        // A server that a recovery has left out still gossips, but its data has been superseded.
        // It is reported as failed below, so that nobody uses it as a server.
        let is_left_out = status == MemberStatus::Alive && tags.contains_key(LEFT_OUT);
        Some(Self {
            name: name.to_owned(),
            id: tag_value(tags, "id").parse().ok(),
            datacenter: tag_value(tags, "dc").parse().ok()?,
            address: SocketAddr::new(ip, port.get()),
            wan_join_port: parse_optional(tags, "wan_join_port")?,
            bootstrap: tags.contains_key("bootstrap"),
            expect: parse_optional(tags, "expect")?.unwrap_or(0),
            build: Build::find(tag_value(tags, "build"))?,
            protocol: tag_value(tags, "vsn").parse().ok()?,
            raft_version: parse_optional(tags, "raft_vsn")?.unwrap_or(0),
            read_replica: tags.contains_key("nonvoter") || tags.contains_key("read_replica"),
            tls: tags.contains_key("use_tls"),
            implementation: tag_value(tags, "impl").to_owned(),
            max_command_kind: parse_optional(tags, "cmd")?,
            is_left_out,
            status: if is_left_out { MemberStatus::Failed } else { status },
        })
    }

    /// Whether the server runs herald. A herald server does not treat a server of another
    /// implementation as a peer: it does not replicate to it, add it to the catalog or call it.
    pub fn is_herald(&self) -> bool {
        self.implementation.starts_with(HERALD_IMPL_PREFIX)
    }

    /// Returns the node name: the name in the pool without its datacenter suffix, if any.
    pub fn node(&self) -> &str {
        if let Some(prefix) = self.name.strip_suffix(self.datacenter.as_str())
            && let Some(node) = prefix.strip_suffix('.')
            && !node.is_empty()
        {
            return node;
        }
        &self.name
    }
}

/// Parses an optional numeric tag. Returns `Some(None)` if it is missing and `None` if it is
/// malformed.
#[expect(
    clippy::option_option,
    reason = "callers use `?`: a missing tag is fine, a malformed one is not"
)]
fn parse_optional<T: std::str::FromStr>(tags: &Tags, name: &str) -> Option<Option<T>> {
    match tags.get(name) {
        None => Some(None),
        Some(text) => text.parse().ok().map(Some),
    }
}

/// Checks that feature tags (prefix `ft_`) are numbers, and that the addresses of network segments
/// (prefix `sl_`) have a port.
fn extra_tags_are_valid(tags: &Tags) -> bool {
    tags.iter().all(|(name, value)| {
        if name.starts_with("ft_") {
            value.parse::<i64>().is_ok()
        } else if name.starts_with("sl_") {
            value.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok())
        } else {
            true
        }
    })
}
