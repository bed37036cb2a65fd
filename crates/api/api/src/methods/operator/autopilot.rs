//! Reads and changes the settings of autopilot, which judges the health of the servers and removes
//! dead ones.

use std::time::Duration;

use herald_acl::Access;
use herald_store::StoreError;
use herald_store::cluster::{Autopilot, ClusterError, Operation};
use herald_types::{Index, RequestContext};

use super::{LeaderCall, nanoseconds};
use crate::MethodError;
use crate::server::Server;
use crate::wire::record;
use crate::wire::stored::autopilot::AutopilotConfig;

/// The index that is reported for settings that come from the leader's configuration.
const CONFIGURED_INDEX: Index = Index(1);

record! {
    /// The settings to change; durations are in nanoseconds. `ModifyIndex` is for check-and-set.
    AutopilotChange {
        "CleanupDeadServers" cleanup_dead_servers: Option<bool>,
        "LastContactThreshold" last_contact_threshold: Option<u64>,
        "MaxTrailingLogs" max_trailing_logs: Option<u64>,
        "MinQuorum" min_quorum: Option<u16>,
        "ServerStabilizationTime" stabilization_time: Option<u64>,
        "RedundancyZoneTag" redundancy_zone_tag: Option<String>,
        "DisableUpgradeMigration" disable_upgrade_migration: Option<bool>,
        "UpgradeVersionTag" upgrade_version_tag: Option<String>,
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

/// The settings in effect, with the indexes of their creation and their last change. Both indexes
/// are 0 if no settings are stored.
pub(super) struct EffectiveSettings {
    pub(super) settings: Autopilot,
    create_index: Index,
    modify_index: Index,
}

impl Server {
    /// Returns the stored settings, or else those of this server's configuration.
    pub(super) fn autopilot(&self) -> EffectiveSettings {
        let Some(row) = self.reader.peek(|state| state.cluster.autopilot().cloned()) else {
            return EffectiveSettings {
                settings: self.config.autopilot.clone(),
                create_index: Index::ZERO,
                modify_index: Index::ZERO,
            };
        };
        EffectiveSettings {
            settings: row.value.content,
            create_index: row.value.create_index,
            modify_index: row.modify_index,
        }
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
        let EffectiveSettings { settings, create_index, modify_index } = leader.autopilot();
        Ok(AutopilotConfig {
            cleanup_dead_servers: settings.cleanup_dead_servers,
            last_contact_threshold: nanoseconds(settings.last_contact_threshold),
            max_trailing_logs: settings.max_trailing_logs,
            min_quorum: settings.min_quorum,
            stabilization_time: nanoseconds(settings.stabilization_time),
            redundancy_zone_tag: settings.redundancy_zone_tag,
            disable_upgrade_migration: settings.disable_upgrade_migration,
            upgrade_version_tag: settings.upgrade_version_tag,
            create_index: create_index.max(CONFIGURED_INDEX).0,
            modify_index: modify_index.max(CONFIGURED_INDEX).0,
        })
    }
}

impl LeaderCall for SetAutopilot {
    const METHOD: &'static str = "Operator.AutopilotSetConfiguration";
    const ACCESS: Access = Access::Write;
    type Reply = bool;

    async fn run(self, leader: &Server, context: &RequestContext) -> Result<bool, MethodError> {
        // Raft and gossip may each know a server that the other does not, so take the larger count.
        let server_count = leader.raft.status().servers.len().max(leader.gossip_servers().0.len());
        loop {
            let current = leader.autopilot();
            let reported_index = current.modify_index.max(CONFIGURED_INDEX);
            if self.is_conditional && self.change.modify_index != reported_index.0 {
                return Ok(false);
            }

            let settings = self.change.apply_to(current.settings);
            warn_about(&settings, server_count);
            let operation = Operation::SetAutopilot(settings, current.modify_index);
            match leader.commit_cluster(context, operation).await {
                // Another request has changed the settings meanwhile. Start again from its result,
                // so that both changes are kept.
                Err(MethodError::Rejected(StoreError::Cluster(ClusterError::Conflict))) => {}
                result => return result.map(|()| true),
            }
        }
    }
}

impl AutopilotChange {
    fn apply_to(&self, old: Autopilot) -> Autopilot {
        let change = self.clone();
        Autopilot {
            cleanup_dead_servers: change.cleanup_dead_servers.unwrap_or(old.cleanup_dead_servers),
            last_contact_threshold: change
                .last_contact_threshold
                .map_or(old.last_contact_threshold, Duration::from_nanos),
            max_trailing_logs: change.max_trailing_logs.unwrap_or(old.max_trailing_logs),
            min_quorum: change.min_quorum.unwrap_or(old.min_quorum),
            stabilization_time: change
                .stabilization_time
                .map_or(old.stabilization_time, Duration::from_nanos),
            redundancy_zone_tag: change.redundancy_zone_tag.unwrap_or(old.redundancy_zone_tag),
            disable_upgrade_migration: change
                .disable_upgrade_migration
                .unwrap_or(old.disable_upgrade_migration),
            upgrade_version_tag: change.upgrade_version_tag.unwrap_or(old.upgrade_version_tag),
        }
    }
}

/// Logs the settings that are harmless, but do not do what their author may expect.
fn warn_about(settings: &Autopilot, server_count: usize) {
    let min_quorum = settings.min_quorum;
    if usize::from(min_quorum) > server_count {
        tracing::warn!(
            "autopilot's MinQuorum is {min_quorum}, more than the {server_count} known servers, so \
             no dead server will be removed"
        );
    }
    if settings.disable_upgrade_migration
        || !settings.redundancy_zone_tag.is_empty()
        || !settings.upgrade_version_tag.is_empty()
    {
        tracing::warn!(
            "autopilot's RedundancyZoneTag, DisableUpgradeMigration and UpgradeVersionTag have no effect"
        );
    }
}
