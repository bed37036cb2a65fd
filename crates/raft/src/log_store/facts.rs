//! The facts that the log keeps beside its entries, each once, under its name.

use bytes::Bytes;

use crate::types::{LogId, ServerId, Vote};

use super::record::{RecordError, decode, encode, field};

/// Declares each fact: its key on disk, its field in [`Facts`], and its [`Fact`].
macro_rules! facts {
    ($($(#[$doc:meta])* $key:literal $name:ident: $variant:ident($type:ty),)*) => {
        /// The values that the log keeps beside its entries.
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub(super) struct Facts {
            $($(#[$doc])* pub(super) $name: Option<$type>,)*
        }

        /// A new value for one of the [`Facts`].
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub(super) enum Fact {
            $($(#[$doc])* $variant($type),)*
        }

        impl Fact {
            /// Gives the key and the octets under which the fact is stored.
            pub(super) fn encode(&self) -> (&'static str, Vec<u8>) {
                match self {
                    $(Self::$variant(value) => ($key, encode(value)),)*
                }
            }
        }

        impl Facts {
            /// Reads the fact that is stored under `name`.
            ///
            /// # Errors
            /// [`RecordError`]: the octets are damaged, or no fact has that name.
            pub(super) fn read(&mut self, name: &str, body: &[u8]) -> Result<(), RecordError> {
                self.set(match name {
                    $($key => Fact::$variant(decode(body)?),)*
                    other => return Err(field("the name of a fact", &other)),
                });
                Ok(())
            }

            /// Replaces one fact.
            pub(super) fn set(&mut self, fact: Fact) {
                match fact {
                    $(Fact::$variant(value) => self.$name = Some(value),)*
                }
            }
        }
    };
}

facts! {
    /// The leader or candidate that this server has voted for.
    "vote" vote: Vote(Vote),
    /// The last position known to be committed.
    "committed" committed: Committed(LogId),
    /// The last entry that was removed from the start of the log.
    "purged" purged: Purged(LogId),
    /// The cluster that this server is in.
    "cluster" cluster: Cluster(u128),
    /// The server whose log this is.
    "owner" owner: Owner(ServerId),
    /// A record about snapshots. The format has it, but no server writes it.
    "snapshot" snapshot: Snapshot(Bytes),
}
