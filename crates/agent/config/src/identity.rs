//! An agent's identity, and the addresses and ports from which its components derive theirs.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use herald_dns as dns;
use herald_document::keys;
use herald_document::{Node, Problem};
use herald_http as http;
use herald_import::Directory;
use herald_local as local;
use herald_pki::Role;
use herald_raft as raft;
use herald_rpc as rpc;
use herald_types::{
    self as types, Build, CONSUL_VERSION, Datacenter, Meta, NO_GOSSIP_KEY, NodeId, NodeName,
    VERSION_KEY,
};

use super::addresses::{HttpAddresses, ip, ip_list, ips_and_sockets, ipv4, ipv6, port};
use super::error::ConfigError;
use super::{advertise, node_id};

// In `keys!`, each field is `name: Type = default => how it is read`. `key`, `key_with`, `integer`
// and `port` read the named setting, and `derived()` means that the field is computed from other
// settings. `shown` and `shown_as` give the field's name in `/v1/agent/self`, and `reloads()` lets
// a reload change it. A `fn new` after the struct declares a constructor, whose arguments the
// defaults may use. If the reader of `key_with` returns `None`, the default applies, so the reader
// of an `Option` field wraps its result in `Some`.
keys! {
    /// Settings that do not map directly to a component's field. A port of -1 means disabled, and 0
    /// lets the system choose.
    pub(super) struct HostSettings {
        /// Name of this node. Default: the host name.
        node: Option<NodeName> => key("node_name"),
        /// ID of this node. Default: the ID in the `node-id` file in `data_dir`, or a new one.
        node_id: Option<NodeId> => key("node_id"),
        /// Directory for state that must survive a restart. Required, except with `-dev`. If it is
        /// Consul's, herald takes over its state, and writes only to the subdirectory `herald`.
        data_dir: Option<PathBuf> => key("data_dir"),
        /// Keeps gossip encryption keys in memory only, instead of saving them in `data_dir`.
        disable_keyring_file: bool => key("disable_keyring_file"),
        /// Address or address template on which the agent listens for other agents. `0.0.0.0` and
        /// `::` cover [both families](operating.md#addresses-and-ipv6).
        bind: IpAddr = Ipv4Addr::UNSPECIFIED.into() => key_with("bind_addr", ip),
        /// Address or address template on which LAN gossip listens. Default: `bind_addr`.
        lan_bind: Option<IpAddr> => key_with("serf_lan", |field| Some(ip(field))),
        /// Address or address template on which WAN gossip listens. Default: `bind_addr`.
        wan_bind: Option<IpAddr> => key_with("serf_wan", |field| Some(ip(field))),
        /// Address or address template at which other agents reach this agent. Default:
        /// `bind_addr`; for `0.0.0.0`, the machine's only private IPv4 address, and for `::`, its
        /// only IPv6 address.
        advertise: Option<IpAddr> => key_with("advertise_addr", |field| Some(ip(field))),
        /// Address or address template at which other datacenters reach this agent. Default:
        /// `advertise_addr`.
        advertise_wan: Option<IpAddr> => key_with("advertise_addr_wan", |field| Some(ip(field))),
        /// Addresses or address templates on which DNS listens. Default: `client_addr`.
        dns_addresses: Option<Vec<IpAddr>>
            => key_with("addresses.dns", |field| Some(ip_list(field))),
        /// Addresses, address templates or Unix sockets (`unix:///path`) on which HTTP listens.
        /// Default: `client_addr`.
        http_addresses: Option<HttpAddresses>
            => key_with("addresses.http", |field| Some(ips_and_sockets(field))),
        /// Addresses or address templates on which HTTPS listens. Default: `client_addr`.
        https_addresses: Option<Vec<IpAddr>>
            => key_with("addresses.https", |field| Some(ip_list(field))),
        /// Addresses or address templates on which DNS over TLS listens. Default: `client_addr`.
        dns_tls_addresses: Option<Vec<IpAddr>>
            => key_with("addresses.dns_tls", |field| Some(ip_list(field))),
        /// Port on which a server accepts RPCs from agents and other servers.
        server_port: Option<u16> = Some(8300) => port("ports.server"),
        /// Port for LAN gossip. Only `gossip = false` disables it.
        lan_port: u16 = 8301 => key("ports.serf_lan"),
        /// Port for WAN gossip; -1 disables it.
        wan_port: Option<u16> = Some(8302) => port("ports.serf_wan"),
        /// Port for HTTP; -1 disables HTTP, and 0 lets the system choose.
        http_port: Option<u16> = Some(8500) => port("ports.http"),
        /// Port for DNS; -1 disables DNS, and 0 lets the system choose.
        dns_port: Option<u16> = Some(8600) => port("ports.dns"),
        /// Port for HTTPS, usually 8501; -1 disables HTTPS, and 0 lets the system choose. Without
        /// `cert_file` and `key_file`, the port stays closed. Default: -1.
        https_port: Option<u16> => port("ports.https"),
        /// Port for DNS over TLS, usually 8853; -1 disables it, and 0 lets the system choose.
        /// Requires `cert_file` and `key_file`. Default: -1.
        dns_tls_port: Option<u16> => port("ports.dns_tls"),
    }
}

keys! {
    /// The identity of an agent. A reload changes only its metadata.
    #[derive(Clone, Debug)]
    pub struct Identity {
        /// The node name (`node_name`). Default: the host name.
        node: NodeName = node => derived().shown_as("NodeName", as_string),
        /// The node ID (`node_id`). Default: the ID in the `node-id` file in `data_dir`, or a new
        /// one.
        node_id: NodeId = id => derived().shown_as("NodeID", as_string),
        /// Name of this agent's datacenter.
        datacenter: Datacenter = "dc1".parse().expect("dc1 is a valid datacenter name")
            => key("datacenter").shown_as("Datacenter", as_string),
        /// Metadata of this node. Default: none.
        meta: Meta
            => key::<Meta>("node_meta").reloads().shown_as("NodeMeta", |meta| meta.iter().collect()),
        /// Region of this node, for [zone-aware answers](routing.md#zones). It becomes the node's
        /// metadata `region`.
        region: String => key("locality.region").reloads(),
        /// Zone of this node. It becomes the node's metadata `zone`.
        zone: String => key("locality.zone").reloads(),
        /// The [Consul version](link.md#the-reported-version) that the agent reports to
        /// clients, as in `1.21.5`. It changes no behaviour of herald. Default: what
        /// `herald version` prints.
        consul_version: Build = CONSUL_VERSION
            => key_with("version", |field| field.parse("a version", parse_version))
                .shown_as("Version", as_string),
        /// Runs the agent as a server, which holds a replica of the catalog.
        server: bool => key("server").shown("ServerMode"),
        /// With `false`, a client agent runs [without gossip](no-gossip.md): it opens no port to
        /// other agents, and only dials the RPC port of the servers in `retry_join`.
        has_gossip: bool = true => key("gossip").shown("Gossip"),
        /// Lets this server bootstrap a cluster on its own. Equivalent to a `bootstrap_expect` of
        /// 1.
        bootstrap: bool => key("bootstrap").shown("Bootstrap"),
        /// Number of servers that bootstrap a cluster together, including this one. With 0, the
        /// server waits to be added to an existing cluster.
        bootstrap_expect: u32 => integer("bootstrap_expect", 0..=u32::MAX.into()).shown("BootstrapExpect"),
        /// Whether the agent runs in development mode (`-dev`).
        development: bool => derived().shown("DevMode"),
        /// The advertised RPC address (`advertise_addr` and `ports.server`).
        server_address: SocketAddr = SocketAddr::new(lan, host.server_port.unwrap_or(0))
            => derived::<SocketAddr>().shown_as("ServerPort", |address| address.port().into()),
        /// The advertised LAN gossip address (`advertise_addr` and `ports.serf_lan`).
        serf_lan: SocketAddr = SocketAddr::new(lan, host.lan_port)
            => derived::<SocketAddr>()
                .shown_as("AdvertiseAddrLAN", |address| as_string(&address.ip())),
        /// The advertised WAN gossip address (`advertise_addr_wan` and `ports.serf_wan`). `None` if
        /// WAN gossip is disabled.
        serf_wan: Option<SocketAddr> = host.wan_port.map(|port| SocketAddr::new(wan, port)),
        /// Addresses or address templates on which HTTP and DNS listen.
        client_addresses: Vec<IpAddr> = vec![Ipv4Addr::LOCALHOST.into()]
            => key_with("client_addr", ip_list).shown("ClientAddrs"),
        /// The address that agents in remote datacenters use (`advertise_addr_wan`). Default: the
        /// LAN address.
        wan_address: IpAddr = wan => derived().shown("AdvertiseAddrWAN"),
        /// Address or address template for this node's tagged address `lan_ipv4`. Default:
        /// `advertise_addr`, if that is an IPv4 address.
        lan_ipv4: Option<IpAddr> => ipv4("advertise_addr_ipv4"),
        /// Address or address template for this node's tagged address `lan_ipv6`. Default:
        /// `advertise_addr`, if that is an IPv6 address.
        lan_ipv6: Option<IpAddr> => ipv6("advertise_addr_ipv6"),
        /// Address or address template for this node's tagged address `wan_ipv4`. Default:
        /// `advertise_addr_wan`, if that is an IPv4 address.
        wan_ipv4: Option<IpAddr> => ipv4("advertise_addr_wan_ipv4"),
        /// Address or address template for this node's tagged address `wan_ipv6`. Default:
        /// `advertise_addr_wan`, if that is an IPv6 address.
        wan_ipv6: Option<IpAddr> => ipv6("advertise_addr_wan_ipv6"),
        /// Directory for persistent state (`data_dir`).
        data_dir: Option<PathBuf> = host.own_directory(),
        /// The configured `data_dir` if Consul has used it. herald's own is then a subdirectory.
        consul_directory: Option<Directory> = host.data_dir.as_deref().and_then(Directory::detect),
    }
    fn new(host: &HostSettings, node: NodeName, id: NodeId, lan: IpAddr, wan: IpAddr);
}

impl HostSettings {
    /// Returns the directory of herald's own files.
    pub(super) fn own_directory(&self) -> Option<PathBuf> {
        self.data_dir.as_deref().map(herald_import::own_directory)
    }

    /// Resolves the node name, ID and advertise addresses, detecting those that are not configured.
    pub(super) fn identity(&self, development: bool) -> Result<Identity, ConfigError> {
        if self.data_dir.is_none() && !development {
            return Err(ConfigError::NoDataDir);
        }
        let lan = advertise::choose(self.advertise, self.bind)?;
        let wan = advertise::choose_wan(self.advertise_wan, lan)?;
        let node = match &self.node {
            Some(name) => name.clone(),
            None => host_name()?,
        };
        let id = self.resolve_node_id()?;
        Ok(Identity { development, ..Identity::new(self, node, id, lan, wan) })
    }

    /// Returns the configured node ID, or else the saved one, or else a new one.
    fn resolve_node_id(&self) -> Result<NodeId, ConfigError> {
        if let Some(id) = self.node_id {
            return Ok(id);
        }
        // In a data directory of Consul's, the ID is in Consul's file until herald has taken over.
        let directory = match self.data_dir.as_deref().and_then(Directory::detect) {
            Some(consul) => Some(consul.node_id_directory()),
            None => self.data_dir.clone(),
        };
        // A new ID is not saved here, since loading the configuration must have no side effects.
        // `Identity::persist_node_id` saves it later.
        Ok(node_id::load(directory.as_deref())?.unwrap_or_else(NodeId::random))
    }

    /// Returns the default DNS configuration, or `None` if DNS is disabled.
    pub(super) fn dns(&self, identity: &Identity) -> Option<dns::Config> {
        let addresses = self.dns_addresses.as_ref();
        Some(dns::Config {
            addresses: addresses.unwrap_or(&identity.client_addresses).clone(),
            port: self.dns_port?,
            listen_tls: identity.endpoints(self.dns_tls_addresses.as_deref(), self.dns_tls_port),
            ..dns::Config::default()
        })
    }

    /// Returns the default HTTP configuration.
    pub(super) fn http(&self, identity: &Identity) -> http::Config {
        let configured = self.http_addresses.as_ref();
        let ips = configured.map(|addresses| addresses.ips.as_slice());
        let listen_unix = match configured {
            // As in Consul, port -1 disables the sockets too.
            Some(addresses) if self.http_port.is_some() => addresses.sockets.clone(),
            _ => Vec::new(),
        };
        http::Config {
            listen: identity.endpoints(ips, self.http_port),
            listen_unix,
            listen_tls: identity.endpoints(self.https_addresses.as_deref(), self.https_port),
            ..http::Config::default()
        }
    }

    /// Returns the default RPC server configuration, or `None` on a client agent.
    pub(super) fn rpc(&self, identity: &Identity) -> Option<rpc::Config> {
        if !identity.server {
            return None;
        }
        let port = self.server_port?;
        Some(rpc::Config::new(SocketAddr::new(self.bind, port)))
    }
}

impl Identity {
    /// Saves the node ID for later starts, if there is a `data_dir`.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn persist_node_id(&self) -> Result<(), node_id::NodeIdFileError> {
        match &self.data_dir {
            Some(data_dir) => node_id::save(data_dir, self.node_id),
            None => Ok(()),
        }
    }

    /// Returns the agent's role.
    pub fn role(&self) -> Role {
        if self.server { Role::Server } else { Role::Client }
    }

    /// Rejects conflicting settings, and converts a `bootstrap_expect` of 1 into `bootstrap`.
    pub(super) fn validate(&mut self, host: &HostSettings, tree: &Node) -> Result<(), Problem> {
        const NO_SERVER: &str = "only a server can bootstrap a cluster: add -server";
        let expect = self.bootstrap_expect;
        let reject = |key, message: &str| Err(tree.problem(key, message));
        if expect > 0 && self.bootstrap {
            let text =
                format!("{expect} conflicts with bootstrap, which starts a cluster of one server");
            return reject("bootstrap_expect", &text);
        }
        if expect > 0 && self.development {
            let text = format!("{expect} conflicts with -dev, which always runs a single server");
            return reject("bootstrap_expect", &text);
        }
        if expect > 0 && !self.server {
            return reject("bootstrap_expect", NO_SERVER);
        }
        if self.bootstrap && !self.server {
            return reject("bootstrap", NO_SERVER);
        }
        if self.server && host.server_port.is_none() {
            let text = "cannot be disabled on a server, because agents connect to it";
            return reject("ports.server", text);
        }
        if self.server && !self.has_gossip {
            return reject("gossip", "cannot be disabled on a server");
        }
        if self.meta.get(NO_GOSSIP_KEY).is_some() {
            return reject(
                "node_meta",
                &format!("{NO_GOSSIP_KEY} is reserved: set gossip = false"),
            );
        }
        if host.dns_tls_port.is_some() && host.dns_port.is_none() {
            return reject("ports.dns_tls", "needs ports.dns, which is disabled");
        }

        if expect == 1 {
            self.bootstrap = true;
            self.bootstrap_expect = 0;
        }
        Ok(())
    }

    /// Combines `port` with each of `addresses`, or else with each client address. The result is
    /// empty if the port is disabled.
    fn endpoints(&self, addresses: Option<&[IpAddr]>, port: Option<u16>) -> Vec<SocketAddr> {
        let Some(port) = port else {
            return Vec::new();
        };
        let ips = addresses.unwrap_or(&self.client_addresses);
        ips.iter().map(|ip| SocketAddr::new(*ip, port)).collect()
    }

    /// Returns this node's catalog entry.
    pub(super) fn node_entry(&self) -> types::Node {
        let lan = self.serf_lan.ip();
        let wan = self.wan_address;
        let meta = self.node_meta();
        let mut node = local::node_entry(self.node_id, self.node.clone(), lan, wan, &meta);
        node.locality = types::Locality::new(&self.region, &self.zone).map(Box::new);
        for (label, configured) in [
            ("lan_ipv4", self.lan_ipv4),
            ("lan_ipv6", self.lan_ipv6),
            ("wan_ipv4", self.wan_ipv4),
            ("wan_ipv6", self.wan_ipv6),
        ] {
            if let Some(ip) = configured {
                node.tagged_addresses.insert(label.into(), ip.into());
            }
        }
        node
    }

    /// Returns the configured metadata, with the keys that the agent adds itself.
    fn node_meta(&self) -> Meta {
        // Put the locality in the metadata too, because older Consul servers store a node's
        // metadata but not its locality.
        let meta = match types::Locality::new(&self.region, &self.zone) {
            Some(locality) => locality.add_to(&self.meta),
            None => self.meta.clone(),
        };
        let pairs = meta.iter().map(|(key, value)| (key.to_owned(), value.to_owned()));
        let mut added = vec![(VERSION_KEY.to_owned(), self.consul_version.to_string())];
        if !self.has_gossip {
            added.push((NO_GOSSIP_KEY.to_owned(), env!("CARGO_PKG_VERSION").to_owned()));
        }
        Meta::from_pairs(pairs.chain(added))
    }

    /// Returns the directory for registrations and the Raft log, or `None` in development mode,
    /// which keeps them in memory.
    pub fn state_dir(&self) -> Option<PathBuf> {
        if self.development {
            return None;
        }
        self.data_dir.clone()
    }

    /// Returns the directories in which an operator may put a file for the agent, such as
    /// `raft/peers.json`. If herald has taken over Consul's data directory, these are herald's
    /// subdirectory and the configured `data_dir` itself.
    pub fn operator_dirs(&self) -> Vec<PathBuf> {
        let Some(own) = self.state_dir() else {
            return Vec::new();
        };
        let mut directories = vec![own];
        if let Some(consul) = &self.consul_directory {
            directories.push(consul.path().to_owned());
        }
        directories
    }

    /// Returns the default Raft configuration.
    pub(super) fn raft(&self) -> raft::Config {
        let peer = raft::Peer { name: self.node.to_string(), address: self.server_address };
        let directory = self.state_dir().as_deref().map(raft_directory);
        raft::Config::new(self.node_id.into(), peer, directory)
    }
}

/// Returns the Raft directory within `data_dir`.
pub fn raft_directory(data_dir: &Path) -> PathBuf {
    data_dir.join("raft")
}

/// The string is not a version.
#[derive(Debug, thiserror::Error)]
#[error("a version has three numbers, as in 1.21.5")]
struct InvalidVersion;

/// Parses a Consul version. A prefix such as `v` and a suffix such as `-dev` are dropped.
fn parse_version(text: &str) -> Result<Build, InvalidVersion> {
    Build::find(text).ok_or(InvalidVersion)
}

fn host_name() -> Result<NodeName, Problem> {
    let problem = |reason: String| {
        Problem::for_key("node_name", format!("{reason}: set a node name with -node"))
    };
    let raw_name = nix::unistd::gethostname()
        .map_err(|error| problem(format!("cannot get the host name ({error})")))?;
    let name = raw_name.to_string_lossy();
    name.parse::<NodeName>().map_err(|error| {
        let reason = format!("the host name {name:?} is not a valid node name ({error})");
        problem(reason)
    })
}
