//! Records for Raft statistics, snapshots and heartbeats.

use super::{QueryMeta, Text, record};

// In `record!`, each field starts with its name on the wire. `flatten` embeds the fields of another
// record, as a Go struct does.
record! {
    /// The progress of a server's Raft log.
    RaftStats {
        "LastContact" last_contact: String,
        "LastIndex" last_index: u64,
        "LastTerm" last_term: u64,
    }

    /// A request to save or restore a snapshot.
    SnapshotRequest<'a> {
        "AllowStale" allow_stale: bool,
        "Datacenter" datacenter: Text<'a>,
        "Op" operation: i64,
        "Token" token: Text<'a>,
    }

    /// The response to a snapshot request. After a successful save, the snapshot follows.
    SnapshotReply<'a> {
        "Error" error: Text<'a>,
        flatten { meta: QueryMeta<'a> }
    }

    /// A heartbeat, with which a herald agent confirms that a server is reachable and has a leader.
    /// It blocks like a query on the `consul` service: `Index` is a Raft index, and `Wait` is in
    /// nanoseconds.
    HeartbeatRequest {
        "Index" index: u64,
        "Wait" wait: u64,
    }
}

/// The method that takes a [`HeartbeatRequest`] and returns a [`QueryMeta`]. Consul does not have
/// it.
pub const HEARTBEAT: &str = "Status.Heartbeat";
