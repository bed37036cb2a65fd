//! How far a server's log is, heartbeats, and snapshots.

use super::{QueryMeta, Text, record};

record! {
    /// How far a server's log is.
    #[expect(clippy::struct_field_names, reason = "fields are named as on the wire")]
    RaftStats {
        "LastContact" last_contact: String,
        "LastIndex" last_index: u64,
        "LastTerm" last_term: u64,
    }
}

record! {
    /// Asks for a snapshot, or gives one.
    SnapshotRequest<'a> {
        "AllowStale" allow_stale: bool,
        "Datacenter" datacenter: Text<'a>,
        "Op" operation: i64,
        "Token" token: Text<'a>,
    }
}

record! {
    /// What comes of it; a snapshot follows if it was asked for and there is no error.
    SnapshotReply<'a> {
        "Error" error: Text<'a>,
        flatten { meta: QueryMeta<'a> }
    }
}

record! {
    /// A heartbeat of one of herald's own agents; `Wait` is in nanoseconds.
    HeartbeatRequest {
        "Index" index: u64,
        "Wait" wait: u64,
    }
}

/// The method that takes a [`HeartbeatRequest`] and gives a [`QueryMeta`]. Consul does not have it.
pub(crate) const HEARTBEAT: &str = "Status.Heartbeat";
