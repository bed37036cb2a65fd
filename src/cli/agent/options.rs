//! The flags of `herald agent`, and the keys of configuration files that they stand for.

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::{Arg, ArgAction, ArgMatches, value_parser};

use crate::config::{Format, Setting, SettingValue};

/// Runs an agent until it is interrupted: registration over HTTP, answers over DNS. SIGHUP reloads it. SIGUSR2
/// stops it for a restart: it does not leave the cluster, so its services, sessions and locks stay.
#[derive(Debug, clap::Parser)]
#[command(args = FLAGS.iter().map(Flag::argument))]
pub(in crate::cli) struct Options {
    /// Directory whose .json and .hcl files are read in name order; may be repeated.
    #[arg(long, value_name = "path")]
    pub(super) config_dir: Vec<PathBuf>,
    /// JSON or HCL file to read; may be repeated.
    #[arg(long, value_name = "path")]
    pub(super) config_file: Vec<PathBuf>,
    /// Language of all configuration files, whatever their names: hcl or json.
    #[arg(long, value_name = "language")]
    pub(super) config_format: Option<Format>,
    /// Development mode: one server in memory on 127.0.0.1.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    pub(super) dev: bool,
    /// A piece of configuration in HCL, which wins over all else; may be repeated.
    #[arg(long, value_name = "text")]
    pub(super) hcl: Vec<String>,
}

/// A flag that stands for a key.
struct Flag {
    name: &'static str,
    kind: Kind,
    key: &'static str,
    help: &'static str,
    is_hidden: bool,
}

/// The kind of a flag's [`SettingValue`], with the word for it in the help.
#[derive(Clone, Copy)]
enum Kind {
    Boolean,
    Text(&'static str),
    Number(&'static str),
    Item(&'static str),
    Pair(&'static str),
}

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
    /// Address to advertise to others, or a template. Default: the one bound to.
    "advertise" Text("address") => "advertise_addr",
    /// Address to advertise to other datacenters, or a template. Default: that of `-advertise`.
    "advertise-wan" Text("address") => "advertise_addr_wan",
    /// A second domain with the same content.
    "alt-domain" Text("domain") => "alt_domain",
    /// Address for traffic between agents, or a template: `{{ GetInterfaceIP "eth0" }}`. Also
    /// `HERALD_BIND_INTERFACE` or `CONSUL_BIND_INTERFACE`: the name of an interface.
    "bind" Text("address") => "bind_addr",
    /// Start a cluster with this server as its first.
    "bootstrap" Boolean => "bootstrap",
    /// Servers to wait for before a cluster starts; the same on all of them.
    "bootstrap-expect" Number("count") => "bootstrap_expect",
    /// Addresses for HTTP and DNS, with blanks between them, or templates. Also
    /// `HERALD_CLIENT_INTERFACE` or `CONSUL_CLIENT_INTERFACE`: the name of an interface.
    "client" Text("addresses") => "client_addr",
    /// Most octets of a check's output that are kept. Default 4096.
    "check_output_max_size" Number("octets") => "check_output_max_size",
    /// Directory for what must survive a restart.
    "data-dir" Text("path") => "data_dir",
    /// Name of the datacenter. Default dc1.
    "datacenter" Text("name") => "datacenter",
    /// How long a long poll waits that names no time. Default 300s.
    "default-query-time" Text("duration") => "default_query_time",
    /// Keep the keys of gossip in memory only, not in files of `-data-dir`.
    "disable-keyring-file" Boolean => "disable_keyring_file",
    /// Port for DNS; -1 is off, 0 lets the system choose. Default 8600.
    "dns-port" Number("port") => "ports.dns",
    /// Domain to answer for. Default consul.
    "domain" Text("domain") => "domain",
    /// Let checks from this agent's own files start programs.
    "enable-local-script-checks" Boolean => "enable_local_script_checks",
    /// Let checks start programs, also those that are registered over HTTP.
    "enable-script-checks" Boolean => "enable_script_checks",
    /// File of the key for gossip that `herald keygen` makes, as in `@gossip.key`; or the key itself,
    /// which all users of the machine can then read. Where `-data-dir` has keys already, those count.
    "encrypt" Text("@path") => "encrypt",
    /// Port for HTTP; -1 is off, 0 lets the system choose. Default 8500.
    "http-port" Number("port") => "ports.http",
    /// Agent to join at the start: name or address, with an optional port; may be repeated. The
    /// start fails if none of them is reached.
    "join" Item("address") => "start_join",
    /// Server of another datacenter to join, as with `-join`.
    "join-wan" Item("address") => "start_join_wan",
    /// File for the log, besides standard output; the time when it was begun is added to its name. A
    /// directory stands for herald.log in it.
    "log-file" Text("path") => "log_file",
    /// Octets after which a new file begins; 0 is no bound. Default 0.
    "log-rotate-bytes" Number("octets") => "log_rotate_bytes",
    /// Age at which a new file begins. Default 24h.
    "log-rotate-duration" Text("duration") => "log_rotate_duration",
    /// Older files that are kept; 0 keeps all, -1 none. Default 0.
    "log-rotate-max-files" Number("count") => "log_rotate_max_files",
    /// Log as JSON.
    "log-json" Boolean => "log_json",
    /// How much to log: trace, debug, info, warn or error.
    "log-level" Text("level") => "log_level",
    /// How long a long poll may wait. Default 600s.
    "max-query-time" Text("duration") => "max_query_time",
    /// Name of this node. Default: the host's name.
    "node" Text("name") => "node_name",
    /// Id of this node, a UUID. Default: a new one.
    "node-id" Text("uuid") => "node_id",
    /// File for the process id.
    "pid-file" Text("path") => "pid_file",
    /// Version of the gossip protocol: 2 or 3, which are the same here.
    "protocol" Number("version") => "protocol",
    /// Version of the servers' own protocol: 3.
    "raft-protocol" Number("version") => "raft_protocol",
    /// Name server for names outside herald's zones; may be repeated.
    "recursor" Item("address") => "recursors",
    /// Join the members that were known before, although this agent had left.
    "rejoin" Boolean => "rejoin_after_leave",
    /// Time between two attempts of `-retry-join`. Default 30s.
    "retry-interval" Text("duration") => "retry_interval",
    /// Time between two attempts of `-retry-join-wan`. Default 30s.
    "retry-interval-wan" Text("duration") => "retry_interval_wan",
    /// Agent to join, tried again until one is reached: name or address, with an optional port; may
    /// be repeated.
    "retry-join" Item("address") => "retry_join",
    /// Server of another datacenter to join, as with `-retry-join`.
    "retry-join-wan" Item("address") => "retry_join_wan",
    /// Attempts of `-retry-join` after which the agent stops; 0 is no bound. Default 0.
    "retry-max" Number("count") => "retry_max",
    /// Attempts of `-retry-join-wan` after which the agent stops; 0 is no bound. Default 0.
    "retry-max-wan" Number("count") => "retry_max_wan",
    /// Network segment; there is only the default one.
    "segment" Text("name") => "segment",
    /// Network whose agents may be in the pool of the datacenter, as in 10.0.0.0/8; may be
    /// repeated. Default: all.
    "serf-lan-allowed-cidrs" Item("network") => "serf_lan_allowed_cidrs",
    /// Address for gossip within the datacenter, or a template. Default: that of `-bind`.
    "serf-lan-bind" Text("address") => "serf_lan",
    /// Port for gossip within the datacenter. Default 8301.
    "serf-lan-port" Number("port") => "ports.serf_lan",
    /// Network whose servers may be in the pool of all datacenters, as in 10.0.0.0/8; may be
    /// repeated. Default: all.
    "serf-wan-allowed-cidrs" Item("network") => "serf_wan_allowed_cidrs",
    /// Address for gossip between datacenters, or a template. Default: that of `-bind`.
    "serf-wan-bind" Text("address") => "serf_wan",
    /// Port for gossip between datacenters; -1 is off. Default 8302.
    "serf-wan-port" Number("port") => "ports.serf_wan",
    /// Run as a server.
    "server" Boolean => "server",
    /// Port of the servers' own protocol. Default 8300.
    "server-port" Number("port") => "ports.server",
    /// Serve the console at /ui/.
    "ui" Boolean => "ui",
    /// Path of the console instead of /ui/.
    "ui-content-path" Text("path") => "ui_content_path",
    /// Metadata of this node; may be repeated.
    "node-meta" Pair("key:value") => "node_meta",

    // herald lacks the features of the hidden flags, which may only be turned off.
    /// Network that may write over HTTP.
    "allow-write-http-from" Item("network") => "http_config.allow_write_http_from" hidden,
    /// Make no node id of the host: it never is.
    "disable-host-node-id" Boolean => "disable_host_node_id" hidden,
    /// Port for gRPC: only -1, off.
    "grpc-port" Number("port") => "ports.grpc" hidden,
    /// Port for gRPC with TLS: only -1, off.
    "grpc-tls-port" Number("port") => "ports.grpc_tls" hidden,
    /// Port for HTTPS: only -1, off.
    "https-port" Number("port") => "ports.https" hidden,
    /// Whether a server never votes: only false.
    "non-voting-server" Boolean => "non_voting_server" hidden,
    /// Gateway to another datacenter.
    "primary-gateway" Item("address") => "primary_gateways" hidden,
    /// Whether a server never votes: only false.
    "read-replica" Boolean => "read_replica" hidden,
    /// Log to syslog: only false.
    "syslog" Boolean => "enable_syslog" hidden,
    /// Directory of another page for people.
    "ui-dir" Text("path") => "ui_dir" hidden,
}

impl Flag {
    fn argument(&self) -> Arg {
        let help = self.help.trim().trim_end_matches('.');
        let flag = Arg::new(self.name).long(self.name);
        let flag = flag.help(help).hide(self.is_hidden);
        match self.kind {
            Kind::Boolean => flag.num_args(0..=1).value_parser(value_parser!(bool)),
            Kind::Text(word) => flag.value_name(word),
            Kind::Number(word) => flag.value_name(word).value_parser(value_parser!(i64)),
            Kind::Item(word) | Kind::Pair(word) => flag.value_name(word).action(ArgAction::Append),
        }
    }

    fn value(&self, text: &str) -> Result<SettingValue> {
        Ok(match self.kind {
            Kind::Boolean => SettingValue::Boolean(text.parse()?),
            Kind::Text(_) => SettingValue::Text(text.to_owned()),
            Kind::Number(_) => SettingValue::Number(text.parse()?),
            Kind::Item(_) => SettingValue::Item(text.to_owned()),
            Kind::Pair(form) => {
                let complaint = || format!("-{} {text:?} is not of the form {form}", self.name);
                let (key, value) = text.split_once(':').with_context(complaint)?;
                SettingValue::Pair(key.to_owned(), value.to_owned())
            }
        })
    }
}

/// Gives the settings of the flags that stand for keys.
pub(super) fn settings(matches: &ArgMatches) -> Result<Vec<Setting>> {
    let mut settings = Vec::new();
    for flag in FLAGS {
        for text in matches.get_raw(flag.name).into_iter().flatten() {
            let value = flag.value(&text.to_string_lossy())?;
            settings.push(setting(flag.name, flag.key, value));
        }
    }
    Ok(settings)
}

pub(super) fn setting(flag: &'static str, key: &'static str, value: SettingValue) -> Setting {
    Setting { flag, key, value }
}

#[cfg(test)]
mod tests {
    /// This test stands here because `config` does not know the flags.
    #[test]
    fn the_configuration_reference_is_current() {
        let flags = super::FLAGS.iter().map(|flag| (flag.key, flag.name));
        crate::config::reference::assert_current(&flags.collect());
    }
}
