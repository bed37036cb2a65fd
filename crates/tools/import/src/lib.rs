//! Reads what Consul has stored, so that herald can take over from it: the archives of
//! `consul snapshot save`, and the data directories of servers and client agents.
//!
//! - `rows` loads a snapshot, and `commands` replays the Raft log after it. Both feed a
//!   `Converter`, which builds herald's state and counts what is [`LeftOut`].
//! - `log` reads that log through `bolt` or `wal`. `auth_methods` searches the log for the auth
//!   methods that a snapshot lacks.
//! - `server` finds a server's snapshot and log, and `agent` reads an agent's own registrations.
//! - [`Directory`] recognises Consul's data directory, and creates herald's inside it.
//!
//! Every function in this crate does blocking work.
//!
//! # Invariants
//!
//! - Consul's files are only ever read, so Consul can be started on them again.
//! - Nothing is written before every file has been read. An unusable registration, node ID or
//!   token file is reported and left out. A damaged state or keyring is an error.
//! - Rows keep their create and modify indexes, so a check-and-set that began under Consul holds.
//! - No error quotes a record, which may contain a secret.
//!
//! Source: the files of Consul 1.8.7 in `tests/vectors/consul_state`. Later releases only add
//! fields and record types.

mod agent;
mod auth_methods;
mod bolt;
mod commands;
mod connect_ca;
mod converter;
mod directory;
mod entry;
mod error;
mod left_out;
mod log;
mod message_type;
mod rows;
mod server;
mod wal;

use herald_store::State;
use herald_store::archive::{ArchiveError, Contents};

pub use self::agent::AgentFiles;
use self::converter::Converter;
pub use self::converter::Imported;
pub use self::directory::{Directory, Takeover, own_directory};
pub use self::entry::LogPosition;
pub use self::error::ImportError;
pub use self::left_out::LeftOut;
pub use self::server::read_server;

/// Converts an archive that Consul has saved.
///
/// # Errors
/// A record is damaged.
pub fn read_archive(contents: &Contents) -> Result<Imported, ImportError> {
    let mut converter = Converter::default();
    converter
        .load_snapshot(&contents.state)
        .map_err(|reason| ImportError::new("state.bin", reason))?;
    let position = LogPosition { term: contents.meta.term, index: contents.meta.index };
    Ok(converter.finish(position))
}

/// Converts an archive of Consul for a restore, and logs what it holds.
///
/// # Errors
/// A record is damaged.
pub fn convert_for_restore(contents: &Contents) -> Result<State, ArchiveError> {
    let imported = read_archive(contents).map_err(std::io::Error::other)?;
    tracing::info!("the snapshot is Consul's, with {imported}");
    Ok(imported.state)
}

#[cfg(test)]
mod tests;
