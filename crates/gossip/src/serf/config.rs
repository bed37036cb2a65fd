//! Timing and limits of the layer.

use std::time::Duration;

use herald_base::document::keys;

keys! {
    /// Timing and limits; the defaults are those of Consul.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Config {
        /// Time after which a failed member is forgotten.
        reconnect_timeout: Duration = Duration::from_secs(72 * 3_600)
            => span("reconnect_timeout|reconnect_timeout_wan", RECONNECT_TIMEOUT_MIN..=Duration::MAX)
                .shown_as("ReconnectTimeout*", time),
        /// Time after which a member that has left is forgotten.
        tombstone_timeout: Duration = Duration::from_secs(24 * 3_600),
        /// Time between two looks for members to forget.
        reap_interval: Duration = Duration::from_secs(15),
        /// Time between two attempts to reach a failed member.
        reconnect_interval: Duration = Duration::from_secs(30),
        /// Longest wait until a leave has been told.
        broadcast_timeout: Duration = Duration::from_secs(5),
        /// Wait after it has been told. 3 s; plain serf waits 1 s.
        leave_propagate_delay: Duration = Duration::from_secs(3),
        /// Broadcasts of one kind that may wait, at least; twice the members if that is more.
        queue_depth_min: usize = 4_096,
        /// Octets of name and payload of an event of this node.
        event_octets_max: usize = 512,
        /// Octets of a query or an answer of this node.
        query_octets_max: usize = 1_024,
    }
}

/// As in Consul. A shorter timeout would forget members that a partition hides over night.
const RECONNECT_TIMEOUT_MIN: Duration = Duration::from_secs(8 * 3_600);
