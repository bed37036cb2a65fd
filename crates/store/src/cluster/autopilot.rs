//! The rules by which the leader manages voters and judges their health.

use std::time::Duration;

use herald_base::document::{Field, keys};

use crate::stored::{Decoder, Encoder, Stored, StoredError, record};

keys! {
    /// The settings of autopilot. Once they have been set through the API, the stored ones replace
    /// those of every server's configuration.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Autopilot {
        /// How long a new server must keep up with the log before it becomes a voter.
        stabilization_time: Duration = Duration::from_secs(10)
            => key("autopilot.server_stabilization_time")
                .shown_as("AutopilotServerStabilizationTime", as_go_duration),
        /// Whether the leader removes dead servers from the voters. It does so only if the removal
        /// lowers the number of votes needed for a quorum, as when five voters become three.
        cleanup_dead_servers: bool = true
            => key("autopilot.cleanup_dead_servers").shown("AutopilotCleanupDeadServers"),
        /// The minimum number of voters that must remain after dead servers are removed. The value
        /// must be odd, or 0. At least three always remain.
        min_quorum: u16 => key_with("autopilot.min_quorum", parse_min_quorum).shown("AutopilotMinQuorum"),
        /// How long a server's response to a heartbeat may be overdue before the server counts as
        /// unhealthy.
        last_contact_threshold: Duration = Duration::from_millis(200)
            => duration_within("autopilot.last_contact_threshold", Duration::from_millis(1)..=Duration::MAX)
                .shown_as("AutopilotLastContactThreshold", as_go_duration),
        /// By how many log entries a server may trail the leader before it counts as unhealthy.
        max_trailing_logs: u64 = 250
            => integer("autopilot.max_trailing_logs", 1..=i64::MAX).shown("AutopilotMaxTrailingLogs"),
    }
}

impl Autopilot {
    /// Returns the number of voters that the removal of dead servers must leave.
    pub fn min_voters(&self) -> usize {
        usize::from(self.min_quorum).max(3)
    }

    /// Checks a value for [`Autopilot::min_quorum`].
    ///
    /// # Errors
    /// The value is even, and not 0.
    pub fn validate_min_quorum(count: u16) -> Result<u16, String> {
        if count > 0 && count.is_multiple_of(2) {
            return Err(format!(
                "{count} is even: an even number of servers survives no more failures than one less"
            ));
        }
        Ok(count)
    }
}

fn parse_min_quorum(field: &mut Field<'_>) -> Option<u16> {
    let count = field.integer(0..=63)?;
    field.ok_or_reject(Autopilot::validate_min_quorum(count))
}

record!(Autopilot, "bytes after the last setting of autopilot" {
    stabilization_time: required,
    cleanup_dead_servers: required,
    min_quorum: required,
    last_contact_threshold: required,
    max_trailing_logs: required,
});
