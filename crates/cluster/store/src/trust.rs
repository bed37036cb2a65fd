//! The keys, join secrets and machines of a closed cluster. The rows are opaque here, and the trust
//! crate decodes them.
//!
//! **Invariant**: a restore into a running cluster changes neither these rows nor the tokens of its
//! machines, so it cannot bring back what has been revoked.

use std::sync::Arc;

use herald_types::Index;

use crate::acl::{self, Acl, Kind, Mode, Object};
use crate::change::ApplyContext;
use crate::cluster::ClusterError;
use crate::stored::{Decoder, Encoder, Stored, StoredError, record};
use crate::table::Table;

/// The number that identifies the operation in the Raft log, and the table.
pub(super) const KIND: u16 = 44;

/// The end of the ID of each token and policy that machines get by joining: `herald` in ASCII.
pub const MACHINE_ID_SUFFIX: &str = "-686572616c64";

/// The rows, by name.
pub type Trust = Table<KIND, Arc<[u8]>>;

/// Changes one row, unless another command has changed it since it was read.
#[derive(Clone, derive_more::Debug, PartialEq, Eq)]
pub struct Operation {
    /// The row's name.
    pub name: String,
    /// The modify index that the row must have; 0 if it must not exist.
    pub expected: Index,
    /// The new value, or `None` to delete the row. With the current value, the operation is only a
    /// condition for the rest of its command.
    #[debug(skip)]
    pub value: Option<Arc<[u8]>>,
}

record!(Operation, "bytes after the last field of a change of trust" {
    name: required,
    expected: required,
    value: required,
});

pub(super) fn apply(
    trust: &mut Trust,
    operation: Operation,
    ctx: &mut ApplyContext<'_>,
) -> Result<(), ClusterError> {
    let old = trust.get(&operation.name);
    if old.map_or(Index::ZERO, |row| row.modify_index) != operation.expected {
        return Err(ClusterError::Conflict);
    }
    if old.map(|row| &row.value) == operation.value.as_ref() {
        return Ok(());
    }
    match operation.value {
        Some(value) => trust.put(&operation.name, value, ctx),
        None => trust.remove(&operation.name, ctx),
    }
    Ok(())
}

/// Gives `saved` exactly the tokens of machines that `current` has, and the policies that they need.
pub(super) fn adopt_tokens(saved: &mut Acl, current: &Acl, ctx: &mut ApplyContext<'_>) {
    let mut operations = Vec::new();
    for token in machine_objects(saved, Kind::Token) {
        if current.find(Kind::Token, &token.id).is_none() {
            operations.push(acl::Operation::Delete(Kind::Token, Arc::clone(&token.id)));
        }
    }
    for kind in [Kind::Policy, Kind::Token] {
        for object in machine_objects(current, kind) {
            operations.push(acl::Operation::Put(kind, object.clone(), Mode::IfMissing));
        }
    }
    for operation in operations {
        // Only an object with an auth method can be rejected, and these have none.
        drop(saved.apply(operation, ctx));
    }
}

fn machine_objects(acl: &Acl, kind: Kind) -> impl Iterator<Item = &Object> {
    let objects = acl.all(kind).map(|row| &row.value.content);
    objects.filter(|object| object.id.ends_with(MACHINE_ID_SUFFIX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_changes_only_if_it_is_as_it_was_read() {
        let mut trust = Trust::default();
        let mut write = |index, expected, value: Option<u8>| {
            let value = value.map(|byte| Arc::from([byte]));
            let operation = Operation { name: "a".to_owned(), expected: Index(expected), value };
            let ctx = &mut ApplyContext { index: Index(index), changed: &mut Vec::new() };
            apply(&mut trust, operation, ctx)
        };

        assert_eq!(write(5, 0, Some(1)), Ok(()));
        assert_eq!(write(6, 0, Some(2)), Err(ClusterError::Conflict));
        // The same value leaves the index at 5.
        assert_eq!(write(7, 5, Some(1)), Ok(()));
        assert_eq!(write(8, 5, None), Ok(()));
        assert_eq!(trust.count(), 0);
    }
}
