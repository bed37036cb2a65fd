//! Reads a server's state from its directory `raft`: the newest intact snapshot, and the entries of
//! the log after it. A small cluster has no snapshot at all.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use data_encoding::BASE64;
use serde::Deserialize;

use herald_document::tolerant;

use crate::auth_methods;
use crate::commands::EntryError;
use crate::converter::{Converter, Imported};
use crate::entry::{LogPosition, VOTER};
use crate::error::{ImportError, InFile as _};
use crate::log::Log;

/// The checksum algorithm of snapshots. Go's `hash/crc64` calls its polynomial ECMA.
pub(crate) static CRC: crc::Crc<u64, crc::Table<16>> =
    crc::Crc::<u64, crc::Table<16>>::new(&crc::CRC_64_XZ);

/// Why the log cannot be replayed.
#[derive(Debug, thiserror::Error)]
enum ReplayError {
    #[error("the entry after {after} is missing, and no snapshot holds it")]
    Gap { after: u64 },
    #[error("entry {index}: {cause}")]
    Entry { index: u64, cause: EntryError },
}

/// The state in a snapshot is damaged.
#[derive(Debug, thiserror::Error)]
#[error("it does not match its checksum")]
struct ChecksumMismatch;

/// A snapshot's `meta.json`.
#[derive(Deserialize)]
struct SnapshotMeta {
    #[serde(flatten)]
    position: LogPosition,
    #[serde(rename = "CRC")]
    checksum: String,
    #[serde(rename = "Configuration", default, deserialize_with = "tolerant::object")]
    configuration: Configuration,
}

/// The Raft configuration at the end of a snapshot.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Configuration {
    #[serde(deserialize_with = "tolerant::objects")]
    servers: Vec<Server>,
}

/// A member of a [`Configuration`].
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Server {
    #[serde(deserialize_with = "tolerant::or_default")]
    suffrage: Option<u8>,
}

/// The name of a snapshot's directory: `TERM-INDEX-TIME`. A newer one compares as greater.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SnapshotName {
    position: LogPosition,
    time: u64,
}

/// The content of a snapshot that matches its checksum.
struct Snapshot {
    meta: SnapshotMeta,
    state: Vec<u8>,
}

/// The result of looking for the newest intact snapshot.
struct LoadedSnapshot {
    /// Where the loaded snapshot ends. The term and the index are 0 if none was loaded.
    position: LogPosition,
    /// The newest snapshot of all, if it could not be used.
    damaged: Option<DamagedSnapshot>,
}

struct DamagedSnapshot {
    index: u64,
    error: ImportError,
}

/// Reads the state in a stopped server's data directory. Returns `None` if the server has none,
/// because it is a client agent or was never part of a cluster.
///
/// # Errors
/// Consul is running, or a file is damaged or has an unknown format.
pub fn read_server(data_dir: &Path) -> Result<Option<Imported>, ImportError> {
    let Some(log) = Log::open(data_dir)? else {
        return Ok(None);
    };
    log.lock()?;
    read_state(data_dir, &log)
}

/// Like [`read_server`], whether or not Consul is running.
pub(crate) fn read_state(data_dir: &Path, log: &Log) -> Result<Option<Imported>, ImportError> {
    let mut converter = Converter::default();
    let snapshots = data_dir.join("raft/snapshots");
    let LoadedSnapshot { mut position, damaged } =
        load_newest_snapshot(&snapshots, log, &mut converter)?;

    // Start after the snapshot, since the log also keeps entries that the snapshot already holds.
    let snapshot_index = position.index;
    let after = snapshot_index;
    let replayed = log.read(after, snapshot_index, |entry| {
        let index = entry.index;
        if index - 1 != position.index {
            return Err(log.error(ReplayError::Gap { after: position.index }));
        }
        position = LogPosition { term: entry.term, index };
        converter.replay(entry).map_err(|cause| log.error(ReplayError::Entry { index, cause }))
    });

    if let Some(DamagedSnapshot { index, error }) = damaged {
        // An older snapshot, or none, was loaded instead. That is enough only if the replay has
        // reached the damaged snapshot's index. Otherwise report the snapshot as the cause.
        if replayed.is_err() || position.index < index {
            return Err(error);
        }
        tracing::warn!(
            "skipped {}, since the log has the same writes: {}",
            error.path.display(),
            error.reason
        );
    }
    replayed?;

    if position.index == 0 {
        return Ok(None);
    }
    Ok(Some(converter.finish(position)))
}

/// Loads the newest snapshot that matches its checksum, if there is one.
fn load_newest_snapshot(
    directory: &Path,
    log: &Log,
    converter: &mut Converter,
) -> Result<LoadedSnapshot, ImportError> {
    let mut paths = BTreeMap::new();
    for path in list(directory)? {
        if let Some(name) = SnapshotName::parse(&path) {
            paths.insert(name, path);
        }
    }

    let mut damaged = None;
    for (name, path) in paths.into_iter().rev() {
        match read_snapshot(&path) {
            Ok(Snapshot { meta, state }) => {
                converter.voters = meta.voter_count();
                converter.logged_methods = auth_methods::find(log, meta.position);
                converter.load_snapshot(&state).in_file(&path.join("state.bin"))?;
                return Ok(LoadedSnapshot { position: meta.position, damaged });
            }
            Err(error) => {
                if damaged.is_none() {
                    damaged = Some(DamagedSnapshot { index: name.position.index, error });
                }
            }
        }
    }
    Ok(LoadedSnapshot { position: LogPosition::default(), damaged })
}

impl SnapshotName {
    /// Returns `None` for any other name, such as that of an unfinished snapshot, which ends in
    /// `.tmp`.
    fn parse(directory: &Path) -> Option<Self> {
        let (position, time) = directory.file_name()?.to_str()?.rsplit_once('-')?;
        Some(Self { position: position.parse().ok()?, time: time.parse().ok()? })
    }
}

impl SnapshotMeta {
    fn voter_count(&self) -> usize {
        self.configuration.servers.iter().filter(|server| server.suffrage == Some(VOTER)).count()
    }
}

fn read_snapshot(directory: &Path) -> Result<Snapshot, ImportError> {
    let meta_path = directory.join("meta.json");
    let meta_json = fs::read(&meta_path).in_file(&meta_path)?;
    let meta: SnapshotMeta = serde_json::from_slice(&meta_json).in_file(&meta_path)?;

    let state_path = directory.join("state.bin");
    let state = fs::read(&state_path).in_file(&state_path)?;
    let checksum = BASE64.encode(&CRC.checksum(&state).to_be_bytes());
    if checksum != meta.checksum {
        return Err(ImportError::new(state_path, ChecksumMismatch));
    }
    Ok(Snapshot { meta, state })
}

/// Lists a directory, which may be missing.
pub(crate) fn list(directory: &Path) -> Result<Vec<PathBuf>, ImportError> {
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(ImportError::new(directory, error)),
    };
    let mut paths = Vec::new();
    for entry in entries {
        paths.push(entry.in_file(directory)?.path());
    }
    Ok(paths)
}
