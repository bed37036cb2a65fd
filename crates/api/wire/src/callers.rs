//! The types with which agents and the leader count the callers of services, that is the clients
//! that query DNS for them. An agent sends a `Report`, and both sides keep their totals in a
//! `Table`.

use std::hash::Hash;

use quick_cache::unsync::Cache;

use crate::record;

/// Maximum number of rows in one [`Report`].
pub const MAX_REPORT_ROWS: usize = 500;

record! {
    /// Some of an agent's totals. Times are milliseconds since the Unix epoch.
    Report {
        "Node" node: String,
        "Since" since: u64,
        // How long the agent counts as reporting without another report, in milliseconds.
        "Lifetime" lifetime: u64,
        "Incomplete" is_incomplete: bool,
        "Rows" rows: Vec<Reported>,
    }

    /// The number of queries that one client has sent to one agent for one name.
    Reported {
        "Name" name: String,
        "Client" client: String,
        "Missing" is_missing: bool,
        "Queries" queries: u64,
        "LastSeen" last_seen: u64,
    }
}

/// A bounded table of callers. Names that do not exist have a separate partition, so that a flood
/// of them cannot evict a service's callers.
#[derive(Debug)]
pub struct Table<K, V> {
    existing: Cache<K, V>,
    missing: Cache<K, V>,
}

impl<K: Eq + Hash, V> Table<K, V> {
    /// Creates a table for `capacity` callers of services, and a quarter as many of missing names.
    pub fn new(capacity: usize) -> Self {
        Self { existing: Cache::new(capacity), missing: Cache::new(capacity / 4) }
    }

    /// Returns whether a service's caller may have been evicted.
    pub fn is_service_part_full(&self) -> bool {
        self.existing.weight() >= self.existing.capacity()
    }

    /// Returns the partition for names that do not exist, or the one for services.
    pub fn part(&mut self, is_missing: bool) -> &mut Cache<K, V> {
        if is_missing { &mut self.missing } else { &mut self.existing }
    }
}
