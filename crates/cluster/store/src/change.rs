//! Types shared by all tables: what a command changed, and how an operation can fail.

use bytes::Bytes;

use herald_types::Index;

/// What a blocking query watches in a table: the row with one name, or all rows whose names have a
/// prefix.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct NameScope {
    /// The number that identifies the table.
    pub(super) table: u16,
    pub(super) name: Bytes,
    pub(super) is_prefix: bool,
}

/// A table number and the length of a prefix in that table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PrefixShape {
    pub(super) table: u16,
    /// The length of the prefix, in bytes.
    pub(super) length: usize,
}

impl NameScope {
    /// Returns the table number and prefix length, or `None` for a single name.
    pub(super) fn shape(&self) -> Option<PrefixShape> {
        self.is_prefix.then_some(PrefixShape { table: self.table, length: self.name.len() })
    }

    /// Returns the scopes whose watchers must be woken when the row with this name changes: the
    /// name itself, and its prefixes of the lengths that `shapes` lists for this table. Trying only
    /// the watched prefix lengths keeps the number of lookups small.
    pub(super) fn enclosing(&self, shapes: &[PrefixShape]) -> impl Iterator<Item = Self> {
        let prefixes = shapes
            .iter()
            .filter(|shape| shape.table == self.table && shape.length <= self.name.len())
            .map(|shape| Self {
                table: shape.table,
                name: self.name.slice(..shape.length),
                is_prefix: true,
            });
        prefixes.chain([self.clone()])
    }
}

/// The context of the command being applied.
#[derive(Debug)]
pub(super) struct ApplyContext<'a> {
    /// The query index that the command's changes get.
    pub(super) index: Index,
    /// The names whose watchers must be woken.
    pub(super) changed: &'a mut Vec<NameScope>,
}

/// A description of a state invariant that did not hold.
#[derive(Clone, Copy, Debug)]
pub struct InvariantViolation(pub &'static str);

/// Why an operation was not applied.
pub enum ApplyError<R> {
    /// The operation is not valid in the current state. The command fails, and the server goes on.
    Rejected(R),
    /// The state is corrupt, so the writer must stop.
    Invariant(InvariantViolation),
}

impl<R> ApplyError<R> {
    /// Wraps the error of one table.
    pub(super) fn rejected(error: impl Into<R>) -> Self {
        Self::Rejected(error.into())
    }

    /// Converts a table's own error into a more general error type.
    pub(super) fn widen<General: From<R>>(self) -> ApplyError<General> {
        match self {
            Self::Rejected(error) => ApplyError::Rejected(error.into()),
            Self::Invariant(violation) => ApplyError::Invariant(violation),
        }
    }
}

impl<R> From<InvariantViolation> for ApplyError<R> {
    fn from(violation: InvariantViolation) -> Self {
        Self::Invariant(violation)
    }
}
