//! Names what a command changes, and the ways in which an operation stops.

use bytes::Bytes;

use herald_types::Index;

/// One name in a table, or all names with a prefix.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Names {
    pub(super) table: u16,
    pub(super) text: Bytes,
    pub(super) is_prefix: bool,
}

/// The number of a table, and the length of a prefix in it.
pub(super) type PrefixShape = (u16, usize);

impl Names {
    /// Gives the table and the length of a prefix; `None` for one name.
    pub(super) fn shape(&self) -> Option<PrefixShape> {
        self.is_prefix.then_some((self.table, self.text.len()))
    }

    /// Lists this name and its prefixes of the given shapes, so that waking takes a few lookups.
    pub(super) fn enclosing(&self, shapes: &[PrefixShape]) -> impl Iterator<Item = Self> {
        let fits = |(table, length): &&_| *table == self.table && *length <= self.text.len();
        let prefixes = shapes.iter().filter(fits).map(|&(table, length)| Self {
            table,
            text: self.text.slice(..length),
            is_prefix: true,
        });
        prefixes.chain([self.clone()])
    }
}

/// The command that is being applied.
#[derive(Debug)]
pub(super) struct At<'a> {
    pub(super) index: Index,
    /// The names whose watchers are to wake.
    pub(super) changed: &'a mut Vec<Names>,
}

/// An invariant of the state that did not hold.
#[derive(Clone, Copy, Debug)]
pub struct Broken(pub &'static str);

/// The reason why an operation did not happen.
pub enum Stop<R> {
    Refused(R),
    Broken(Broken),
}

impl<R> Stop<R> {
    /// Stops with the refusal of one table.
    pub(super) fn refused(refusal: impl Into<R>) -> Self {
        Self::Refused(refusal.into())
    }

    /// Turns the refusal of one table into that of any.
    pub(super) fn widen<Any: From<R>>(self) -> Stop<Any> {
        match self {
            Self::Refused(refusal) => Stop::Refused(refusal.into()),
            Self::Broken(broken) => Stop::Broken(broken),
        }
    }
}

impl<R> From<Broken> for Stop<R> {
    fn from(broken: Broken) -> Self {
        Self::Broken(broken)
    }
}
