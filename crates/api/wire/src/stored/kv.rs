//! A key with its value on the wire, and its conversion to an operation of the store.

use std::sync::Arc;

use herald_store as store;
use herald_store::kv::{Entry, KvError, Operation, Verb};
use herald_types::Index;

use super::key::{self, KeyError};
use crate::{Blob, Text, record, text_or_empty};

/// Length to which a session ID is truncated; longer than any valid ID.
const MAX_SESSION_ID_CHARS: usize = 64;

record! {
    /// A key with its value.
    KeyRecord<'a> {
        "LockIndex" lock_index: u64,
        "Key" key: Text<'a>,
        "Flags" flags: u64,
        "Value" value: Blob<'a>,
        "Session" session: Text<'a> => omit_zero,
        "CreateIndex" create_index: u64,
        "ModifyIndex" modify_index: u64,
    }
}

/// Why a record does not make a valid operation on a key.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidKeyRecord {
    /// The key is invalid.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The verb needs a session, and the record names none.
    #[error(transparent)]
    Session(KvError),
}

impl<'a> KeyRecord<'a> {
    /// Creates the record for a stored entry.
    pub fn new(key: &'a str, row: &'a store::Row<Entry>) -> Self {
        let entry = &row.value;
        Self {
            lock_index: entry.lock_index,
            key: key.into(),
            flags: entry.flags,
            value: Blob((*entry.value).into()),
            session: text_or_empty(entry.session),
            create_index: entry.create_index.0,
            modify_index: row.modify_index.0,
        }
    }

    /// Validates this record and builds the store operation for `verb`.
    ///
    /// # Errors
    /// The key is invalid, or the verb needs a session.
    pub fn to_operation(&self, verb: Verb) -> Result<Operation, InvalidKeyRecord> {
        let operation = self.to_step(verb)?;
        operation.require_session().map_err(InvalidKeyRecord::Session)?;
        Ok(operation)
    }

    /// Like [`Self::to_operation`], for a step of a transaction. There, the store reports a missing
    /// session, together with the failures of the other steps.
    pub(super) fn to_step(&self, verb: Verb) -> Result<Operation, KeyError> {
        // These verbs take a prefix, which may be empty.
        if !matches!(verb, Verb::GetTree | Verb::DeleteTree) {
            key::validate(&self.key)?;
        }
        let value: Arc<[u8]> =
            if verb.sets_value() { Arc::from(&*self.value.0) } else { Arc::default() };
        Ok(Operation {
            verb,
            key: (*self.key).into(),
            value,
            flags: self.flags,
            index: Index(self.modify_index),
            // Truncate an overlong ID, so that it cannot bloat the Raft log. It stays invalid.
            session: self.session.chars().take(MAX_SESSION_ID_CHARS).collect(),
        })
    }
}
