//! The flags of `herald agent`, and the settings they correspond to.

use std::path::PathBuf;

use anyhow::{Result, bail};
use clap::{Arg, ArgAction, ArgMatches, value_parser};

use herald_config::{Format, Setting, SettingValue};

/// Runs an agent until it is interrupted, serving registration over HTTP and lookups over DNS.
/// SIGHUP reloads the configuration. SIGUSR2 stops the agent for a restart: it does not leave the
/// cluster, so its services, sessions and locks remain.
#[derive(Debug, clap::Parser)]
#[command(args = FLAGS.iter().map(Flag::argument))]
pub(in crate::cli) struct Options {
    /// Directory whose .json and .hcl files are read in name order; may be repeated.
    #[arg(long, value_name = "path")]
    pub(super) config_dir: Vec<PathBuf>,
    /// JSON or HCL file to read; may be repeated.
    #[arg(long, value_name = "path")]
    pub(super) config_file: Vec<PathBuf>,
    /// Format of all configuration files, regardless of extension: hcl or json.
    #[arg(long, value_name = "language")]
    pub(super) config_format: Option<Format>,
    /// Development mode: a single in-memory server on 127.0.0.1.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    pub(super) dev: bool,
    /// HCL configuration fragment, which overrides everything else; may be repeated.
    #[arg(long, value_name = "text")]
    pub(super) hcl: Vec<String>,
}

/// A flag that corresponds to a setting.
struct Flag {
    name: &'static str,
    kind: Kind,
    /// The setting's key in the configuration, such as `ports.dns`.
    key: &'static str,
    help: &'static str,
    is_hidden: bool,
}

/// The kind of a flag's [`SettingValue`], with the placeholder for that value in the help text.
/// `Item` is one item of a list, and `Pair` is one `key:value` entry of a map.
#[derive(Clone, Copy)]
enum Kind {
    Boolean,
    Text(&'static str),
    Number(&'static str),
    Item(&'static str),
    Pair(&'static str),
}

/// Defines `FLAGS`. Each entry is a doc comment with the help text, followed by
/// `"flag" Kind("placeholder") => "setting"`. A trailing `hidden` omits the flag from the help.
macro_rules! flags {
    ($(
        $(#[doc = $help:literal])+
        $name:literal $kind:ident $(($word:literal))? => $key:literal $($hidden:ident)?,
    )*) => {
        const FLAGS: &[Flag] = &[$(Flag {
            name: $name,
            kind: Kind::$kind $(($word))?,
            key: $key,
            help: concat!($($help),+),
            is_hidden: !stringify!($($hidden)?).is_empty(),
        }),*];
    };
}

flags! {
    /// Address or address template to advertise to other agents. Default: the bind address.
    "advertise" Text("address") => "advertise_addr",
    /// Address or address template to advertise to other datacenters. Default: the `-advertise`
    /// address.
    "advertise-wan" Text("address") => "advertise_addr_wan",
    /// Alternative DNS domain with the same content.
    "alt-domain" Text("domain") => "alt_domain",
    /// Address for traffic between agents, or a template such as `{{ GetInterfaceIP "eth0" }}`.
    /// Also `HERALD_BIND_INTERFACE` or `CONSUL_BIND_INTERFACE`, which take an interface name.
    "bind" Text("address") => "bind_addr",
    /// Bootstrap a cluster with this server as its first member.
    "bootstrap" Boolean => "bootstrap",
    /// Number of servers to wait for before bootstrapping. Servers that set it must agree on it.
    "bootstrap-expect" Number("count") => "bootstrap_expect",
    /// Space-separated addresses or address templates for HTTP and DNS. Also
    /// `HERALD_CLIENT_INTERFACE` or `CONSUL_CLIENT_INTERFACE`, which take an interface name.
    "client" Text("addresses") => "client_addr",
    /// Maximum bytes of a check's output to store. Default 4096.
    "check_output_max_size" Number("bytes") => "check_output_max_size",
    /// Directory for state that must survive a restart.
    "data-dir" Text("path") => "data_dir",
    /// Name of the datacenter. Default dc1.
    "datacenter" Text("name") => "datacenter",
    /// Wait time of a blocking query that does not specify one. Default 300s.
    "default-query-time" Text("duration") => "default_query_time",
    /// Keep gossip encryption keys in memory only, instead of saving them in `-data-dir`.
    "disable-keyring-file" Boolean => "disable_keyring_file",
    /// Port for DNS; -1 disables it, 0 lets the system choose. Default 8600.
    "dns-port" Number("port") => "ports.dns",
    /// Register the containers of the local Docker or Podman engine that have the label `SERVICE_NAME`.
    "docker" Boolean => "docker.enabled",
    /// Register containers with their addresses in this network, instead of their published ports.
    "docker-network" Text("name") => "docker.network",
    /// DNS domain to serve. Default `consul`.
    "domain" Text("domain") => "domain",
    /// Allow script checks defined in this agent's configuration files.
    "enable-local-script-checks" Boolean => "enable_local_script_checks",
    /// Allow script checks, including those registered over HTTP.
    "enable-script-checks" Boolean => "enable_script_checks",
    /// File that contains the gossip key from `herald keygen`, such as `@gossip.key`. The key
    /// itself is also accepted, but all users of the machine can then read it. Existing keys in
    /// `-data-dir` take precedence.
    "encrypt" Text("@path") => "encrypt",
    /// Port for HTTP; -1 disables it, 0 lets the system choose. Default 8500.
    "http-port" Number("port") => "ports.http",
    /// Port for HTTPS, usually 8501; needs `cert_file` and `key_file`. Default -1, which disables
    /// it.
    "https-port" Number("port") => "ports.https",
    /// Agent to join at startup: a name or address with an optional port; may be repeated. Startup
    /// fails if none of them is reachable.
    "join" Item("address") => "start_join",
    /// Server of another datacenter to join, as with `-join`.
    "join-wan" Item("address") => "start_join_wan",
    /// Log file to write in addition to standard output. The file's creation time is added to its
    /// name. If the path is a directory, the file is created there and named
    /// `herald-<timestamp>.log`.
    "log-file" Text("path") => "log_file",
    /// Size in bytes at which the log file is rotated; 0 means unlimited. Default 0.
    "log-rotate-bytes" Number("bytes") => "log_rotate_bytes",
    /// Age at which the log file is rotated. Default 24h.
    "log-rotate-duration" Text("duration") => "log_rotate_duration",
    /// Number of rotated log files to retain; 0 retains all, -1 none. Default 0.
    "log-rotate-max-files" Number("count") => "log_rotate_max_files",
    /// Log as JSON.
    "log-json" Boolean => "log_json",
    /// Minimum log level: trace, debug, info, warn or error.
    "log-level" Text("level") => "log_level",
    /// Maximum wait time of a blocking query. Default 600s.
    "max-query-time" Text("duration") => "max_query_time",
    /// Name of this node. Default: the host name.
    "node" Text("name") => "node_name",
    /// ID of this node, a UUID. Default: the ID saved in `-data-dir`, or a new one.
    "node-id" Text("uuid") => "node_id",
    /// File to write the process ID to.
    "pid-file" Text("path") => "pid_file",
    /// Gossip protocol version: 2 or 3, which are equivalent in herald.
    "protocol" Number("version") => "protocol" hidden,
    /// Raft protocol version: 3.
    "raft-protocol" Number("version") => "raft_protocol" hidden,
    /// Upstream name server for names outside herald's zones; may be repeated.
    "recursor" Item("address") => "recursors",
    /// Rejoin previously known members, even if this agent left the cluster.
    "rejoin" Boolean => "rejoin_after_leave",
    /// Time between `-retry-join` attempts. Default 30s.
    "retry-interval" Text("duration") => "retry_interval",
    /// Time between `-retry-join-wan` attempts. Default 30s.
    "retry-interval-wan" Text("duration") => "retry_interval_wan",
    /// Agent to join, retrying until one is reachable: a name or address with an optional port; may
    /// be repeated.
    "retry-join" Item("address") => "retry_join",
    /// Server of another datacenter to join, as with `-retry-join`.
    "retry-join-wan" Item("address") => "retry_join_wan",
    /// Number of `-retry-join` attempts after which the agent exits; 0 means unlimited. Default 0.
    "retry-max" Number("count") => "retry_max",
    /// Number of `-retry-join-wan` attempts after which the agent exits; 0 means unlimited. Default
    /// 0.
    "retry-max-wan" Number("count") => "retry_max_wan",
    /// File with the join secret of a closed cluster, such as `@client.secret`. It is needed only
    /// until the agent has joined.
    "secret" Text("@path") => "join_secret",
    /// Do not start outside a closed cluster. `herald init` creates one.
    "secure" Boolean => "secure",
    /// Network segment; only the default segment exists.
    "segment" Text("name") => "segment" hidden,
    /// Network whose agents may join the LAN pool, such as 10.0.0.0/8; may be repeated. Default:
    /// all.
    "serf-lan-allowed-cidrs" Item("network") => "serf_lan_allowed_cidrs",
    /// Address or address template for LAN gossip. Default: the `-bind` address.
    "serf-lan-bind" Text("address") => "serf_lan",
    /// Port for LAN gossip. Default 8301.
    "serf-lan-port" Number("port") => "ports.serf_lan",
    /// Network whose servers may join the WAN pool, such as 10.0.0.0/8; may be repeated. Default:
    /// all.
    "serf-wan-allowed-cidrs" Item("network") => "serf_wan_allowed_cidrs",
    /// Address or address template for WAN gossip. Default: the `-bind` address.
    "serf-wan-bind" Text("address") => "serf_wan",
    /// Port for WAN gossip; -1 disables it. Default 8302.
    "serf-wan-port" Number("port") => "ports.serf_wan",
    /// Run as a server.
    "server" Boolean => "server",
    /// Port for server RPC. Default 8300.
    "server-port" Number("port") => "ports.server",
    /// Serve the web console at /ui/.
    "ui" Boolean => "ui",
    /// Path of the web console, instead of /ui/.
    "ui-content-path" Text("path") => "ui_content_path",
    /// Directory of files to serve instead of the web console.
    "ui-dir" Text("path") => "ui_dir",
    /// Also log to syslog.
    "syslog" Boolean => "enable_syslog",
    /// Reload the configuration when its files change.
    "auto-reload-config" Boolean => "auto_reload_config",
    /// Metadata of this node; may be repeated.
    "node-meta" Pair("key:value") => "node_meta",

    // The flags below belong to unsupported Consul features. The module `unsupported` of
    // `herald_config` says which values they accept.
    /// Network that may write over HTTP; not supported.
    "allow-write-http-from" Item("network") => "http_config.allow_write_http_from" hidden,
    /// Do not derive the node ID from the host, which herald never does.
    "disable-host-node-id" Boolean => "disable_host_node_id" hidden,
    /// Port for the gRPC API of the service mesh, which is never opened.
    "grpc-port" Number("port") => "ports.grpc" hidden,
    /// Like `-grpc-port`, with TLS.
    "grpc-tls-port" Number("port") => "ports.grpc_tls" hidden,
    /// Run as a non-voting server; only false is accepted.
    "non-voting-server" Boolean => "non_voting_server" hidden,
    /// Gateway to another datacenter; not supported.
    "primary-gateway" Item("address") => "primary_gateways" hidden,
    /// Run as a non-voting server; only false is accepted.
    "read-replica" Boolean => "read_replica" hidden,
}

impl Flag {
    fn argument(&self) -> Arg {
        // Match clap's derive, which strips the full stop from doc comments.
        let help = self.help.trim().trim_end_matches('.');
        let flag = Arg::new(self.name).long(self.name).help(help).hide(self.is_hidden);
        match self.kind {
            Kind::Boolean => flag.num_args(0..=1).value_parser(value_parser!(bool)),
            Kind::Text(placeholder) => flag.value_name(placeholder),
            Kind::Number(placeholder) => {
                flag.value_name(placeholder).value_parser(value_parser!(i64))
            }
            Kind::Item(placeholder) | Kind::Pair(placeholder) => {
                flag.value_name(placeholder).action(ArgAction::Append)
            }
        }
    }

    fn value(&self, text: &str) -> Result<SettingValue> {
        Ok(match self.kind {
            Kind::Boolean => SettingValue::Boolean(text.parse()?),
            Kind::Text(_) => SettingValue::Text(text.to_owned()),
            Kind::Number(_) => SettingValue::Number(text.parse()?),
            Kind::Item(_) => SettingValue::Item(text.to_owned()),
            Kind::Pair(form) => {
                // Split at the first colon, since the value may contain more.
                let Some((key, value)) = text.split_once(':') else {
                    bail!("-{} {text:?} is not of the form {form}", self.name);
                };
                SettingValue::Pair(key.to_owned(), value.to_owned())
            }
        })
    }
}

/// Converts the given flags to their settings.
pub(super) fn settings(matches: &ArgMatches) -> Result<Vec<Setting>> {
    let mut settings = Vec::new();
    for flag in FLAGS {
        let Some(occurrences) = matches.get_raw(flag.name) else {
            continue;
        };
        for text in occurrences {
            let value = flag.value(&text.to_string_lossy())?;
            settings.push(Setting { flag: flag.name, key: flag.key, value });
        }
    }
    Ok(settings)
}

#[cfg(test)]
mod tests {
    /// Checks that `docs/configuration.md` is up to date. This test is here because that page names
    /// the flags, which `herald_config` does not know.
    #[test]
    fn configuration_reference_is_current() {
        let flags = super::FLAGS.iter().map(|flag| (flag.key, flag.name));
        herald_config::reference::assert_current(&flags.collect());
    }
}
