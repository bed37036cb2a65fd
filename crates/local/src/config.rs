//! What the agent registers and how much it may.

use std::path::PathBuf;
use std::time::Duration;

use herald_base::document::keys;
use herald_types::{Network, Node};

use super::{NodeCount, StartError};

keys! {
    /// What the agent registers and how much it may.
    #[derive(Clone, Debug)]
    pub struct Config {
        /// This node's own entry; see [`node_entry`](super::node_entry).
        node: Node = node,
        /// Whether this agent is a server, which keeps the service `consul` by itself.
        server: bool = server,
        /// Bounds of registrations and checks.
        limits: Limits => part(),
        /// When the catalog is told.
        sync: SyncConfig,
        /// Where registrations and states of checks are kept; `None` keeps them in memory only.
        data_dir: Option<PathBuf> = data_dir,
    }
    pub fn new(node: Node, server: bool, data_dir: Option<PathBuf>);
}

keys! {
    /// Bounds of registrations and checks.
    #[derive(Clone, Debug)]
    pub struct Limits {
        /// Most services.
        services_max: usize = 65_536,
        /// Most checks.
        checks_max: usize = 262_144,
        /// Most octets that the agent keeps of a check's output.
        output_octets_max: usize = 4_096
            => integer("check_output_max_size", 1..=1_048_576)
                .reloads().shown("CheckOutputMaxSize"),
        /// Networks that checks may reach although they are link-local or hold the metadata service
        /// of a cloud.
        check_allowed_networks: Vec<Network> => key("check_allowed_networks").reloads(),
        /// Longest delay until the catalog learns a new output of a check whose status is the same.
        check_update_interval: Duration = Duration::from_secs(300)
            => key("check_update_interval").reloads().shown_as("CheckUpdateInterval", time),
        /// Time for which a drain holds against a new registration of the instance with the same
        /// address and port. The drain then ends when this time is over.
        drain_hold_time: Duration = Duration::from_secs(30) => key("drain_hold_time").reloads(),
        /// Lets checks start programs, also checks that are registered over HTTP.
        enable_script_checks: bool => key("enable_script_checks").reloads(),
        /// Lets only the checks in this agent's own files start programs.
        enable_local_script_checks: bool => key("enable_local_script_checks").reloads(),
        /// Most runs of checks in flight.
        runs_max: usize = 512,
        /// Most of those that start programs.
        programs_max: usize = 64,
    }
}

/// When the catalog is told.
#[derive(Clone, Debug, smart_default::SmartDefault)]
pub struct SyncConfig {
    /// Time between two full comparisons in a cluster of up to 128 nodes, and up to as much again.
    /// Default 60 s.
    #[default(Duration::from_secs(60))]
    pub interval: Duration,
    /// How many nodes there are: more compare less often. Default one.
    pub nodes: NodeCount,
    /// First pause after a failure; it doubles with each further one. Default 100 ms.
    #[default(Duration::from_millis(100))]
    pub retry_min: Duration,
    /// Longest pause after failures, and up to as much again. Default 15 s.
    #[default(Duration::from_secs(15))]
    pub retry_max: Duration,
    /// How long a change waits to be in the catalog before it is acknowledged all the same.
    /// Default 250 ms.
    #[default(Duration::from_millis(250))]
    pub acknowledge_wait: Duration,
}

impl Config {
    pub(super) fn validate(&self) -> Result<(), StartError> {
        for (what, count) in [
            ("most runs of checks in flight", self.limits.runs_max),
            (
                "most programs of checks in flight",
                self.limits.programs_max,
            ),
        ] {
            if count == 0 {
                return Err(StartError::Zero { what });
            }
        }
        for (what, duration) in [
            (
                "interval of comparisons with the catalog",
                self.sync.interval,
            ),
            ("pause after a failed write", self.sync.retry_min),
            ("longest pause after failed writes", self.sync.retry_max),
        ] {
            if duration.is_zero() {
                return Err(StartError::Zero { what });
            }
        }
        Ok(())
    }
}
