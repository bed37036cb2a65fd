//! The settings of a Raft server.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use smart_default::SmartDefault;

use herald_document::{Field, keys};
use herald_tls::Tls;
use herald_types::NodeId;

use crate::types::{Peer, ServerId};

/// Limits of the proposal queue.
#[derive(Clone, Debug, SmartDefault)]
pub struct QueueLimits {
    /// Maximum queued commands. Further ones are rejected immediately, except that extra slots are
    /// reserved for the commands that this server issues itself. Default 4,096.
    #[default(4_096)]
    pub max_queue_length: usize,
    /// Maximum commands from this server's own callers in a batch. Default 512. On the leader,
    /// commands that other servers have forwarded can make a batch longer.
    #[default(512)]
    pub max_batch_length: usize,
    /// How long to wait for an outcome if the request has no deadline. Default 10 s.
    #[default(Duration::from_secs(10))]
    pub deadline: Duration,
}

keys! {
    /// When the log is compacted. A snapshot is also taken after 64 MiB of commands.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct CompactionConfig {
        /// Number of log entries after which a server takes the next snapshot. 0 selects the
        /// default.
        snapshot_threshold: u64 = 65_536 => key_with("raft_snapshot_threshold", parse_entry_count),
        /// Number of log entries that a server keeps after taking a snapshot, limited to 64 MiB in
        /// total. A follower that lags further behind is sent the snapshot instead. 0 selects the
        /// default.
        trailing_logs: u64 = 10_240 => key_with("raft_trailing_logs", parse_entry_count),
    }
}

/// Parses a number of entries. As in Consul, 0 means the default, so it yields `None`.
fn parse_entry_count(field: &mut Field<'_>) -> Option<u64> {
    field.integer(0..=16_777_216).filter(|count| *count > 0)
}

keys! {
    /// The Raft settings of a server.
    #[derive(Clone, Debug)]
    pub struct Config {
        /// The id of this server.
        id: ServerId = id,
        /// This server's name and address, as announced to the others at bootstrap.
        peer: Peer = peer,
        /// Directory for the log and snapshots. `None` keeps both in memory (`-dev`).
        directory: Option<PathBuf> = directory,
        /// Scales the Raft timeouts. With any value from 1 to 5, the leader sends a heartbeat every
        /// 100 ms, and an election starts after 600 to 800 ms without one. Values from 6 to 10
        /// lengthen these times, up to double at 10.
        multiplier: u8 = 5 => integer("performance.raft_multiplier", 1..=10),
        /// When snapshots are taken, and how much of the log is retained.
        compaction: CompactionConfig => nested(),
        /// How long a request waits for the cluster to have a leader. On a server that has lost its
        /// leader, reads fail sooner, within 2 s of the loss.
        hold_timeout: Duration = Duration::from_secs(7)
            => key("performance.rpc_hold_timeout").shown_as("RPCHoldTimeout", as_go_duration),
        /// Limits of the proposal queue.
        queue_limits: QueueLimits,
        /// How often the server looks for problems. Ten checks in a row make one count as lasting.
        monitor_interval: Duration = Duration::from_secs(1),
        /// TLS for connections to other servers, if configured.
        tls: Option<Tls>,
        /// Local address to connect to other servers from. The default, `None`, lets the OS choose.
        source: Option<IpAddr>,
    }
    pub fn new(id: ServerId, peer: Peer, directory: Option<PathBuf>);
}

impl Config {
    /// Returns the settings for a single server with an in-memory log, for tests and `-dev`.
    pub fn in_memory(id: NodeId, name: &str, address: SocketAddr) -> Self {
        let name = name.to_owned();
        Self { multiplier: 1, ..Self::new(id.into(), Peer { name, address }, None) }
    }
}
