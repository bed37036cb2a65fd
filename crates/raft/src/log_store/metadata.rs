//! The changes that a log stores, and the metadata that it keeps alongside its entries.

use bytes::Bytes;

use crate::types::{Entry, LogId, ServerId, Vote};

use super::record::{RecordError, decode, encode, invalid_field};

/// One change to the stored log. Changes must be applied in order.
#[derive(Debug)]
pub(super) enum LogChange {
    /// Appends entries.
    Append(Vec<Entry>),
    /// Removes the entries from this index onwards.
    Truncate(u64),
    /// Updates a metadata value.
    Metadata(MetadataUpdate),
}

/// Declares each metadata value: its key on disk, its field in [`LogMetadata`], and its variant of
/// [`MetadataUpdate`].
macro_rules! metadata {
    ($($(#[$doc:meta])* $key:literal $name:ident: $variant:ident($type:ty),)*) => {
        /// The values that the log stores alongside its entries.
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub(super) struct LogMetadata {
            $($(#[$doc])* pub(super) $name: Option<$type>,)*
        }

        /// A new value for one field of [`LogMetadata`].
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub(super) enum MetadataUpdate {
            $($(#[$doc])* $variant($type),)*
        }

        impl MetadataUpdate {
            /// Returns the key and the bytes under which the value is stored.
            pub(super) fn encode(&self) -> (&'static str, Vec<u8>) {
                match self {
                    $(Self::$variant(value) => ($key, encode(value)),)*
                }
            }
        }

        impl LogMetadata {
            /// Decodes the value stored under `name`.
            ///
            /// # Errors
            /// [`RecordError`]: the bytes are corrupt, or the name is unknown.
            pub(super) fn read(&mut self, name: &str, body: &[u8]) -> Result<(), RecordError> {
                self.set(match name {
                    $($key => MetadataUpdate::$variant(decode(body)?),)*
                    other => return Err(invalid_field("the metadata key", &other)),
                });
                Ok(())
            }

            /// Returns the changes that give an empty log these values.
            pub(super) fn changes(&self) -> Vec<LogChange> {
                let updates = [$(self.$name.clone().map(MetadataUpdate::$variant)),*];
                updates.into_iter().flatten().map(LogChange::Metadata).collect()
            }

            /// Replaces one value.
            pub(super) fn set(&mut self, update: MetadataUpdate) {
                match update {
                    $(MetadataUpdate::$variant(value) => self.$name = Some(value),)*
                }
            }
        }
    };
}

metadata! {
    /// The leader or candidate that this server has voted for.
    "vote" vote: Vote(Vote),
    /// The last entry known to be committed.
    "committed" committed: Committed(LogId),
    /// The last entry that was removed from the start of the log.
    "purged" purged: Purged(LogId),
    /// The id of this server's cluster.
    "cluster" cluster: Cluster(u128),
    /// The server that owns this log.
    "owner" owner: Owner(ServerId),
    /// This value is reserved for a record about snapshots. It is part of the format, but no server
    /// writes it.
    "snapshot" snapshot: Snapshot(Bytes),
}
