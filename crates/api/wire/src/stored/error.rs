//! The error of a record that cannot be stored.

use std::fmt::Display;

/// A record is invalid. The message is worded for the client that sent the record.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidRecord(pub(super) String);

impl InvalidRecord {
    pub(super) fn new(reason: impl Display) -> Self {
        Self(reason.to_string())
    }
}
