//! The timeouts and batch sizes given to openraft.

use std::time::Duration;

use openraft::{Config, SnapshotPolicy};

use crate::CompactionConfig;

/// The leader's heartbeat interval, in ms.
const HEARTBEAT_MS: u64 = 100;
/// The minimum election timeout, in ms. A follower starts an election once it has not heard from
/// the leader for `LEASE_MS` plus a random time between this value and `LEASE_MS`: 600 to 800 ms in
/// total. The election timeout must also cover a vote, which each voter syncs to disk before it
/// responds.
const MIN_ELECTION_MS: u64 = 200;
/// The maximum election timeout and the leader lease, in ms. For this long after a server has
/// acknowledged a heartbeat, or has restarted, it neither votes for another candidate nor stands
/// for election.
const LEASE_MS: u64 = 400;
/// For this long after a majority has acknowledged a heartbeat, the leader serves reads without
/// contacting other servers. It is not scaled by `raft_multiplier`, because the other servers may
/// have a lower multiplier. It is 5 % shorter than `LEASE_MS`, to allow for clocks that run at
/// different rates.
pub(crate) const READ_LEASE: Duration = Duration::from_millis(LEASE_MS * 95 / 100);
/// The minimum number of entries purged from the log at a time.
const PURGE_BATCH_ENTRIES: u64 = 1_024;
/// The time limit for transferring a snapshot, in ms. A snapshot of a million instances takes
/// seconds to send and to read.
const INSTALL_SNAPSHOT_TIMEOUT_MS: u64 = 300_000;

/// A server's Raft timings.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timers {
    /// The interval between heartbeats.
    pub(crate) heartbeat: Duration,
    /// How long the leader keeps its role without a response from a majority.
    pub(crate) lease: Duration,
    /// The longest that a follower waits for the next heartbeat before it starts an election: the
    /// lease plus the maximum election timeout.
    pub(crate) max_silence: Duration,
}

/// Scales `time` by `performance.raft_multiplier`: 1 to 5 leave it unchanged, 6 to 10 lengthen it.
fn scaled(time: u64, multiplier: u8) -> u64 {
    time * u64::from(multiplier.clamp(5, 10)) / 5
}

impl Timers {
    pub(crate) fn new(multiplier: u8) -> Self {
        let milliseconds = |time| Duration::from_millis(scaled(time, multiplier));
        Self {
            heartbeat: milliseconds(HEARTBEAT_MS),
            lease: milliseconds(LEASE_MS),
            max_silence: milliseconds(2 * LEASE_MS),
        }
    }
}

/// Builds openraft's configuration.
pub(crate) fn config(multiplier: u8, compaction: CompactionConfig) -> Config {
    Config {
        cluster_name: "herald".to_owned(),
        heartbeat_interval: scaled(HEARTBEAT_MS, multiplier),
        election_timeout_min: scaled(MIN_ELECTION_MS, multiplier),
        election_timeout_max: scaled(LEASE_MS, multiplier),
        // A server that returns from a partition must not depose the leader with a higher term.
        enable_pre_vote: Some(true),
        // Elections are enabled once the log is known to be complete.
        enable_elect: false,
        // A leader that hears from no majority for this interval pauses its heartbeats for the same
        // interval. Otherwise a leader that can send but not receive would prevent an election.
        quorum_loss_probe_interval: Some(2 * scaled(LEASE_MS, multiplier)),
        install_snapshot_timeout: INSTALL_SNAPSHOT_TIMEOUT_MS,
        // The maximum entries in one request to a follower.
        max_payload_entries: 1_024,
        // The maximum entries that openraft merges into one write to the local log.
        max_append_entries: Some(4_096),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(compaction.snapshot_threshold),
        max_in_snapshot_log_to_keep: compaction.trailing_logs,
        purge_batch_size: compaction.snapshot_threshold.min(PURGE_BATCH_ENTRIES),
        replication_lag_threshold: 2 * compaction.snapshot_threshold,
        // A restarted leader must win a new election. It may not have stored everything that it had
        // sent, so in its old term it would reuse indexes that followers have already filled.
        enable_leader_restore: Some(false),
        // A server whose log was removed starts again from an empty log. That is safe because
        // `VoteGuard` keeps such a server out of every majority until the leader has admitted it.
        allow_log_reversion: Some(true),
        ..Config::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timers_are_valid_and_grow_above_multiplier_five() {
        for multiplier in 1..=10 {
            let config = config(multiplier, CompactionConfig::default()).validate().unwrap();
            let timers = Timers::new(multiplier);
            // Times are scaled by `factor / 5`.
            let factor = u32::from(multiplier.max(5));
            assert_eq!(timers.heartbeat * 5, Duration::from_millis(100) * factor);
            let election_timeouts = [config.election_timeout_min, config.election_timeout_max];
            for timeout in election_timeouts.map(Duration::from_millis) {
                // This is the time without a heartbeat until an election starts, with the scaling
                // undone.
                let wait = (timers.lease + timeout) * 5 / factor;
                assert!((400..=800).contains(&wait.as_millis()), "{wait:?}");
            }
        }
    }
}
