//! Limits the memory used by the catalog, the KV store and sessions.
//!
//! A table at its limit stops growing, but still accepts deletions, status changes and other
//! updates that add no bytes. Each table has its own limit, so that none can crowd out another.
//!
//! This module holds the limits and counts the bytes of writes in flight; each table counts the bytes
//! that are stored. Writes that the servers make on their own (registering members with their
//! `serfHealth` check, and the `consul` service) are not limited.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::catalog::{Catalog, NodeEntry, Operation, Registration};
use crate::txn::Step;
use crate::{self as store, Reader, State, session};
use herald_runtime::metrics::Metrics;
use herald_types::excerpt::truncate_utf8;
use herald_types::{Check, NODE_MAINTENANCE, maintained_service};

/// Maximum size of a maintenance check that a full catalog still accepts. A node or service has at
/// most two maintenance checks.
const MAINTENANCE_BYTES: u64 = 2048;
/// Length in bytes to which the reason of a maintenance check is truncated if the check does not
/// fit.
const REASON_BYTES: usize = 256;
/// The usage of a table, in tenths of its limit, at which a warning is logged.
const WARN_AT_TENTHS: u64 = 8;
/// The usage, in tenths of the limit, below which the warning is rearmed.
const REARM_BELOW_TENTHS: u64 = 7;

/// A table has no capacity for a new entry. No state changed; a retry succeeds once entries are
/// removed or the limit is raised. Client agents receive only the message. They recognize this
/// error by the prefix `failed inserting` and by the name of the setting at the end.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TableFullError {
    /// The table has reached its memory limit.
    #[error(
        "failed inserting {entry}: the {table} table would take {bytes} bytes of memory, at most {limit} \
         are allowed (limits.{table}_max_bytes)"
    )]
    Memory {
        /// The new entry, for example `service "web"`.
        entry: String,
        /// The table's name.
        table: &'static str,
        /// Size of the table in bytes, including this write and those in flight.
        bytes: u64,
        /// The limit, in bytes.
        limit: u64,
    },
    /// The free disk space has fallen to `limits.disk_reserve_bytes`, so no table accepts new
    /// entries. The field describes the rejected entry.
    #[error(
        "failed inserting {0}: the disk of this server is full except for its reserve; free some space \
         (limits.disk_reserve_bytes)"
    )]
    Disk(String),
}

/// The memory limits of a server. Default: unlimited.
#[derive(Debug)]
pub struct Capacity {
    /// Limits nodes, services and checks.
    pub catalog: Arc<TableBudget>,
    /// Limits keys and their values.
    pub kv: Arc<TableBudget>,
    /// Limits sessions.
    pub sessions: Arc<TableBudget>,
}

/// The memory limit of one table, and its current usage.
#[derive(Debug)]
pub struct TableBudget {
    /// The table's name in its setting, metrics and errors.
    table: &'static str,
    /// Reads the table's current size from a state.
    stored_bytes: fn(&State) -> u64,
    /// The limit; 0 means unlimited.
    max_bytes: AtomicU64,
    /// Bytes that writes in flight will add.
    in_flight_bytes: AtomicU64,
    /// Whether the warning about a nearly full table has been logged and not rearmed since.
    has_warned: AtomicBool,
    is_disk_low: AtomicBool,
}

/// The bytes reserved for a write in flight. Dropping the permit releases them.
#[derive(Debug)]
pub struct CapacityPermit {
    budget: Arc<TableBudget>,
    bytes: u64,
}

impl Drop for CapacityPermit {
    fn drop(&mut self) {
        let in_flight = &self.budget.in_flight_bytes;
        in_flight.fetch_sub(self.bytes, Ordering::SeqCst);
    }
}

impl Default for Capacity {
    fn default() -> Self {
        Self {
            catalog: TableBudget::new("catalog", |state| state.catalog.bytes()),
            kv: TableBudget::new("kv", |state| state.kv.bytes()),
            sessions: TableBudget::new("session", |state| state.sessions.bytes()),
        }
    }
}

impl Capacity {
    /// Registers a gauge for each limit.
    pub fn register_metrics(&self, metrics: &Metrics) {
        for budget in [&self.catalog, &self.kv, &self.sessions].map(Arc::clone) {
            let table = budget.table;
            let help = format!(
                "Value of {table}_bytes at which new entries are rejected; 0 means unlimited"
            );
            #[expect(clippy::cast_precision_loss, reason = "a metric value")]
            let read_limit = move || budget.max_bytes() as f64;
            metrics.register_gauge_fn(&format!("{table}_max_bytes"), &help, read_limit);
        }
    }

    /// Sets whether the free disk space has fallen to its reserve. All tables are then treated as
    /// full.
    pub fn set_disk_low(&self, is_low: bool) {
        for budget in [&self.catalog, &self.kv, &self.sessions] {
            budget.is_disk_low.store(is_low, Ordering::Relaxed);
        }
    }

    /// Returns whether only the reserve is left on the disk.
    pub fn is_disk_low(&self) -> bool {
        self.catalog.is_disk_low.load(Ordering::Relaxed)
    }

    /// Returns the sum of the limits in bytes, or `None` if a table has no limit.
    pub fn total_bytes(&self) -> Option<u64> {
        let mut total: u64 = 0;
        for budget in [&self.catalog, &self.kv, &self.sessions] {
            let limit = budget.max_bytes();
            if limit == 0 {
                return None;
            }
            total = total.saturating_add(limit);
        }
        Some(total)
    }

    /// Checks a write against the limits before it is proposed to Raft. The write's bytes stay
    /// reserved until the returned permits are dropped.
    ///
    /// A change of a check's status is never rejected because of its output: a full catalog accepts
    /// the change and truncates the output.
    ///
    /// # Errors
    /// [`TableFullError`] if the write would exceed a table's limit.
    pub fn admit(
        &self,
        reader: &Reader,
        operations: &mut [store::Operation],
    ) -> Result<Vec<CapacityPermit>, TableFullError> {
        // Collect the writes by table, so that each limit is checked against the command's total.
        let mut registrations = Vec::new();
        let mut key_operations = Vec::new();
        let mut permits = Vec::new();
        for operation in operations {
            match operation {
                store::Operation::Catalog(Operation::Register(registration)) => {
                    registrations.push(&mut **registration);
                }
                store::Operation::Key(operation) => key_operations.push(&*operation),
                store::Operation::Transaction(steps) => {
                    for step in steps {
                        match step {
                            Step::Key(operation) => key_operations.push(&*operation),
                            Step::Catalog(step) => registrations.extend(&mut step.registration),
                        }
                    }
                }
                store::Operation::Session(session::Operation::Create(session)) => {
                    permits.push(self.sessions.admit(reader, session.bytes(), "session")?);
                }
                _ => {}
            }
        }

        let state = reader.state();
        if let Some(permit) =
            self.admit_registrations(reader, &state.catalog, &mut registrations)?
        {
            permits.push(permit);
        }

        let kv_growth: u64 =
            key_operations.iter().map(|operation| state.kv.growth(operation)).sum();
        // Deletions and updates that add no bytes need no permit, even in a full table.
        if kv_growth > 0 {
            permits.push(self.kv.admit(reader, kv_growth, "key")?);
        }
        Ok(permits)
    }

    /// Reserves the bytes that `registrations` add to the catalog. Returns `None` if they add none.
    fn admit_registrations(
        &self,
        reader: &Reader,
        catalog: &Catalog,
        registrations: &mut [&mut Registration],
    ) -> Result<Option<CapacityPermit>, TableFullError> {
        // If any entry is new, reserve the full size of all registrations as an upper bound.
        let new_entry =
            registrations.iter().find_map(|registration| first_new_entry(catalog, registration));
        if let Some(entry) = new_entry {
            let bytes = registrations.iter().map(|registration| registration.bytes()).sum();
            return self.catalog.admit(reader, bytes, &entry).map(Some);
        }

        if let Ok(permit) = self.admit_updates(reader, catalog, registrations) {
            return Ok(permit);
        }
        // The catalog is full, but status changes must still get through: shrink them and retry.
        for registration in registrations.iter_mut() {
            reduce_to_status(catalog, registration);
        }
        self.admit_updates(reader, catalog, registrations)
    }

    /// Like [`Self::admit_registrations`], for registrations that only update existing entries. An
    /// update replaces the stored entry, so only its growth counts.
    fn admit_updates(
        &self,
        reader: &Reader,
        catalog: &Catalog,
        registrations: &[&mut Registration],
    ) -> Result<Option<CapacityPermit>, TableFullError> {
        let mut growth = 0;
        for registration in registrations {
            if let Some(node_entry) = stored_node(catalog, registration) {
                growth += node_entry.growth(registration, MAINTENANCE_BYTES);
            }
        }
        if growth == 0 {
            return Ok(None);
        }
        self.catalog.admit(reader, growth, "a larger entry").map(Some)
    }
}

impl TableBudget {
    fn new(table: &'static str, stored_bytes: fn(&State) -> u64) -> Arc<Self> {
        Arc::new(Self {
            table,
            stored_bytes,
            max_bytes: AtomicU64::default(),
            in_flight_bytes: AtomicU64::default(),
            has_warned: AtomicBool::default(),
            is_disk_low: AtomicBool::default(),
        })
    }

    fn max_bytes(&self) -> u64 {
        self.max_bytes.load(Ordering::Relaxed)
    }

    /// Sets the limit in bytes; 0 means unlimited.
    pub fn set_max_bytes(&self, max_bytes: u64) {
        self.max_bytes.store(max_bytes, Ordering::Relaxed);
    }

    /// Reserves `bytes` for a write. `entry` describes the new entry in the error message.
    fn admit(
        self: &Arc<Self>,
        reader: &Reader,
        bytes: u64,
        entry: &str,
    ) -> Result<CapacityPermit, TableFullError> {
        if self.is_disk_low.load(Ordering::Relaxed) {
            return Err(TableFullError::Disk(entry.to_owned()));
        }

        let other_writes_bytes = self.in_flight_bytes.fetch_add(bytes, Ordering::SeqCst);
        // Create the permit first, so that a rejection releases the reservation by dropping it.
        let permit = CapacityPermit { budget: Arc::clone(self), bytes };
        // Read the stored size after the in-flight bytes: a write may then be counted twice, but is
        // never missed.
        let used_bytes = (self.stored_bytes)(&reader.state());

        let table = self.table;
        let limit = self.max_bytes();
        if self.should_warn(used_bytes, limit) {
            tracing::warn!(
                "the {table} table uses {used_bytes} bytes of memory; at {limit} new entries will be rejected \
                 (limits.{table}_max_bytes)"
            );
        }

        let total_bytes = used_bytes.saturating_add(other_writes_bytes).saturating_add(bytes);
        if limit == 0 || total_bytes <= limit {
            return Ok(permit);
        }
        Err(TableFullError::Memory { entry: entry.to_owned(), table, bytes: total_bytes, limit })
    }

    /// Returns whether the table has just reached 80% of its limit. The warning is rearmed once
    /// usage falls below 70%.
    fn should_warn(&self, used_bytes: u64, limit: u64) -> bool {
        let tenth = limit / 10;
        let has_warned = self.has_warned.load(Ordering::Relaxed);
        if has_warned && (limit == 0 || used_bytes < tenth * REARM_BELOW_TENTHS) {
            self.has_warned.store(false, Ordering::Relaxed);
        }

        let is_nearly_full = limit > 0 && used_bytes >= tenth * WARN_AT_TENTHS;
        if has_warned || !is_nearly_full {
            return false;
        }
        // Only one of several concurrent writes logs the warning.
        let another_write_warns = self.has_warned.swap(true, Ordering::Relaxed);
        !another_write_warns
    }
}

/// Finds the stored node of a registration by name or, if the node is being renamed, by ID.
fn stored_node<'a>(
    catalog: &'a Catalog,
    registration: &Registration,
) -> Option<&'a Arc<NodeEntry>> {
    let node = &registration.node;
    catalog.node(&node.name).or_else(|| catalog.node_by_id(node.id?))
}

/// Shrinks a registration to its status changes. A check whose status changes is replaced by the
/// stored check with the new status, and its new output is truncated to the length of the stored
/// output. The reason of a new maintenance check is truncated too.
fn reduce_to_status(catalog: &Catalog, registration: &mut Registration) {
    let node_entry = stored_node(catalog, registration);
    for check in &mut registration.checks {
        match node_entry.and_then(|node_entry| node_entry.check(&check.id)) {
            Some(stored) if stored.check.status != check.status => {
                *check = Check {
                    status: check.status,
                    output: truncate_utf8(&check.output, stored.check.output.len()).into(),
                    service_id: check.service_id.clone(),
                    ..stored.check.clone()
                };
            }
            // An existing check with the same status carries no status change to preserve.
            Some(_) => {}
            // The only new checks that get here are maintenance checks, whose reason is in `notes`.
            None => check.notes = truncate_utf8(&check.notes, REASON_BYTES).into(),
        }
    }
}

/// Describes the first node, service or check of `registration` that is not in the catalog yet.
/// Returns `None` if the registration only updates existing entries.
fn first_new_entry(catalog: &Catalog, registration: &Registration) -> Option<String> {
    let Some(node_entry) = stored_node(catalog, registration) else {
        return Some(format!("node {:?}", registration.node.name.as_str()));
    };
    if let Some(service) = &registration.service
        && node_entry.instance(&service.id).is_none()
    {
        return Some(format!("service {:?}", service.id.as_str()));
    }
    let new_check = registration
        .checks
        .iter()
        .find(|check| node_entry.check(&check.id).is_none() && !is_maintenance(check))?;
    Some(format!("check {:?}", new_check.id.as_str()))
}

/// Returns whether the check puts its node or service into maintenance. Such a check must be
/// accepted even if the catalog is full.
fn is_maintenance(check: &Check) -> bool {
    let id = check.id.as_str();
    match &check.service_id {
        None => id == NODE_MAINTENANCE,
        Some(service) => maintained_service(id) == Some(service.as_str()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::open_server;
    use herald_types::{Address, Index, Meta, Node};

    /// Returns the registration of a node without services and checks.
    fn node(name: &str) -> Registration {
        let node = Node {
            id: None,
            name: name.parse().unwrap(),
            address: Address::None,
            tagged_addresses: std::collections::BTreeMap::new(),
            meta: Meta::default(),
            locality: None,
        };
        Registration { node, skip_node_update: false, service: None, checks: Vec::new() }
    }

    #[test]
    fn in_flight_writes_count_against_the_limit() {
        let (_writer, reader) = open_server();
        let capacity = Arc::new(Capacity::default());
        let mut operations = [Operation::from(node("n1")).into()];
        // The limit has room for one such registration, but not for two.
        capacity.catalog.set_max_bytes(node("n1").bytes() * 3 / 2);
        let first = capacity.admit(&reader, &mut operations).unwrap();
        assert!(capacity.admit(&reader, &mut operations).is_err());
        drop(first);
        assert!(capacity.admit(&reader, &mut operations).is_ok());
    }

    #[test]
    fn in_flight_updates_do_not_count_against_the_limit() {
        let (mut writer, reader) = open_server();
        let command = crate::Command::new(0, [Operation::from(node("n1"))]);
        writer.apply(vec![(Index(1), command)]).unwrap();
        let capacity = Arc::new(Capacity::default());
        let mut register_n2 = [Operation::from(node("n2")).into()];
        // The limit has room for exactly one more node.
        capacity.catalog.set_max_bytes(reader.catalog().bytes() + node("n2").bytes());
        // Registering `n1` again adds no bytes, so this write in flight leaves the room for `n2`.
        let _update = capacity.admit(&reader, &mut [Operation::from(node("n1")).into()]).unwrap();
        assert!(capacity.admit(&reader, &mut register_n2).is_ok());
    }

    #[test]
    fn warns_once_each_time_the_catalog_is_nearly_full() {
        let budget = Capacity::default().catalog;
        // With a limit of 1,000 bytes, the warning is logged at 800 and rearmed below 700.
        for (used_bytes, expected) in [
            (799, false),
            (800, true),
            (900, false),
            (700, false),
            (800, false),
            (699, false),
            (800, true),
        ] {
            assert_eq!(budget.should_warn(used_bytes, 1_000), expected, "{used_bytes}");
        }
        // A limit of 0 means unlimited.
        assert!(!budget.should_warn(u64::MAX, 0));
    }
}
