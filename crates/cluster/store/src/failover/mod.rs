//! For each service name, the datacenters to which its queries fail over. A service's row remains
//! after its last instance is gone.
//!
//! A registration lists the datacenters in its service metadata, under `dns-failover`. The server
//! that accepts the registration adds an operation for this table to the Raft command. While any
//! server is too old to support that operation, it is left out of the command.
//!
//! **Invariant**: there are at most [`MAX_ROWS`] rows.

mod policies;

use herald_types::{Failover, NodeName, ServiceId, ServiceName};

use super::catalog::{Catalog, Registration};
use super::change::ApplyContext;
use super::stored::{Decoder, Encoder, Stored, StoredError, record};
use super::table::{Table, Value};

pub use self::policies::with_policies;

/// The number that identifies this table among the tables, and its operation in the Raft log.
pub(super) const KIND: u16 = 24;
/// Maximum number of rows. A new row evicts the oldest, preferring services without instances.
pub const MAX_ROWS: usize = 4_096;

/// The latest list of failover datacenters for each lowercase service name. An empty list means
/// that failover was turned off.
pub type Failovers = Table<KIND, Failover>;

/// Records that an instance is about to be registered with this list of failover datacenters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    node: NodeName,
    id: ServiceId,
    service: ServiceName,
    failover: Failover,
}

impl Operation {
    fn from_registration(registration: &Registration) -> Option<Self> {
        let service = registration.service.as_ref()?;
        // An invalid value is ignored like a missing one, which leaves the row as it is.
        let Ok(Some(failover)) = Failover::from_meta(&service.meta) else {
            return None;
        };
        Some(Self {
            failover,
            node: registration.node.name.clone(),
            id: service.id.clone(),
            service: service.name.clone(),
        })
    }

    /// Returns whether the instance is already registered with this list. An agent resends an
    /// instance whenever one of its checks changes. Such a repetition must not undo a newer list
    /// from another instance.
    fn is_repeated(&self, catalog: &Catalog) -> bool {
        let node = catalog.node(&self.node);
        let Some(existing) = node.and_then(|node| node.instance(&self.id)) else {
            return false;
        };
        if existing.service.name != self.service {
            return false;
        }
        let registered = Failover::from_meta(&existing.service.meta);
        matches!(registered, Ok(Some(failover)) if failover == self.failover)
    }
}

impl Failovers {
    /// Iterates over the names that have failover enabled.
    pub fn enabled(&self) -> impl Iterator<Item = (&str, &Failover)> {
        let rows = self.list("").map(|(name, row)| (name, &row.value));
        rows.filter(|(_, failover)| !failover.is_empty())
    }

    pub(super) fn apply(
        &mut self,
        operation: Operation,
        catalog: &Catalog,
        ctx: &mut ApplyContext<'_>,
    ) {
        let name = operation.service.as_str().to_ascii_lowercase();
        match self.get(&name) {
            Some(row) if row.value == operation.failover || operation.is_repeated(catalog) => {
                return;
            }
            // Failover was never on for this name, so there is nothing to turn off.
            None if operation.failover.is_empty() => return,
            None if self.count() >= MAX_ROWS => self.evict_one(catalog, ctx),
            _ => {}
        }
        self.put(&name, operation.failover, ctx);
    }

    fn evict_one(&mut self, catalog: &Catalog, ctx: &mut ApplyContext<'_>) {
        let has_instances =
            |name: &str| name.parse().is_ok_and(|service| catalog.service(&service).is_some());
        // `false` sorts first, so names without instances are evicted before the others.
        let rows = self.list("");
        let oldest = rows.min_by_key(|(name, row)| (has_instances(name), row.modify_index));
        if let Some(name) = oldest.map(|(name, _)| name.to_owned()) {
            self.remove(&name, ctx);
        }
    }
}

impl Value for Failover {}

impl Stored for Failover {
    fn encode(&self, out: &mut Encoder) {
        self.to_string().encode(out);
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
        let failover = from.text()?.parse();
        failover.map_err(|_| from.malformed("not a list of datacenters"))
    }
}

// `record!` defines the stored encoding: the fields in order, of which a `required` one is always
// written. The string is the error text for unknown bytes after the last field.
record!(Operation, "bytes after the last field of a failover" {
    node: required,
    id: required,
    service: required,
    failover: required,
});

#[cfg(test)]
mod tests;
