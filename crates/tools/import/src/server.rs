//! Reads a server's state from its directory `raft`: the newest intact snapshot, and the entries of
//! the log after it. A small cluster has no snapshot at all.

use std::fs;
use std::path::{Path, PathBuf};

use data_encoding::BASE64;
use serde::Deserialize;

use crate::auth_methods;
use crate::converter::{Converter, Imported};
use crate::entry::LogPosition;
use crate::error::{ImportError, InFile as _};
use crate::log::Log;

/// The checksum of snapshots, which Go calls ECMA.
pub(crate) static CRC: crc::Crc<u64, crc::Table<16>> =
    crc::Crc::<u64, crc::Table<16>>::new(&crc::CRC_64_XZ);

/// A snapshot's `meta.json`.
#[derive(Deserialize)]
struct SnapshotMeta {
    #[serde(flatten)]
    position: LogPosition,
    #[serde(rename = "CRC")]
    checksum: String,
    #[serde(rename = "Configuration", default)]
    configuration: serde_json::Value,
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
    let (mut position, damaged) =
        load_newest_snapshot(&data_dir.join("raft/snapshots"), log, &mut converter)?;
    // The log keeps entries that the snapshot already holds.
    let snapshot_index = position.index;
    let replayed = log.read(snapshot_index, snapshot_index, |entry| {
        let index = entry.index;
        if index - 1 != position.index {
            return Err(log.error(format!(
                "the entry after {} is missing, and no snapshot holds it",
                position.index
            )));
        }
        position = LogPosition { term: entry.term, index };
        converter.replay(entry).map_err(|reason| log.error(format!("entry {index}: {reason}")))
    });
    match damaged {
        // The log cannot make up for the snapshot, so the snapshot is the cause.
        Some((needed, error)) if replayed.is_err() || position.index < needed => return Err(error),
        Some((_, error)) => {
            tracing::warn!(
                "skipped {}, since the log has the same writes: {}",
                error.path.display(),
                error.reason
            );
        }
        None => replayed?,
    }
    Ok((position.index > 0).then(|| converter.finish(position)))
}

/// A newer snapshot that could not be used: its index, and why.
type Damaged = Option<(u64, ImportError)>;

/// Loads the newest snapshot whose checksum holds, and returns its position, which is 0 without one.
fn load_newest_snapshot(
    directory: &Path,
    log: &Log,
    converter: &mut Converter,
) -> Result<(LogPosition, Damaged), ImportError> {
    // The names are `TERM-INDEX-TIME`. Unfinished snapshots end in `.tmp`.
    let position = |path: &PathBuf| {
        let (position, time) = path.file_name()?.to_str()?.rsplit_once('-')?;
        Some((position.parse::<LogPosition>().ok()?, time.parse::<u64>().ok()?))
    };
    let snapshots = list(directory)?.into_iter().filter_map(|path| Some((position(&path)?, path)));
    let mut damaged = None;
    for ((named, _), path) in
        snapshots.collect::<std::collections::BTreeMap<_, _>>().into_iter().rev()
    {
        match read_snapshot(&path) {
            Ok((meta, state)) => {
                let servers = meta.configuration["Servers"].as_array().into_iter().flatten();
                converter.voters = servers.filter(|it| it["Suffrage"] == 0).count();
                converter.logged_methods = auth_methods::find(log, meta.position);
                converter.load_snapshot(&state).in_file(&path.join("state.bin"))?;
                return Ok((meta.position, damaged));
            }
            Err(error) => damaged = damaged.or(Some((named.index, error))),
        }
    }
    Ok((LogPosition::default(), damaged))
}

fn read_snapshot(directory: &Path) -> Result<(SnapshotMeta, Vec<u8>), ImportError> {
    let (meta_path, state_path) = (directory.join("meta.json"), directory.join("state.bin"));
    let meta = fs::read(&meta_path).in_file(&meta_path)?;
    let meta: SnapshotMeta = serde_json::from_slice(&meta).in_file(&meta_path)?;
    let state = fs::read(&state_path).in_file(&state_path)?;
    if BASE64.encode(&CRC.checksum(&state).to_be_bytes()) != meta.checksum {
        return Err(ImportError::new(state_path, "it does not match its checksum"));
    }
    Ok((meta, state))
}

/// Lists a directory, which may be missing.
pub(crate) fn list(directory: &Path) -> Result<Vec<PathBuf>, ImportError> {
    match fs::read_dir(directory) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => {
            entries.and_then(|all| all.map(|it| Ok(it?.path())).collect()).in_file(directory)
        }
    }
}
