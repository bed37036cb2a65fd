//! Pool configuration.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use herald_types::Network;

use crate::keyring::Keyring;
use crate::serf::{self, LocalNode};
use crate::{swim, wire};

/// Identifies the LAN or WAN pool. Also the value of the `pool` metric label.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Scope {
    /// The agents of one datacenter.
    Lan,
    /// The servers of all datacenters.
    Wan,
}

impl Scope {
    /// Returns `lan` or `wan`.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// The configuration of one pool.
#[derive(Clone, Debug)]
pub struct GossipPoolConfig {
    /// LAN or WAN.
    pub scope: Scope,
    /// The UDP and TCP address to listen on. Port 0 picks a free port.
    pub bind: SocketAddr,
    /// This node's name, advertised address and tags. If the advertised port is 0, the bound port
    /// is used.
    pub own: LocalNode,
    /// SWIM timing and limits. The pool subtracts the bytes needed for framing and encryption from
    /// the maximum packet size.
    pub swim: swim::SwimConfig,
    /// Serf timing and limits.
    pub serf: serf::SerfConfig,
    /// Framing and encryption settings for packets and streams.
    pub wire: wire::WireSettings,
    /// The keys; `None` for no encryption.
    pub keyring: Option<Keyring>,
    /// The file that keyring changes are persisted to, if any.
    pub keyring_file: Option<PathBuf>,
    /// Whether only `Pool::replace_keyring` changes the keys, and no query of a member does.
    pub has_managed_keys: bool,
    /// The file that members are persisted to for a restart, if any.
    pub snapshot: Option<PathBuf>,
    /// Whether to rejoin the persisted members after a restart, even if this node had left the
    /// pool.
    pub rejoin_after_leave: bool,
    /// The networks that members may be in; empty allows all (`serf_lan_allowed_cidrs`).
    pub allowed_networks: Vec<Network>,
    /// Maximum number of concurrent inbound streams, normally 128. Each remote address may have at
    /// most 8.
    pub max_streams: usize,
}

impl GossipPoolConfig {
    /// Returns the configuration of a LAN member with Consul's timing and without tags, encryption
    /// or files. `address` is both bound and advertised, so the other members must be able to reach
    /// it.
    pub fn lan(name: &str, address: SocketAddr) -> Self {
        Self {
            scope: Scope::Lan,
            bind: address,
            own: LocalNode { name: name.into(), address, tags: serf::Tags::new() },
            swim: swim::SwimConfig::lan(),
            serf: serf::SerfConfig::default(),
            wire: wire::WireSettings {
                label: [].into(),
                compress: true,
                verify_incoming: true,
                verify_outgoing: true,
            },
            keyring: None,
            keyring_file: None,
            has_managed_keys: false,
            snapshot: None,
            rejoin_after_leave: false,
            allowed_networks: Vec::new(),
            max_streams: 128,
        }
    }
}

/// Whether `ip` is in one of the `allowed` networks. An empty list allows every address.
pub(super) fn is_allowed(allowed: &[Network], ip: IpAddr) -> bool {
    allowed.is_empty() || allowed.iter().any(|network| network.contains(ip))
}
