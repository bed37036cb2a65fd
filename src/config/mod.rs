//! The configuration: reads files and flags, checks them, and makes of them what each part needs.
//!
//! Each part declares its own keys (`document::keys`), and [`Config`] lists the parts. `load` lays files
//! and flags over each other. Consul's keys keep their names, defaults and meaning; `later` refuses by
//! name those whose feature herald lacks.
//!
//! **Invariant**: a [`Config`] exists only if every value in it passed its check; nothing later in
//! the program asks about configuration again.

mod addresses;
mod advertise;
mod assemble;
mod error;
mod hcl;
mod identity;
mod interfaces;
mod later;
mod level;
mod load;
mod membership;
mod memory;
mod node_id;
mod recursors;
mod template;
mod warnings;
mod written;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use herald_api as api;
use herald_base::activation::Sockets;
use herald_base::document::keys;
use herald_base::document::keys::Keys as _;
use herald_base::log::FileConfig;
use herald_base::metrics;
use herald_base::tls::TlsConfig;
use herald_dns as dns;
use herald_http as http;
use herald_leader as leader;
use herald_local as local;
use herald_rpc::Config as RpcConfig;
use herald_types::Network;

use crate::watch;

pub use error::ConfigError;
pub use herald_base::document::Problem;
pub(crate) use herald_base::document::nearest;
use identity::Host;
pub use identity::Identity;
pub(crate) use identity::raft_directory;
pub use level::{Level, LevelError};
pub use load::{
    Flags, Format, FormatError, ServiceFile, Setting, SettingValue, read_services,
    read_services_to_remove,
};
pub(crate) use membership::key_text;
pub use membership::{Gossip, Join, Pool};
pub use node_id::NodeIdFileError;
pub use written::KeyValues;

keys! {
    /// Everything an agent needs to start, checked.
    #[derive(Clone, Debug)]
    pub struct Config {
        /// The identity of the agent.
        identity: Identity = identity.clone() => part(),
        /// What is logged.
        log: Log => part(),
        /// How figures are named and which are shown.
        metrics: metrics::Naming => part(),
        /// File that holds the process id while the agent runs.
        pid_file: Option<PathBuf> => key("pid_file"),
        /// Which signals make it leave the cluster instead of just stopping.
        leave: Leave = Leave::new(identity.server) => part(),
        /// The pools that it is in.
        gossip: Gossip = Gossip::new(host, identity) => part(),
        /// The agent RPC; `None` on a client agent, which serves none.
        rpc: Option<RpcConfig> = host.rpc(identity) => part(),
        /// How servers are called.
        calls: herald_rpc::PoolConfig,
        /// Certificates of the agent RPC, and which peers must show one. Default: no TLS.
        tls: TlsConfig => part(),
        /// How a server takes part in the log.
        raft: herald_raft::Config = identity.raft() => part(),
        /// The rules for voters in the cluster that it leads.
        autopilot: leader::Autopilot => part(),
        /// Reads and writes of shared state.
        api: api::Config = api::Config::new(identity.datacenter.clone(), identity.server_address)
            => part(),
        /// Octets of memory that the catalog of a server may take. A full catalog refuses to
        /// grow; 0 is no bound. Default: a quarter of the memory that the process may take.
        catalog_octets_max: u64 = memory::octets().map_or(0, |octets| octets / 4)
            => integer("limits.catalog_octets_max", 0..=i64::MAX).reloads(),
        /// Octets of memory that all keys and values of a server may take. A full store refuses to
        /// grow; 0 is no bound. Default: a quarter of the memory that the process may take.
        kv_octets_max: u64 = memory::octets().map_or(0, |octets| octets / 4)
            => integer("limits.kv_octets_max", 0..=i64::MAX).reloads(),
        /// Octets of memory that all sessions of a server may take, each about 750. At the limit
        /// none is created; 0 is no bound.
        session_octets_max: u64 = 134_217_728
            => integer("limits.session_octets_max", 0..=i64::MAX).reloads(),
        /// Services and checks of this node.
        local: local::Config
            = local::Config::new(identity.entry(), identity.server, identity.state_dir()) => part(),
        /// Services and checks that the agent registers. Each key takes one definition or a list of
        /// them. Default: none.
        definitions: local::FileDefinitions => local::FileDefinitions::key().reloads(),
        /// Watches that the agent runs: one definition or a list of them. Default: none.
        watches: Vec<watch::Definition> => key_with("watches", watch::Definition::read_all).reloads(),
        /// Keeps the agent from running the commands of `herald exec`. With `false`, everybody who can
        /// write keys and send events can run any program as the agent's user.
        disable_remote_exec: bool = true => key("disable_remote_exec").shown("DisableRemoteExec"),
        /// This node's own entry in the catalog.
        leader: leader::Config = leader::Config {
            node: identity.entry(),
            datacenter: identity.datacenter.clone(),
            interval: Duration::from_secs(60),
        },
        /// What DNS answers.
        answers: dns::Options
            = dns::Options::new(identity.datacenter.clone(), identity.node.clone()) => part(),
        /// Directory of zone files that DNS serves as static zones.
        zones_dir: Option<PathBuf> => key("zones_dir"),
        /// Where DNS listens; `None` if it is off.
        dns: Option<dns::Config> = host.dns(identity) => part(),
        /// Where HTTP listens; no address if it is off.
        http: http::Config = host.http(identity) => part(),
        /// What it was read from, to be read again.
        flags: Flags,
        /// What was written there.
        written: KeyValues,
        /// What is taken, and an operator should know before relying on this agent.
        warnings: Vec<String> => derived().reloads(),
    }
    fn new(host: &Host, identity: &Identity);
}

keys! {
    /// What is logged.
    #[derive(Clone, Debug)]
    pub struct Log {
        /// Least severe level that is logged: `trace`, `debug`, `info`, `warn` or `error`.
        level: Level = Level::Info => key("log_level").reloads().shown_as("LogLevel", text),
        /// Writes the log as one JSON object a line.
        json: bool => key("log_json"),
        /// Files that get the log besides standard output.
        file: Option<FileConfig> => log_file(),
    }
}

/// Declares the keys of the log's files, which count only if a path is given.
fn log_file() -> keys::Key<Option<FileConfig>> {
    keys::Key::new("", |source| {
        let mut file = FileConfig::default();
        FileConfig::read(source)(&mut file);
        Some((!file.path.as_os_str().is_empty()).then_some(file))
    })
}

keys! {
    /// Which signals make an agent leave the cluster before it stops.
    #[derive(Clone, Copy, Debug)]
    pub struct Leave {
        /// Makes the agent leave the cluster on SIGTERM before it stops. Default: `true` on a
        /// client agent, `false` on a server.
        on_terminate: bool = !server => key("leave_on_terminate"),
        /// Decides whether the agent leaves the cluster on SIGINT: with `skip_leave_on_interrupt`
        /// it only stops. Default: a client agent leaves, a server only stops.
        on_interrupt: bool = !server
            => key_with("skip_leave_on_interrupt", |skip| Some(!skip.get::<bool>()?)),
        /// Longest time that a leaving server waits for the others to go on without it.
        drain: Duration = Duration::from_secs(5)
            => key("performance.leave_drain_time").shown_as("LeaveDrainTime", time),
    }
    fn new(server: bool);
}

impl Config {
    /// Reads everything that `flags` name.
    ///
    /// # Errors
    /// The mistakes, each with file, line and key.
    pub fn load(flags: &Flags) -> Result<Self, ConfigError> {
        let (tree, warnings) = load::merge(flags)?;
        assemble::assemble(&tree, &warnings, flags)
    }

    /// Reads files that may be only a part of an agent's configuration, such as one service. The result is
    /// for [`Config::validate`], not for starting an agent.
    ///
    /// # Errors
    /// As [`Config::load`], except that `data_dir` may be missing.
    pub fn load_partial(flags: &Flags) -> Result<Self, ConfigError> {
        let (tree, mut warnings) = load::merge(flags)?;
        let tree = load::complete(tree, &mut warnings)?;
        assemble::assemble(&tree, &warnings, flags)
    }

    /// Gives the configuration in force once a running agent has taken over what it can of `new`.
    #[must_use]
    pub fn reloaded(&self, new: &Self) -> Self {
        let mut next = self.clone();
        next.reload(new);
        next.local.node = next.identity.entry();
        next
    }

    /// Shows the configuration under Consul's names, without secrets.
    pub fn shown(&self) -> serde_json::Value {
        // These follow from several keys; each of the others is declared with its key.
        let mut shown = serde_json::json!({
            // Nomad reads these two to find out whether there is a service mesh.
            "ConnectEnabled": false,
            "GRPCPort": -1,
            "DNSAddrs": self.dns_addresses().iter().map(keys::url).collect::<Vec<_>>(),
            "DNSPort": self.dns.as_ref().map_or(-1, |dns| i32::from(dns.port)),
            "VerifyIncomingRPC": self.tls.verify_incoming,
            "VerifyOutgoing": self.tls.verifies_servers(),
            "Version": env!("CARGO_PKG_VERSION"),
        });
        if let Some(rpc) = &self.rpc {
            let advertised = self.identity.server_address;
            shown["RPCAdvertiseAddr"] = keys::url(&advertised);
            shown["RPCBindAddr"] = keys::url(&SocketAddr::new(rpc.bind.ip(), advertised.port()));
        }
        self.show(&mut shown);
        shown
    }

    /// Has DNS and HTTP take over those of `sockets` that are where they listen. The others are closed.
    pub fn listen_on(&mut self, mut sockets: Sockets) {
        let datagrams = self.dns_addresses();
        let listeners = [datagrams.as_slice(), &self.http.listen].concat();
        let workers = self.dns.as_ref().map_or(0, dns::Config::worker_count);
        sockets.keep(&datagrams, &listeners, workers);
        if let Some(dns) = &mut self.dns {
            dns.sockets = sockets.clone();
        }
        self.http.sockets = sockets;
    }

    /// The networks of this machine's interfaces as they are now, for
    /// [`dns::Options::own_networks`].
    pub fn own_networks() -> Vec<Network> {
        interfaces::networks()
    }

    /// Tries what only an agent's start would find out: whether its definitions may be registered
    /// and its static zones be served. Changes nothing, on the disk neither.
    ///
    /// # Errors
    /// Such an agent would not start.
    pub fn validate(&self) -> Result<(), ConfigError> {
        local::validate(&self.local, &self.definitions)?;
        self.validate_zones()
    }

    fn dns_addresses(&self) -> Vec<SocketAddr> {
        let all = self
            .dns
            .iter()
            .flat_map(|dns| dns.addresses.iter().map(|ip| (*ip, dns.port)));
        all.map(SocketAddr::from).collect()
    }

    /// Where DNS is off, the static zones are not read.
    fn validate_zones(&self) -> Result<(), ConfigError> {
        let directory = self.zones_dir.as_deref();
        let Some(directory) = directory.filter(|_| self.dns.is_some()) else {
            return Ok(());
        };
        let mut answers = self.answers.clone();
        answers.slow_zones = dns::StaticZones::load(directory)?.origins().to_vec();
        dns::Settings::new(answers)?;
        Ok(())
    }
}

/// Parses HCL for `fuzz/`, and validates its keys as those of a file.
#[cfg(fuzzing)]
pub fn parse_hcl(text: &str) -> Result<serde_json::Value, Problem> {
    let node = hcl::parse("fuzz.hcl", text)?;
    drop(assemble::read(&node));
    Ok(node.to_json())
}

#[cfg(test)]
pub(crate) mod reference;
#[cfg(test)]
mod tests;
