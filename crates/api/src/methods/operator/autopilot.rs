//! Reads and changes the settings of autopilot.

use std::time::Duration;

use herald_acl::Access;
use herald_store::StoreError;
use herald_store::cluster::{Autopilot, ClusterError, Operation};
use herald_types::{Index, RequestContext};

use super::{LeaderCall, nanoseconds};
use crate::MethodError;
use crate::server::Server;
use crate::wire::record;

/// The index that is reported for settings that come from the leader's configuration.
const CONFIGURED: Index = Index(1);

record! {
    /// The settings of autopilot. The tags and `DisableUpgradeMigration` belong to Consul Enterprise
    /// and are always empty.
    AutopilotConfig {
        "CleanupDeadServers" cleanup_dead_servers: bool,
        "LastContactThreshold" last_contact_threshold: i64 => duration_or_zero,
        "MaxTrailingLogs" max_trailing_logs: u64,
        "MinQuorum" min_quorum: u16,
        "ServerStabilizationTime" stabilization_time: i64 => duration_or_zero,
        "RedundancyZoneTag" redundancy_zone_tag: String,
        "DisableUpgradeMigration" disable_upgrade_migration: bool,
        "UpgradeVersionTag" upgrade_version_tag: String,
        "CreateIndex" create_index: u64,
        "ModifyIndex" modify_index: u64,
    }

    /// The settings to change; durations are in nanoseconds. `ModifyIndex` is for check-and-set.
    AutopilotChange {
        "CleanupDeadServers" cleanup_dead_servers: Option<bool>,
        "LastContactThreshold" last_contact_threshold: Option<u64>,
        "MaxTrailingLogs" max_trailing_logs: Option<u64>,
        "MinQuorum" min_quorum: Option<u16>,
        "ServerStabilizationTime" stabilization_time: Option<u64>,
        "ModifyIndex" modify_index: u64,
    }

    /// Returns the settings of autopilot.
    GetAutopilot {
        "Datacenter" datacenter: String,
    }

    /// Changes the settings of autopilot. Returns false if `CAS` is set and the index differs.
    SetAutopilot {
        "Config" change: AutopilotChange,
        "CAS" is_conditional: bool,
    }
}

impl Server {
    /// Returns the settings in effect, with the indexes of their creation and their last change.
    /// Those are 0 if no settings are stored.
    pub(super) fn autopilot(&self) -> (Autopilot, Index, Index) {
        let stored = self.reader.peek(|state| state.cluster.autopilot().cloned());
        let configured = (self.config.autopilot, Index::ZERO, Index::ZERO);
        stored.map_or(configured, |row| {
            (row.value.0, row.value.1, row.modify_index)
        })
    }
}

impl LeaderCall for GetAutopilot {
    const METHOD: &'static str = "Operator.AutopilotGetConfiguration";
    const ACCESS: Access = Access::Read;
    type Reply = AutopilotConfig;

    async fn run(
        self,
        leader: &Server,
        _: &RequestContext,
    ) -> Result<AutopilotConfig, MethodError> {
        let (settings, created, modified) = leader.autopilot();
        Ok(AutopilotConfig {
            cleanup_dead_servers: settings.cleanup_dead_servers,
            last_contact_threshold: nanoseconds(settings.last_contact_threshold),
            max_trailing_logs: settings.max_trailing_logs,
            min_quorum: settings.min_quorum,
            stabilization_time: nanoseconds(settings.stabilization_time),
            create_index: created.max(CONFIGURED).0,
            modify_index: modified.max(CONFIGURED).0,
            ..AutopilotConfig::default()
        })
    }
}

impl LeaderCall for SetAutopilot {
    const METHOD: &'static str = "Operator.AutopilotSetConfiguration";
    const ACCESS: Access = Access::Write;
    type Reply = bool;

    async fn run(self, leader: &Server, context: &RequestContext) -> Result<bool, MethodError> {
        let server_count = leader
            .raft
            .status()
            .servers
            .len()
            .max(leader.gossip_servers().0.len());
        loop {
            let (settings, _, modified) = leader.autopilot();
            let settings = self.change.apply_to(settings, server_count)?;
            if self.is_conditional && self.change.modify_index != modified.max(CONFIGURED).0 {
                return Ok(false);
            }
            match leader
                .commit_cluster(context, Operation::SetAutopilot(settings, modified))
                .await
            {
                // Start again from the other request's result, so that both changes are kept.
                Err(MethodError::Rejected(StoreError::Cluster(ClusterError::Conflict))) => {}
                result => return result.map(|()| true),
            }
        }
    }
}

impl AutopilotChange {
    fn apply_to(&self, old: Autopilot, server_count: usize) -> Result<Autopilot, MethodError> {
        let invalid = |reason| MethodError::Invalid(format!("Invalid MinQuorum: {reason}"));
        let min_quorum = self.min_quorum.unwrap_or(old.min_quorum);
        Autopilot::validate_min_quorum(min_quorum).map_err(invalid)?;
        if min_quorum != old.min_quorum && usize::from(min_quorum) > server_count.max(3) {
            return Err(invalid(format!(
                "{min_quorum} is more than the {server_count} known servers"
            )));
        }
        // A Consul agent sends zero for what its caller left out, and no server could be healthy
        // with a limit of zero.
        let limit = |value: Option<u64>| value.filter(|it| *it > 0);
        Ok(Autopilot {
            cleanup_dead_servers: self
                .cleanup_dead_servers
                .unwrap_or(old.cleanup_dead_servers),
            last_contact_threshold: limit(self.last_contact_threshold)
                .map_or(old.last_contact_threshold, Duration::from_nanos),
            max_trailing_logs: limit(self.max_trailing_logs).unwrap_or(old.max_trailing_logs),
            min_quorum,
            stabilization_time: self
                .stabilization_time
                .map_or(old.stabilization_time, Duration::from_nanos),
        })
    }
}
