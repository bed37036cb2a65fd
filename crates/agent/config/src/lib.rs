//! Agent configuration: reads files and flags, validates them, and builds each component's
//! settings.
//!
//! Each component declares its own settings with the `keys!` macro, and [`Config`] lists the
//! components. Consul's settings keep their names, defaults and meaning. If a setting belongs to a
//! feature that herald does not support, the `unsupported` module rejects it by name.
//!
//! # Loading and reloading
//!
//! 1. `load` reads files and directories in order, as JSON or HCL, into one `document::Node` whose
//!    values know their file and line. Flags and `-hcl` fragments override it.
//! 2. Each component reads its own settings from that tree. Address templates (`template`) select
//!    among this machine's `interfaces`. All errors are reported together, each with its location.
//! 3. `assemble` validates the constraints between settings, and `warnings` collects warnings about
//!    valid but risky settings.
//! 4. Services and checks from files go to the `local` component as one set. That component
//!    registers what is new, removes what the files no longer define, and leaves alone what is
//!    unchanged or was registered over HTTP.
//!
//! SIGHUP, `PUT /v1/agent/reload` and `herald reload` repeat these steps through `agent::reload`.
//! Everything that can fail runs before the first change, and changed settings that need a restart
//! are named in the log.
//!
//! # Adding a setting
//!
//! A setting is one field in the `keys!` block of the component that it controls:
//!
//! ```text
//! /// Maximum number of bytes retained from a check's output.
//! max_output_bytes: usize = 4_096
//!     => size_capped("check_output_max_size", 1_048_576)
//!         .reloads()
//!         .shown("CheckOutputMaxSize"),
//! ```
//!
//! That declares its meaning, default and range, that it can be reloaded, and its name in
//! `/v1/agent/self`. Then:
//!
//! 1. Remove the setting from `unsupported` if it is listed there.
//! 2. For a flag, add a row in `src/cli/agent/options.rs`.
//! 3. If it is the component's first setting with `reloads()`, pass the component its new settings
//!    in `crates/agent/agent/src/reload.rs`.
//! 4. Run `HERALD_WRITE_DOCS=1 cargo test --lib reference`. The doc comment becomes the setting's
//!    text in `docs/configuration.md`, so write it for an operator. Without the variable, these
//!    tests fail if a page is out of date.
//!
//! # Invariants
//!
//! - A [`Config`] exists only if all its values are valid, so nothing later in the program needs to
//!   validate them again.
//! - A configuration is applied whole or not at all, both at startup and on a reload.

mod addresses;
mod advertise;
mod assemble;
mod certificates;
mod closed_cluster;
mod error;
mod flags;
mod identity;
mod interfaces;
mod level;
mod load;
mod membership;
mod memory;
mod node_id;
mod recursors;
mod restart_keys;
mod security;
mod template;
mod unsupported;
mod warnings;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use nix::syslog::Facility;

use herald_acl::rule::RuleParser;
use herald_api as api;
use herald_dns as dns;
use herald_document::keys;
use herald_document::keys::Keys as _;
use herald_hooks::watch;
use herald_http as http;
use herald_leader as leader;
use herald_local as local;
use herald_operator::{backups, data_dir, statsd};
use herald_rpc::Config as RpcConfig;
use herald_runtime::activation::InheritedSockets;
use herald_runtime::log::FileConfig;
use herald_runtime::metrics;
use herald_runtime::rate_limit::RequestLimits;
use herald_tls::{AgentTlsConfig, Protocol, Tls};
use herald_types::Network;

pub use advertise::{AdvertiseError, Candidate};
pub use error::ConfigError;
pub use flags::{FileVersions, Flags, Format, Setting, SettingValue, UnknownFormat};
pub use herald_document::Problem;
use identity::HostSettings;
pub use identity::Identity;
pub use identity::raft_directory;
pub use level::Level;
#[cfg(fuzzing)]
pub use load::parse_hcl;
pub use load::{ASSUMED_DATA_DIR, ServiceFile, read_services, read_services_to_remove};
pub use membership::{Gossip, Join, Pool};
pub use membership::{KeyFileError, resolve_key_argument};
pub use node_id::NodeIdFileError;
pub use restart_keys::RestartKeys;
pub use security::closed_cluster_store;
pub use security::{CertificateSource, SecretSetting, Security};

/// Parses the rules of ACL policies, which have the syntax of configuration files.
pub const RULE_PARSER: RuleParser = RuleParser::new(herald_hcl::parse_unmerged);

// Each field is `name: Type = default => how it is read`. `key` and `integer` read the named
// setting, `nested()` means that the field's type declares settings of its own, and `derived()`
// means that the field is computed from other settings. The `fn new` after the struct declares a
// constructor, whose arguments the defaults may use.
keys! {
    /// The validated configuration of an agent.
    #[derive(Clone, Debug)]
    pub struct Config {
        /// The identity of the agent.
        identity: Identity = identity.clone() => nested(),
        /// Logging settings.
        log: Log => nested(),
        /// Metric naming and filtering.
        metrics: metrics::Naming => nested(),
        /// Where metrics are pushed to.
        statsd: statsd::Config => nested(),
        /// The registration of containers.
        docker: herald_docker::Config => nested(),
        /// The query log, dnstap, and the counting of callers.
        tap: herald_dns_tap::Config => nested(),
        /// Reloads the configuration by itself, within two seconds after a configuration file has
        /// changed. Renewed TLS files are picked up regardless.
        auto_reload: bool => key("auto_reload_config").shown("AutoReloadConfig"),
        /// File that holds the process ID while the agent runs.
        pid_file: Option<PathBuf> => key("pid_file"),
        /// Which signals make the agent leave the cluster instead of just stopping.
        leave: Leave = Leave::new(identity.server) => nested(),
        /// The agent's gossip pools.
        gossip: Gossip = Gossip::new(host, identity) => nested(),
        /// The RPC server. `None` on a client agent.
        rpc: Option<RpcConfig> = host.rpc(identity) => nested(),
        /// The connection pool for RPCs to servers.
        rpc_pool: herald_rpc::PoolConfig,
        /// The connection pool for RPCs to other datacenters. Only its source address may differ.
        wan_rpc_pool: herald_rpc::PoolConfig,
        /// TLS certificates, and which peers must present one. Default: no TLS.
        tls: AgentTlsConfig => nested(),
        /// Membership in a closed cluster.
        security: Security => nested(),
        /// The loaded certificates of each protocol that uses TLS. The components share them.
        certificates: Vec<(Protocol, Tls)>,
        /// Access control and the audit log.
        acl: herald_acl::Config => nested(),
        /// Raft settings of a server.
        raft: herald_raft::Config = identity.raft() => nested(),
        /// Scheduled snapshots of a server.
        backups: backups::Config => nested(),
        /// The free space that a server keeps on its disk.
        disk: data_dir::Config => nested(),
        /// Reads and writes of the replicated state.
        api: api::Config = api::Config::new(identity.datacenter.clone(), identity.server_address)
            => nested(),
        /// Maximum memory for a server's catalog, in bytes. A full catalog rejects writes that
        /// would grow it; 0 means unlimited. Default: a quarter of the memory available to the
        /// process.
        max_catalog_bytes: u64 = memory::available_bytes().map_or(0, |bytes| bytes / 4)
            => integer("limits.catalog_max_bytes", 0..=i64::MAX).reloads(),
        /// Maximum memory for a server's KV store, in bytes. A full store rejects writes that would
        /// add a key or enlarge a value; 0 means unlimited. Default: a quarter of the memory
        /// available to the process.
        max_kv_bytes: u64 = memory::available_bytes().map_or(0, |bytes| bytes / 4)
            => integer("limits.kv_max_bytes", 0..=i64::MAX).reloads(),
        /// Maximum memory for a server's sessions, in bytes; 0 means unlimited. A session takes
        /// about 750 bytes. At the limit, new sessions are rejected.
        max_session_bytes: u64 = 134_217_728
            => integer("limits.session_max_bytes", 0..=i64::MAX).reloads(),
        /// Limits on the rate of HTTP requests and RPCs from one client address.
        request_limits: RequestLimits => nested(),
        /// Services and checks of this node.
        local: local::Config
            = local::Config::new(identity.node_entry(), identity.server, identity.state_dir()) => nested(),
        /// Services and checks that the agent registers. Each setting takes one definition or a
        /// list of them. Default: none.
        definitions: local::FileDefinitions => local::FileDefinitions::key().reloads(),
        /// Watches that the agent runs: one definition or a list of them. Default: none.
        watches: Vec<watch::WatchDefinition> => key_with("watches", watch::WatchDefinition::read_all).reloads(),
        /// Prevents the agent from running `herald exec` commands. With `false`, anyone who can
        /// write KV entries and fire events can run any program as the agent's user.
        disable_remote_exec: bool = true => key("disable_remote_exec").shown("DisableRemoteExec"),
        /// Settings of the leader's reconciler, including this node's own catalog entry.
        leader: leader::ReconcilerConfig = leader::ReconcilerConfig {
            node: identity.node_entry(),
            datacenter: identity.datacenter.clone(),
            interval: Duration::from_secs(60),
            verifies_servers: false,
            has_acls: false,
        },
        /// Options that determine the content of DNS answers.
        dns_options: dns::Options
            = dns::Options::new(identity.datacenter.clone(), identity.node.clone()) => nested(),
        /// Directory of zone files that DNS serves as static zones.
        zones_dir: Option<PathBuf> => key("zones_dir"),
        /// DNS listener settings. `None` if DNS is disabled.
        dns: Option<dns::Config> = host.dns(identity) => nested(),
        /// HTTP server settings, with no listen address if HTTP is disabled.
        http: http::Config = host.http(identity) => nested(),
        /// The flags this configuration was loaded from, retained for reloads.
        flags: Flags,
        /// The state of the files before they were read.
        file_versions: Option<FileVersions>,
        /// The values as configured, for detecting changes that need a restart.
        restart_keys: RestartKeys,
        /// Warnings about settings that were accepted but that an operator should know about.
        warnings: Vec<String> => derived().reloads(),
    }
    fn new(host: &HostSettings, identity: &Identity);
}

keys! {
    /// Logging settings.
    #[derive(Clone, Debug)]
    pub struct Log {
        /// Minimum log level: `trace`, `debug`, `info`, `warn` or `error`.
        level: Level = Level::Info => key("log_level").reloads().shown_as("LogLevel", as_string),
        /// Writes the log as one JSON object per line.
        json: bool => key("log_json"),
        /// Log files, written in addition to standard output.
        file: Option<FileConfig> => log_file(),
        /// Also sends the log to the local syslog daemon.
        syslog: bool => key("enable_syslog"),
        /// The facility of those messages, such as `DAEMON`, or `LOCAL0` to `LOCAL7`. Default: `LOCAL0`.
        facility: Facility = Facility::LOG_LOCAL0
            => key_with("syslog_facility", |field| {
                field.non_empty()?.parse("a string", parse_facility)
            }),
    }
}

/// The string names no syslog facility that programs may use.
#[derive(Debug, thiserror::Error)]
#[error("{name:?} is not USER, MAIL, DAEMON, AUTH, SYSLOG, LPR, NEWS, UUCP, or LOCAL0 to LOCAL7")]
struct UnknownFacility {
    name: String,
}

/// Parses the name of a syslog facility (RFC 5424 §6.2.1) that programs may use.
fn parse_facility(name: &str) -> Result<Facility, UnknownFacility> {
    Ok(match &*name.to_ascii_uppercase() {
        "USER" => Facility::LOG_USER,
        "MAIL" => Facility::LOG_MAIL,
        "DAEMON" => Facility::LOG_DAEMON,
        "AUTH" => Facility::LOG_AUTH,
        "SYSLOG" => Facility::LOG_SYSLOG,
        "LPR" => Facility::LOG_LPR,
        "NEWS" => Facility::LOG_NEWS,
        "UUCP" => Facility::LOG_UUCP,
        "LOCAL0" => Facility::LOG_LOCAL0,
        "LOCAL1" => Facility::LOG_LOCAL1,
        "LOCAL2" => Facility::LOG_LOCAL2,
        "LOCAL3" => Facility::LOG_LOCAL3,
        "LOCAL4" => Facility::LOG_LOCAL4,
        "LOCAL5" => Facility::LOG_LOCAL5,
        "LOCAL6" => Facility::LOG_LOCAL6,
        "LOCAL7" => Facility::LOG_LOCAL7,
        _ => return Err(UnknownFacility { name: name.to_owned() }),
    })
}

/// Declares the log file settings, which take effect only if a path is set.
fn log_file() -> keys::Key<Option<FileConfig>> {
    // The name is empty, because `FileConfig` declares the individual settings.
    keys::Key::new("", |source| {
        let mut file = FileConfig::default();
        let apply_settings = FileConfig::read(source);
        apply_settings(&mut file);

        let has_path = !file.path.as_os_str().is_empty();
        // The outer `Some` means that the settings were read. The inner `Option` is the field's
        // value.
        Some(has_path.then_some(file))
    })
}

keys! {
    /// Which signals make an agent leave the cluster before it stops.
    #[derive(Clone, Copy, Debug)]
    pub struct Leave {
        /// Makes the agent leave the cluster on SIGTERM before it stops. Default: `true` on a
        /// client agent, `false` on a server.
        on_terminate: bool = !server => key("leave_on_terminate"),
        /// Makes the agent stop on SIGINT without leaving the cluster. Default: `false` on a client
        /// agent, `true` on a server.
        on_interrupt: bool = !server
            => key_with("skip_leave_on_interrupt", |skip| Some(!skip.get::<bool>()?)),
        /// Maximum time that a leaving server waits for the other servers to take over.
        drain: Duration = Duration::from_secs(5)
            => key("performance.leave_drain_time").shown_as("LeaveDrainTime", as_go_duration),
    }
    fn new(server: bool);
}

impl Config {
    /// Returns the effective configuration after a reload: `self` with the reloadable settings of
    /// `new`.
    #[must_use]
    pub fn reloaded(&self, new: &Self) -> Self {
        let mut reloaded = self.clone();
        reloaded.reload(new);
        // This node's catalog entry contains the node metadata, which is reloadable, so rebuild the
        // entry.
        reloaded.local.node = reloaded.identity.node_entry();
        reloaded
    }

    /// Returns whether DNS counts its callers. That keeps the kernel from answering.
    pub fn counts_callers(&self) -> bool {
        let uses_kernel = self.dns.as_ref().is_some_and(|dns| !dns.kernel_interfaces.is_empty());
        self.tap.counts_callers.unwrap_or(!uses_kernel)
    }

    /// Returns the configuration as JSON under Consul's names, without secrets.
    pub fn to_debug_json(&self) -> serde_json::Value {
        // These fields derive from several settings. All other fields are declared next to their
        // setting.
        let mut json = serde_json::json!({
            // Nomad reads these three to find out whether there is a service mesh.
            "ConnectEnabled": false,
            "GRPCPort": -1,
            "GRPCTLSPort": -1,
            "DNSAddrs": self.dns_addresses().iter().map(keys::as_tcp_url).collect::<Vec<_>>(),
            "DNSPort": self.dns.as_ref().map_or(-1, |dns| i32::from(dns.port)),
            "HTTPSPort": self.http.listen_tls.first().map_or(-1, |address| i32::from(address.port())),
            "VerifyIncomingHTTPS": self.tls.select(Protocol::Https).verify_incoming,
            "VerifyIncomingRPC": self.tls.rpc().verify_incoming,
            "VerifyOutgoing": self.tls.rpc().verifies_servers(),
        });
        if let Some(rpc) = &self.rpc {
            let advertised = self.identity.server_address;
            json["RPCAdvertiseAddr"] = keys::as_tcp_url(&advertised);
            json["RPCBindAddr"] =
                keys::as_tcp_url(&SocketAddr::new(rpc.bind.ip(), advertised.port()));
        }
        // Add the fields that settings declare with `shown` or `shown_as`.
        self.show(&mut json);
        json
    }

    /// Hands the `sockets` that were inherited from systemd to DNS and HTTP. Closes each socket
    /// that matches none of their listen addresses.
    pub fn adopt_sockets(&mut self, mut sockets: InheritedSockets) {
        // DNS listens on both UDP and TCP; HTTP only on TCP.
        let udp_addresses = self.dns_addresses();
        let dns_tls = self.dns.as_ref().map_or(&[][..], |dns| &dns.listen_tls);
        let http = &self.http;
        let tcp_addresses = [&udp_addresses, dns_tls, &http.listen, &http.listen_tls].concat();
        let workers = self.dns.as_ref().map_or(0, dns::Config::worker_count);
        sockets.retain_configured(&udp_addresses, &tcp_addresses, workers);
        if let Some(dns) = &mut self.dns {
            dns.sockets = sockets.clone();
        }
        self.http.sockets = sockets;
    }

    /// Returns what this agent asks of a closed cluster.
    pub fn application(&self) -> herald_trust::Application {
        herald_trust::Application {
            node: self.identity.node.to_string(),
            datacenter: self.identity.datacenter.to_string(),
            domain: self.dns_options.domain.clone(),
            role: self.identity.role(),
            has_gossip: self.identity.has_gossip,
            address: self.identity.server_address,
        }
    }

    /// Returns the name in the certificates of this datacenter's agents with `role`, such as
    /// `server.dc1.consul`. This is Consul's convention.
    pub fn certificate_name(&self, role: herald_pki::Role) -> String {
        format!("{role}.{}.{}", self.identity.datacenter, self.dns_options.domain)
    }

    /// Returns the current networks of this machine's interfaces, for
    /// [`dns::Options::local_networks`].
    pub fn local_networks() -> Vec<Network> {
        interfaces::networks()
    }

    /// Checks what would otherwise fail only at startup: that the services and checks can be
    /// registered, and that the static zones can be served. Has no side effects, on disk or
    /// otherwise.
    ///
    /// # Errors
    /// An agent with this configuration would fail to start.
    pub fn validate(&self) -> Result<(), ConfigError> {
        local::validate(&self.local, &self.definitions)?;
        self.validate_zones()
    }

    fn dns_addresses(&self) -> Vec<SocketAddr> {
        let Some(dns) = &self.dns else {
            return Vec::new();
        };
        dns.addresses.iter().map(|ip| SocketAddr::new(*ip, dns.port)).collect()
    }

    /// Validates the static zones, unless DNS is disabled.
    fn validate_zones(&self) -> Result<(), ConfigError> {
        if self.dns.is_none() {
            return Ok(());
        }
        let Some(directory) = self.zones_dir.as_deref() else {
            return Ok(());
        };

        // The DNS settings validate the zones' origins against the agent's own domains.
        let mut options = self.dns_options.clone();
        options.static_zones = dns::StaticZones::load(directory)?.origins().to_vec();
        dns::Settings::new(options)?;
        Ok(())
    }
}

#[cfg(any(test, feature = "test-support"))]
pub mod reference;
#[cfg(test)]
mod tests;
