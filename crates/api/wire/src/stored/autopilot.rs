//! The settings of autopilot on the wire.

use crate::record;

record! {
    /// The settings of autopilot. The tags and `DisableUpgradeMigration` belong to Consul Enterprise
    /// and have no effect.
    AutopilotConfig: Deserialize {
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
}
