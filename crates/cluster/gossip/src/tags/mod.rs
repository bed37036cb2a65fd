//! Builds this agent's gossip tags, and parses the tags of other members to recognise servers.
//!
//! Consul agents read these tags too, so their names and formats follow Consul. Some tags are
//! specific to herald, and Consul agents ignore them. `impl` (`herald/VERSION`) identifies herald
//! agents. `cmd` is the number of the newest kind of Raft command that a server can apply.
//! [`RAFT_STOPPED`] marks a server that no longer applies the Raft log, and `tls` holds an
//! agent's [`TlsMode`]. [`OPEN`] and [`KEYS_VERSION`] concern who may join. [`RECOVERY`], [`RECOVERED`]
//! and [`LEFT_OUT`] concern a recovery, in which an operator replaces a cluster's set of servers
//! with the servers listed in the file `peers.json`.
//!
//! **Invariant**: peers' tags are untrusted strings until parsed here. A member whose tags do not
//! parse as a server's is not a server.

mod server;
mod tls;

use herald_types::{Build, Datacenter, Member, NodeId, NodeName};

use super::node::Tags;

pub use server::Server;
pub use tls::{Incoming, Outgoing, TlsMismatch, TlsMode, tls_mismatches};

/// The tag of a server whose Raft has stopped after an error. A restart clears it.
pub const RAFT_STOPPED: &str = "raft_stopped";

/// The tag of a server that admits agents which have no join secret. The tag only informs
/// operators.
pub const OPEN: &str = "open";

/// The tag in which a server of a closed cluster announces the version of its keys.
pub const KEYS_VERSION: &str = "keys";

/// The tag in which a server that found `peers.json` announces where its log ends, as `TERM:INDEX`.
pub const RECOVERY: &str = "recovery";

/// The tag in which a server of a recovered cluster announces the proofs of its recoveries, in
/// hexadecimal and separated by commas. Each proof shows that an earlier cluster has been replaced.
pub const RECOVERED: &str = "recovered";

/// The tag of a server that a recovery has left out. Such a server no longer serves other agents.
pub const LEFT_OUT: &str = "left_out";

/// The tag of a server that can import Consul's state. Its value is where that server's log ends.
pub const IMPORT: &str = "import";

/// The tag of a server that has seen agents without gossip in the catalog, as its leader. Only then
/// do members have to ask a server for the rest of the member list.
pub const NO_GOSSIP: &str = "no_gossip";

/// Returns `tags` with the tag that says whether ACLs are enabled. Consul's agents resolve tokens
/// only once the servers advertise that ACLs are enabled.
pub fn with_acls(mut tags: Tags, are_enabled: bool) -> Tags {
    let value = if are_enabled { "1" } else { "0" };
    tags.insert(ACLS.to_owned(), value.to_owned());
    tags
}

/// Returns whether ACLs are enabled on the member with `tags`. Any value but `0` counts, because
/// Consul also uses values other than `1`.
pub fn has_acls(tags: &Tags) -> bool {
    !matches!(tag_value(tags, ACLS), "" | "0")
}

/// The tag that is `1` if ACLs are enabled, and `0` otherwise.
const ACLS: &str = "acls";
/// Prefix of the `impl` tag of herald agents. The herald version follows the prefix.
const HERALD_IMPL_PREFIX: &str = "herald/";
/// The `role` tag of a server.
const ROLE_SERVER: &str = "consul";
/// The `role` tag of a client agent.
const ROLE_CLIENT: &str = "node";
/// The current, minimum and maximum version of the protocol between agents and servers.
const PROTOCOL: [(&str, &str); 3] = [("vsn", "2"), ("vsn_min", "2"), ("vsn_max", "3")];
/// The Raft protocol version advertised to peers.
const RAFT_VERSION: &str = "3";

/// The properties of this agent that its tags advertise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AgentTags {
    /// The node name.
    pub node: NodeName,
    /// The node ID.
    pub id: NodeId,
    /// Its datacenter.
    pub datacenter: Datacenter,
    /// Version of herald, as in `0.1.0`.
    pub version: String,
    /// The Consul version that the agent reports.
    pub consul_version: Build,
    /// The server tags; `None` for a client agent.
    pub server: Option<ServerTags>,
}

/// The additional tags of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerTags {
    /// The server RPC port. Default 8300.
    pub port: u16,
    /// The WAN gossip port, advertised in the LAN pool; `None` if WAN gossip is disabled. Default
    /// 8302.
    pub wan_join_port: Option<u16>,
    /// Whether the server may elect itself leader (`bootstrap`).
    pub bootstrap: bool,
    /// Number of servers to wait for before the first election (`bootstrap_expect`); 0 for none.
    pub expect: u32,
    /// Whether to advertise that the RPC port accepts TLS, which agents with a configured CA then
    /// use. Default false.
    pub tls: bool,
    /// The number of the newest kind of Raft command that the server can apply.
    pub max_command_kind: u16,
}

impl AgentTags {
    /// Returns the tags for the LAN pool.
    pub fn lan_tags(&self) -> Tags {
        let Some(server) = &self.server else {
            return self.common_tags(ROLE_CLIENT);
        };
        let mut tags = self.server_tags(server);
        if let Some(port) = server.wan_join_port {
            tags.insert("wan_join_port".to_owned(), port.to_string());
        }
        tags
    }

    /// Returns the tags with which a client agent without gossip is listed among the members.
    pub fn tags_without_gossip(&self) -> Tags {
        let mut tags = self.common_tags(ROLE_CLIENT);
        // The catalog does not record that setting.
        tags.remove(ACLS);
        tags.insert("gossip".to_owned(), "0".to_owned());
        tags
    }

    /// Returns the tags for the WAN pool, or `None` for a client agent, which is not in that pool.
    pub fn wan_tags(&self) -> Option<Tags> {
        self.server.as_ref().map(|server| self.server_tags(server))
    }

    /// Returns the agent's name in the WAN pool: `NODE.DATACENTER`.
    pub fn wan_name(&self) -> String {
        format!("{}.{}", self.node, self.datacenter)
    }

    fn common_tags(&self, role: &str) -> Tags {
        let base = [
            // ACLs count as disabled until `with_acls` replaces this value.
            (ACLS, "0".to_owned()),
            // Consul puts its Git commit after the colon, and herald puts its own name there.
            ("build", format!("{}:herald", self.consul_version)),
            ("dc", self.datacenter.to_string()),
            ("id", self.id.to_string()),
            ("impl", format!("{HERALD_IMPL_PREFIX}{}", self.version)),
            ("role", role.to_owned()),
            // The default network segment has an empty name.
            ("segment", String::new()),
        ];
        let protocol = PROTOCOL.map(|(name, value)| (name, value.to_owned()));
        base.into_iter().chain(protocol).map(|(name, value)| (name.to_owned(), value)).collect()
    }

    fn server_tags(&self, server: &ServerTags) -> Tags {
        let mut tags = self.common_tags(ROLE_SERVER);
        tags.insert("cmd".to_owned(), server.max_command_kind.to_string());
        tags.insert("port".to_owned(), server.port.to_string());
        tags.insert("raft_vsn".to_owned(), RAFT_VERSION.to_owned());
        // Consul's feature flag for federation states.
        tags.insert("ft_fs".to_owned(), "1".to_owned());
        if server.expect > 0 {
            tags.insert("expect".to_owned(), server.expect.to_string());
        }

        // Other agents only test whether a flag tag is present, so a false flag is omitted.
        if server.bootstrap {
            tags.insert("bootstrap".to_owned(), "1".to_owned());
        }
        if server.tls {
            tags.insert("use_tls".to_owned(), "1".to_owned());
        }
        tags
    }
}

/// A member's role, as its tags state it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Role {
    /// The member claims to be a server, of any implementation. [`Server::from_member`] checks
    /// whether it is usable as one.
    Server,
    /// A client agent.
    Client,
    /// Anything else, such as a plain serf agent.
    Unknown,
}

impl Role {
    /// Parses the `role` tag.
    pub fn from_tags(tags: &Tags) -> Self {
        match tag_value(tags, "role") {
            ROLE_SERVER => Self::Server,
            ROLE_CLIENT => Self::Client,
            _ => Self::Unknown,
        }
    }
}

/// Whether the member with `tags` runs herald.
pub fn is_herald(tags: &Tags) -> bool {
    tag_value(tags, "impl").starts_with(HERALD_IMPL_PREFIX)
}

/// Whether the member with `tags` claims to be a server but does not run herald. Such a server and
/// a herald server cannot replicate to each other.
pub fn is_non_herald_server(tags: &Tags) -> bool {
    Role::from_tags(tags) == Role::Server && !is_herald(tags)
}

/// Returns the node ID in the member's tags, if it is valid.
pub fn node_id(member: &Member) -> Option<NodeId> {
    tag_value(&member.tags, "id").parse().ok()
}

/// Returns the value of a tag, or an empty string if the tag is missing.
pub(super) fn tag_value<'t>(tags: &'t Tags, name: &str) -> &'t str {
    tags.get(name).map(String::as_str).unwrap_or_default()
}

#[cfg(test)]
mod tests;
