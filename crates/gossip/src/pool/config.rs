//! How a pool is run.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use herald_types::Network;

use crate::keyring::Keyring;
use crate::serf::{self, Own};
use crate::{swim, wire};

/// Which pool it is; also the value of the label `pool` in the figures.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Scope {
    /// The agents of one datacenter.
    Lan,
    /// The servers of all datacenters.
    Wan,
}

impl Scope {
    /// The word for it: `lan` or `wan`.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// How a pool is run.
#[derive(Clone, Debug)]
pub struct Config {
    /// Which pool it is.
    pub scope: Scope,
    /// Address and port to listen on, UDP and TCP. Port 0 takes a free one.
    pub bind: SocketAddr,
    /// Name, address and tags of this node; a port of 0 in its address stands for the one that was
    /// bound.
    pub own: Own,
    /// Timing of membership. What the layers around a packet add is taken off its
    /// `packet_octets_max` here.
    pub swim: swim::Config,
    /// Timing of the layer above.
    pub serf: serf::Config,
    /// How packets and streams are wrapped.
    pub wire: wire::Settings,
    /// The keys; `None` for no encryption.
    pub keyring: Option<Keyring>,
    /// Where the keys are kept when they change; `None` not to keep them.
    pub keyring_file: Option<PathBuf>,
    /// Where the members are kept for a restart; `None` not to keep them.
    pub snapshot: Option<PathBuf>,
    /// Whether members that were kept are joined although this node had left
    /// (`rejoin_after_leave`).
    pub rejoin_after_leave: bool,
    /// Networks whose members are talked to; empty for all (`serf_lan_allowed_cidrs`).
    pub allowed: Vec<Network>,
    /// Streams served at a time. 128; of one address 8.
    pub streams_max: usize,
}

/// Whether one of `allowed` contains `ip`; all do where there are none.
pub(super) fn is_allowed(allowed: &[Network], ip: IpAddr) -> bool {
    allowed.is_empty() || allowed.iter().any(|network| network.contains(ip))
}
