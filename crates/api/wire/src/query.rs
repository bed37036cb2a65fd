//! The parts common to all reads: their options, the caller's location, and the response metadata.

use super::{Text, record};

// In `record!`, each field starts with its name on the wire. `[rpc_omit_zero]` leaves a field out
// of the msgpack (agent RPC) encoding if it is zero or empty.
record! {
    /// Options that control how a read is served.
    QueryOptions<'a> {
        "AllowStale" allow_stale: bool,
        "Filter" filter: Text<'a>,
        "MaxAge" max_age: i64,
        "MaxQueryTime" max_query_time: i64,
        "MaxStaleDuration" max_stale_duration: i64,
        "MinQueryIndex" min_query_index: u64,
        "MustRevalidate" must_revalidate: bool,
        "RequireConsistent" require_consistent: bool,
        "StaleIfError" stale_if_error: i64,
        "Token" token: Text<'a>,
        "UseCache" use_cache: bool,
        "PeerName" peer_name: Text<'a> [rpc_omit_zero],
    }

    /// The caller's location. Results are sorted by their distance from this node.
    QuerySource<'a> {
        "Datacenter" datacenter: Text<'a>,
        "Ip" ip: Text<'a>,
        "Node" node: Text<'a>,
        "Segment" segment: Text<'a>,
    }

    /// The metadata of a read's response.
    QueryMeta<'a> {
        "ConsistencyLevel" consistency_level: Text<'a>,
        "Index" index: u64,
        "KnownLeader" known_leader: bool,
        "LastContact" last_contact: i64,
        "ResultsFilteredByACLs" is_filtered: bool [rpc_omit_zero] => hidden,
    }
}
