//! The rules by which the leader manages voters and judges their health.

use std::time::Duration;

use herald_document::keys;

use crate::stored::{Decoder, Encoder, Stored, StoredError, record};

const DEFAULT_LAST_CONTACT_THRESHOLD: Duration = Duration::from_millis(200);
const DEFAULT_MAX_TRAILING_LOGS: u64 = 250;

keys! {
    /// The settings of autopilot. Once they have been set through the API, the stored ones replace
    /// those of every server's configuration.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Autopilot {
        /// How long a new server must keep up with the log before it becomes a voter.
        stabilization_time: Duration = Duration::from_secs(10)
            => key("autopilot.server_stabilization_time")
                .shown_as("AutopilotServerStabilizationTime", as_go_duration),
        /// Whether the leader removes dead servers from the voters. It does so only if the removal
        /// lowers the number of votes needed for a quorum, as when five voters become three.
        cleanup_dead_servers: bool = true
            => key("autopilot.cleanup_dead_servers").shown("AutopilotCleanupDeadServers"),
        /// The minimum number of voters that must remain after dead servers are removed. At least
        /// three always remain.
        min_quorum: u16 => key("autopilot.min_quorum").shown("AutopilotMinQuorum"),
        /// How long a server's response to a heartbeat may be overdue before the server counts as
        /// unhealthy. A value of 0 stands for the default.
        last_contact_threshold: Duration = DEFAULT_LAST_CONTACT_THRESHOLD
            => key("autopilot.last_contact_threshold")
                .shown_as("AutopilotLastContactThreshold", as_go_duration),
        /// By how many log entries a server may trail the leader before it counts as unhealthy. A
        /// value of 0 stands for the default.
        max_trailing_logs: u64 = DEFAULT_MAX_TRAILING_LOGS
            => key("autopilot.max_trailing_logs").shown("AutopilotMaxTrailingLogs"),
        /// A setting of Consul Enterprise. It is stored only so that the API can return it.
        redundancy_zone_tag: String,
        /// A setting of Consul Enterprise. It is stored only so that the API can return it.
        disable_upgrade_migration: bool,
        /// A setting of Consul Enterprise. It is stored only so that the API can return it.
        upgrade_version_tag: String,
    }
}

impl Autopilot {
    /// Returns the number of voters that the removal of dead servers must leave.
    pub fn min_voters(&self) -> usize {
        usize::from(self.min_quorum).max(3)
    }

    /// Returns how long the response of a healthy server may be overdue.
    ///
    /// Consul's clients send zero for a limit that their caller left out. Taken literally, that
    /// would make every follower of a busy cluster unhealthy.
    pub fn max_overdue(&self) -> Duration {
        if self.last_contact_threshold.is_zero() {
            return DEFAULT_LAST_CONTACT_THRESHOLD;
        }
        self.last_contact_threshold
    }

    /// Returns by how many entries a healthy server may trail the leader. Zero is treated as in
    /// [`Self::max_overdue`].
    pub fn max_lag(&self) -> u64 {
        if self.max_trailing_logs == 0 {
            return DEFAULT_MAX_TRAILING_LOGS;
        }
        self.max_trailing_logs
    }
}

record!(Autopilot, "bytes after the last setting of autopilot" {
    stabilization_time: required,
    cleanup_dead_servers: required,
    min_quorum: required,
    last_contact_threshold: required,
    max_trailing_logs: required,
    redundancy_zone_tag: field,
    disable_upgrade_migration: field,
    upgrade_version_tag: field,
});
