//! Names what a command changes, and the ways in which an operation stops.

use bytes::Bytes;

use crate::types::Index;

/// One name in a table, or all names with a prefix.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Names {
    pub(super) table: u16,
    pub(super) text: Bytes,
    pub(super) is_prefix: bool,
}

impl Names {
    /// Lists this name and each of its prefixes, so that waking takes a few lookups and no scan.
    pub(super) fn enclosing(self) -> impl Iterator<Item = Self> {
        let whole = self.clone();
        let prefixes = (0..=self.text.len()).map(move |length| Self {
            table: self.table,
            text: self.text.slice(..length),
            is_prefix: true,
        });
        prefixes.chain([whole])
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
pub(super) struct Broken(pub(super) &'static str);

/// The reason why an operation did not happen.
pub(super) enum Stop<R> {
    Refused(R),
    Broken(Broken),
}

impl<R> Stop<R> {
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
