//! Persists the node ID across restarts. An agent with a new ID counts as a different node.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use herald_runtime::fs::{self, File};
use herald_types::NodeId;

use super::error::ConfigError;

/// Returns the path of the node ID file in `data_dir`, the same as in Consul.
fn file_path(data_dir: &Path) -> PathBuf {
    data_dir.join("node-id")
}

/// Loads the ID saved by an earlier start, or returns `None` if there is none.
///
/// # Errors
/// The file cannot be read or does not contain a valid ID.
pub(super) fn load(data_dir: Option<&Path>) -> Result<Option<NodeId>, ConfigError> {
    let Some(path) = data_dir.map(file_path) else {
        return Ok(None);
    };
    match fs::read_to_string(&path) {
        Ok(text) => match text.trim().parse() {
            Ok(id) => Ok(Some(id)),
            Err(source) => Err(ConfigError::NodeId { path, source }),
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(ConfigError::Read { path, source }),
    }
}

/// The node ID file cannot be written. Nothing was changed.
#[derive(Debug, thiserror::Error)]
#[error("cannot save the node id in {}: {source}", .path.display())]
pub struct NodeIdFileError {
    /// The file.
    pub path: PathBuf,
    /// The operating system's error.
    pub source: io::Error,
}

/// Saves the ID for later starts.
pub(super) fn save(data_dir: &Path, id: NodeId) -> Result<(), NodeIdFileError> {
    let path = file_path(data_dir);
    let id = id.to_string();
    // Do not rewrite the file on every start.
    if fs::read_to_string(&path).is_ok_and(|saved| saved.trim() == id) {
        return Ok(());
    }
    write_file(data_dir, &id).map_err(|source| NodeIdFileError { path, source })
}

/// Creates `data_dir` if it is missing, and replaces its node ID file atomically.
fn write_file(data_dir: &Path, id: &str) -> io::Result<()> {
    fs::create_dir_all(data_dir, fs::PRIVATE_DIRECTORY)?;

    // Write a temporary file and rename it, because a half-written ID after a crash would prevent
    // the agent from starting.
    let path = file_path(data_dir);
    let temporary = path.with_extension("new");
    let mut file = File::create(&temporary)?;
    file.write_all(id.as_bytes())?;
    file.sync_all()?;
    fs::rename(&temporary, &path)?;
    fs::sync_name(&path)
}
