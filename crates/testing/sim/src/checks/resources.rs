//! Checks that memory stays within its bounds, and that nothing is left over.

use std::collections::BTreeMap;

use crate::cluster::Cluster;
use crate::report::{Property, Violation};

/// The gauges that are zero on an agent that nobody uses.
const IDLE_GAUGES: [&str; 3] =
    ["herald_dns_tcp_connections", "herald_http_blocking_queries", "herald_local_sync_pending"];
/// The further ones on a server.
const IDLE_SERVER_GAUGES: [&str; 3] =
    ["herald_kv_locks", "herald_raft_queue_length", "herald_sessions"];
/// The streams that another agent may keep open to a server, for reuse and for its caches.
const STREAMS_PER_PEER: usize = 64;
/// The tasks that an idle agent may have for itself, its checks and what it has cached.
const OWN_TASKS: usize = 120;
/// The connections that an idle agent may have to each other one, for RPC and Raft.
const CONNECTIONS_PER_PEER: usize = 8;
/// The tasks that serve one connection.
const TASKS_PER_CONNECTION: usize = 3;

/// What an agent holds.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    pub(crate) tasks: usize,
    pub(crate) connections: usize,
    pub(crate) gauges: BTreeMap<String, usize>,
}

/// Checks the size of a server's keys against `limits.kv_max_bytes`.
pub(crate) fn check_kv_bytes(cluster: &Cluster, bytes: u64) -> Result<(), Violation> {
    let Some(limit) = cluster.kv_max_bytes else {
        return Ok(());
    };
    // Each server admits writes by its own state and its own writes in flight.
    if bytes > limit * cluster.servers as u64 {
        let details = format!("the keys take {bytes} bytes, and the limit is {limit}");
        return Err(Property::MemoryIsBounded.violated(details));
    }
    Ok(())
}

/// Checks what an agent still holds after all programs have ended.
pub(crate) fn check_idle(cluster: &Cluster, agent: usize, usage: &Usage) -> Result<(), Violation> {
    let gauge = |name: &str| {
        let missing = || Property::NothingIsLeftOver.violated(format!("there is no gauge {name}"));
        usage.gauges.get(name).copied().ok_or_else(missing)
    };
    let at_most = |limit: usize, count: usize, what: &str| {
        if count <= limit {
            return Ok(());
        }
        let details =
            format!("{} has {count} {what}, expected at most {limit}", cluster.name(agent));
        Err(Property::NothingIsLeftOver.violated(details))
    };

    for name in IDLE_GAUGES {
        at_most(0, gauge(name)?, name)?;
    }
    at_most(CONNECTIONS_PER_PEER * (cluster.agents() - 1), usage.connections, "connections")?;
    let mut streams = 0;
    if cluster.is_server(agent) {
        for name in IDLE_SERVER_GAUGES {
            at_most(0, gauge(name)?, name)?;
        }
        streams = gauge("herald_rpc_streams")?;
        at_most(STREAMS_PER_PEER * (cluster.agents() - 1), streams, "streams")?;
    }
    // Each stream has a task.
    at_most(OWN_TASKS + TASKS_PER_CONNECTION * usage.connections + streams, usage.tasks, "tasks")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_server_may_fill_the_limit_once() {
        let cluster = Cluster { kv_max_bytes: Some(100), ..Cluster::example() };
        check_kv_bytes(&cluster, 300).unwrap();
        assert_eq!(check_kv_bytes(&cluster, 301).unwrap_err().property, Property::MemoryIsBounded);
    }

    #[test]
    fn leaked_tasks_connections_and_queue_entries_are_violations() {
        let cluster = Cluster::example();
        let client = 3;
        let with_gauges = |value| Usage {
            gauges: IDLE_GAUGES.map(|name| (name.to_owned(), value)).into(),
            ..Usage::default()
        };
        check_idle(&cluster, client, &Usage { tasks: OWN_TASKS, ..with_gauges(0) }).unwrap();
        for leaky in [
            Usage { tasks: OWN_TASKS + 1, ..with_gauges(0) },
            Usage { connections: 100, ..with_gauges(0) },
            with_gauges(1),
            // A gauge that is missing must not pass as zero.
            Usage::default(),
        ] {
            let violation = check_idle(&cluster, client, &leaky).unwrap_err();
            assert_eq!(violation.property, Property::NothingIsLeftOver);
        }
    }
}
