//! The configuration of local registrations and their limits.

use std::path::PathBuf;
use std::time::Duration;

use herald_document::keys;
use herald_health::subprocess::{Account, Restrictions};
use herald_health::{AgentTls, CheckRunner};
use herald_tls::Tls;
use herald_types::{Network, Node};

use super::{NodeCount, StartError};

keys! {
    /// The configuration of local registrations and their limits.
    #[derive(Clone, Debug)]
    pub struct Config {
        /// This node's own entry; see [`node_entry`](super::node_entry).
        node: Node = node,
        /// Whether this agent is a server, which manages the service `consul` itself.
        server: bool = server,
        /// Limits on registrations and checks.
        limits: Limits => nested(),
        /// The timing of catalog syncs.
        sync: SyncConfig,
        /// Where registrations and check states are persisted; `None` holds them in memory only.
        data_dir: Option<PathBuf> = data_dir,
    }
    pub fn new(node: Node, server: bool, data_dir: Option<PathBuf>);
}

keys! {
    /// Limits on registrations and checks.
    #[derive(Clone, Debug)]
    pub struct Limits {
        /// Maximum number of services.
        max_services: usize = 65_536,
        /// Maximum number of checks.
        max_checks: usize = 262_144,
        /// Maximum size of a check's stored output, in bytes, at most 1 MiB.
        max_output_bytes: usize = 4_096
            => size_capped("check_output_max_size", 1_048_576)
                .reloads().shown("CheckOutputMaxSize"),
        /// Stores no output of checks, so that only a change of status causes a write. The log
        /// still shows the output with which a check changes its status.
        discard_output: bool => key("discard_check_output").reloads().shown("DiscardCheckOutput"),
        /// Makes checks present the agent's certificate for RPC, and trust its CAs instead of the
        /// system's. This includes checks that are registered over HTTP.
        use_agent_tls: bool => key("enable_agent_tls_for_checks").shown("EnableAgentTLSForChecks"),
        /// With `enable_agent_tls_for_checks`, the name that certificates are verified against if a
        /// check has no `tls_server_name`. Default: the host of the check's target.
        server_name: String => key("server_name").shown("ServerName"),
        /// The agent's certificate and CAs for RPC, if it has TLS settings and checks use them.
        agent_tls: Option<Tls>,
        /// Checks may not connect to link-local addresses or cloud metadata services, unless the
        /// address is in one of these networks. Also, an HTTP check that was registered over HTTP
        /// shows the response body only for this machine, its service's address and these networks.
        check_allowed_networks: Vec<Network> => key("check_allowed_networks").reloads(),
        /// Names of further environment variables that script checks inherit from the agent. They
        /// always get `PATH`, `HOME`, `USER`, `LOGNAME`, `SHELL`, `TMPDIR`, `TZ`, the locale, and
        /// the `CONSUL_` and `HERALD_` variables that hold no secrets.
        check_env_vars: Vec<String> => key("check_env_vars").reloads(),
        /// The user that script checks run as, with only that user's primary group. The agent must
        /// run as root. Default: the agent's user.
        check_user: Option<Account>
            => key_with("check_user", |field| {
                Some(field.non_empty()?.parse("a user name as a string", str::parse))
            }).reloads(),
        /// When the output of a check changes but its status does not, the agent waits at most this
        /// long before it syncs the new output to the catalog.
        check_update_interval: Duration = Duration::from_secs(300)
            => key("check_update_interval").reloads().shown_as("CheckUpdateInterval", as_go_duration),
        /// `herald services drain` removes an instance from lookups until the instance is
        /// registered again over HTTP. If the new registration has the same address and port, the
        /// drain still lasts at least this long, counted from its start.
        drain_hold_time: Duration = Duration::from_secs(30) => key("drain_hold_time").reloads(),
        /// Allows script checks, which run programs, whether they are defined in configuration
        /// files or registered over HTTP.
        enable_script_checks: bool => key("enable_script_checks").reloads(),
        /// Allows script checks, which run programs, but only if they are defined in this agent's
        /// configuration files.
        enable_local_script_checks: bool => key("enable_local_script_checks").reloads(),
        /// Maximum number of check runs in flight.
        max_runs: usize = 512,
        /// Maximum number of check runs in flight that execute programs.
        max_programs: usize = 64,
    }
}

/// The timing of catalog syncs.
#[derive(Clone, Debug, smart_default::SmartDefault)]
pub struct SyncConfig {
    /// The interval between full syncs in a cluster of up to 128 nodes. Up to 100% of random jitter
    /// is added. Default 60 s.
    #[default(Duration::from_secs(60))]
    pub interval: Duration,
    /// The number of nodes in the cluster; larger clusters sync less often. Defaults to 1.
    pub nodes: NodeCount,
    /// The backoff after a first failure; it doubles with each further one. Default 100 ms.
    #[default(Duration::from_millis(100))]
    pub min_backoff: Duration,
    /// The maximum backoff. Up to 100% of random jitter is added. Default 15 s.
    #[default(Duration::from_secs(15))]
    pub max_backoff: Duration,
    /// How long a change waits for the catalog before it is acknowledged anyway. Default 250 ms.
    #[default(Duration::from_millis(250))]
    pub ack_timeout: Duration,
}

impl Limits {
    /// Passes on the limits that `runner` enforces.
    pub fn apply_to(&self, runner: &CheckRunner) {
        let agent_tls = self
            .agent_tls
            .clone()
            .map(|tls| AgentTls { tls, server_name: self.server_name.clone() });
        runner.set_agent_tls(agent_tls);
        runner.set_allowed_networks(self.check_allowed_networks.clone());
        runner.set_restrictions(Restrictions {
            env_vars: self.check_env_vars.clone(),
            user: self.check_user.clone(),
        });
    }
}

impl Config {
    pub(super) fn validate(&self) -> Result<(), StartError> {
        let what = if self.limits.max_runs == 0 {
            "the maximum number of concurrent check runs"
        } else if self.limits.max_programs == 0 {
            "the maximum number of concurrent script checks"
        } else if self.sync.interval.is_zero() {
            "the full sync interval"
        } else if self.sync.min_backoff.is_zero() {
            "the minimum sync backoff"
        } else if self.sync.max_backoff.is_zero() {
            "the maximum sync backoff"
        } else {
            return Ok(());
        };
        Err(StartError::Zero { what })
    }
}
