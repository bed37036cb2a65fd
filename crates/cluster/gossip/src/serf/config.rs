//! Timing and limits of the serf layer.
//!
//! A setting declared as `a|b` is named `a` for the LAN pool and `b` for the WAN pool. In the name
//! that `/v1/agent/self` shows, `*` is replaced with `LAN` or `WAN`.

use std::time::Duration;

use herald_document::keys;

keys! {
    /// Serf timing and limits. The defaults match Consul's.
    #[derive(Clone, Debug, PartialEq)]
    pub struct SerfConfig {
        /// How long a failed member stays in the member list before it is removed.
        reconnect_timeout: Duration = Duration::from_secs(72 * 3_600)
            => duration_clamped("reconnect_timeout|reconnect_timeout_wan", MIN_RECONNECT_TIMEOUT..=Duration::MAX)
                .shown_as("ReconnectTimeout*", as_go_duration),
        /// How long a member that has left stays in the member list.
        tombstone_timeout: Duration = Duration::from_secs(24 * 3_600),
        /// Interval between scans for members to remove.
        reap_interval: Duration = Duration::from_secs(15),
        /// Interval between attempts to reconnect to a failed member.
        reconnect_interval: Duration = Duration::from_secs(30),
        /// Maximum wait for a leave to be broadcast.
        broadcast_timeout: Duration = Duration::from_secs(5),
        /// Delay after a leave has been broadcast. Plain serf waits 1 s.
        leave_propagate_delay: Duration = Duration::from_secs(3),
        /// Minimum capacity of each broadcast queue. The capacity is twice the number of members if
        /// that is larger.
        min_queue_depth: usize = 4_096,
        /// Maximum size in bytes of the name and payload of an event sent by this node.
        max_event_bytes: usize = 512,
        /// Maximum size in bytes of a query or response sent by this node.
        max_query_bytes: usize = 1_024,
    }
}

/// The minimum of `reconnect_timeout`, which is the same as in Consul. A shorter timeout would
/// remove members during a network partition that lasts overnight.
const MIN_RECONNECT_TIMEOUT: Duration = Duration::from_secs(8 * 3_600);
