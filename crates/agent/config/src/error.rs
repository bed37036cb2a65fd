//! Configuration errors.

use std::io;
use std::path::PathBuf;

use itertools::Itertools as _;

use herald_document::Problem;

use super::advertise::AdvertiseError;

/// The configuration was rejected. Nothing was started or changed.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A file or directory cannot be read.
    #[error("config: cannot read {}: {}", .path.display(), describe_io_error(.source))]
    Read {
        /// The path as given.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// A file exceeds the size limit.
    #[error("config: {} has {bytes} bytes, the limit is {max}", .path.display())]
    Size {
        /// The path as given.
        path: PathBuf,
        /// The file's size, in bytes.
        bytes: u64,
        /// The size limit, in bytes.
        max: u64,
    },
    /// A file's format is unknown, because its name ends in neither `.json` nor `.hcl`.
    #[error("config: {}: the file name must end in .json or .hcl, or -config-format must be given", .path.display())]
    Extension {
        /// The path as given.
        path: PathBuf,
    },
    /// Settings are missing, unknown, of the wrong type or out of range.
    #[error("{}", .0.iter().join("\n"))]
    Values(Vec<Problem>),
    /// The DNS settings conflict.
    #[error("config: {0}")]
    Dns(#[from] herald_dns::SettingsError),
    /// Services or checks defined in files cannot be registered.
    #[error(transparent)]
    Definitions(#[from] herald_local::FilesError),
    /// The static zones cannot be served.
    #[error("zones_dir: {0}")]
    Zones(#[from] herald_dns::ZonesError),
    /// Certificates or keys cannot be used.
    #[error("config: {0}")]
    Tls(#[from] herald_tls::TlsError),
    /// `data_dir` is missing outside development mode.
    #[error("data_dir cannot be empty")]
    NoDataDir,
    /// The node ID file has invalid content.
    #[error("{}: {source}", .path.display())]
    NodeId {
        /// The file.
        path: PathBuf,
        /// The parse error.
        source: herald_types::NodeIdError,
    },
    /// The advertise address cannot be determined.
    #[error(transparent)]
    Advertise(#[from] AdvertiseError),
}

impl From<Problem> for ConfigError {
    fn from(problem: Problem) -> Self {
        Self::Values(vec![problem])
    }
}

/// Formats an I/O error in lower case, without its `(os error N)` suffix.
pub(super) fn describe_io_error(error: &io::Error) -> String {
    let text = error.to_string();
    let end = text.find(" (os error").unwrap_or(text.len());
    text.get(..end).unwrap_or(&text).to_lowercase()
}
