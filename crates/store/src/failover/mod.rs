//! The datacenters that each service's name fails over to. A row outlives the instances of its service.
//!
//! Registrations bring the value in their metadata. The server that takes one adds an operation for this
//! table to its command, so that the table begins only once all servers have it.
//!
//! **Invariant**: there are at most [`ROWS_MAX`] rows.

use herald_types::{Failover, NodeName, ServiceId, ServiceName};

use super::catalog::{self, Catalog, Registration};
use super::change::At;
use super::stored::{Decoder, Encoder, Stored, StoredError, record};
use super::table::{Table, Value};
use super::{Command, Operation as AnyOperation, txn};

/// Kind of the operation, and number of the table.
pub(super) const KIND: u16 = 24;
/// Most rows. A further one replaces the oldest, if possible one of a service without instances.
pub const ROWS_MAX: usize = 4_096;

/// The newest value for each name in lower case. An empty one has turned the failover off.
pub type Failovers = Table<KIND, Failover>;

/// Tells that an instance is about to be registered with this value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    node: NodeName,
    id: ServiceId,
    service: ServiceName,
    failover: Failover,
}

impl Operation {
    fn of(registration: &Registration) -> Option<Self> {
        let service = registration.service.as_ref()?;
        Some(Self {
            failover: Failover::of(&service.meta).ok()??,
            node: registration.node.name.clone(),
            id: service.id.clone(),
            service: service.name.clone(),
        })
    }

    /// Whether the instance has the value already. Agents repeat it with each change of a check, which
    /// must not undo the newer value of another instance.
    fn is_repeated(&self, catalog: &Catalog) -> bool {
        let known = catalog
            .node(&self.node)
            .and_then(|it| it.instance(&self.id));
        known.is_some_and(|known| {
            known.service.name == self.service
                && Failover::of(&known.service.meta)
                    .is_ok_and(|it| it.as_ref() == Some(&self.failover))
        })
    }
}

/// Puts an operation before the others of `command` for each registration that names a failover.
pub fn with_policies(mut command: Command) -> Command {
    let mut found = Vec::new();
    for operation in &command.operations {
        match operation {
            AnyOperation::Catalog(catalog::Operation::Register(it)) => {
                found.extend(Operation::of(it));
            }
            AnyOperation::Transaction(steps) => {
                found.extend(steps.iter().filter_map(|step| match step {
                    txn::Step::Catalog(step) => Operation::of(step.registration.as_ref()?),
                    txn::Step::Key(_) => None,
                }));
            }
            _ => {}
        }
    }
    let found = found
        .into_iter()
        .map(|it| AnyOperation::Failover(Box::new(it)));
    command.operations.splice(..0, found);
    command
}

impl Failovers {
    /// Lists the names that fail over.
    pub fn in_force(&self) -> impl Iterator<Item = (&str, &Failover)> {
        let rows = self.list("").map(|(name, row)| (name, &row.value));
        rows.filter(|(_, failover)| !failover.is_empty())
    }

    pub(super) fn apply(&mut self, operation: Operation, catalog: &Catalog, at: &mut At<'_>) {
        let name = operation.service.as_str().to_ascii_lowercase();
        match self.get(&name) {
            Some(row) if row.value == operation.failover || operation.is_repeated(catalog) => {
                return;
            }
            None if operation.failover.is_empty() => return,
            None if self.count() >= ROWS_MAX => self.make_room(catalog, at),
            _ => {}
        }
        self.put(&name, operation.failover, at);
    }

    fn make_room(&mut self, catalog: &Catalog, at: &mut At<'_>) {
        let has_instances =
            |name: &str| name.parse().is_ok_and(|it| catalog.service(&it).is_some());
        let oldest = self
            .list("")
            .min_by_key(|(name, row)| (has_instances(name), row.modify_index));
        if let Some(name) = oldest.map(|(name, _)| name.to_owned()) {
            self.remove(&name, at);
        }
    }
}

impl Value for Failover {}

impl Stored for Failover {
    fn put(&self, out: &mut Encoder) {
        self.to_string().put(out);
    }

    fn take(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
        let failover = from.text()?.parse();
        failover.map_err(|_| from.malformed("not a list of datacenters"))
    }
}

record!(Operation, "octets after the last field of a failover" {
    node: required,
    id: required,
    service: required,
    failover: required,
});

#[cfg(test)]
mod tests;
