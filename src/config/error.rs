//! What is wrong with a configuration, and where.

use std::io;
use std::path::PathBuf;

use itertools::Itertools as _;

use herald_base::document::Problem;

/// The configuration is refused. Nothing was started or changed.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A file or directory cannot be read.
    #[error("config: cannot read {}: {}", .path.display(), without_number(.source))]
    Read {
        /// Path as it was given.
        path: PathBuf,
        /// What the system says.
        #[source]
        source: io::Error,
    },
    /// A file is larger than any configuration.
    #[error("config: {} has {octets} octets, at most {max} are read", .path.display())]
    Size {
        /// Path as it was given.
        path: PathBuf,
        /// Its size, in octets.
        octets: u64,
        /// Largest size that is read, in octets.
        max: u64,
    },
    /// Neither `.json` nor `.hcl`: the language is not known.
    #[error("config: {}: the file name must end in .json or .hcl, or -config-format must be given", .path.display())]
    Extension {
        /// Path as it was given.
        path: PathBuf,
    },
    /// Values are missing, of the wrong type, out of range, or not known.
    #[error("{}", .0.iter().join("\n"))]
    Values(Vec<Problem>),
    /// Settings of DNS do not go together.
    #[error("config: {0}")]
    Answers(#[from] herald_dns::SettingsError),
    /// Services or checks of files cannot be registered.
    #[error(transparent)]
    Definitions(#[from] herald_local::FilesError),
    /// The static zones cannot be served.
    #[error("zones_dir: {0}")]
    Zones(#[from] herald_dns::ZonesError),
    /// Certificates or keys cannot be used.
    #[error("config: {0}")]
    Tls(#[from] herald_base::tls::TlsError),
    /// `data_dir` is missing outside development mode.
    #[error("data_dir cannot be empty")]
    NoDataDir,
    /// The file that keeps the node's id holds something else.
    #[error("{}: {source}", .path.display())]
    NodeId {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        #[source]
        source: herald_types::NodeIdError,
    },
    /// The address for other agents cannot be chosen.
    #[error("{reason}")]
    Advertise {
        /// Candidates, and which flag picks one.
        reason: String,
    },
}

impl From<Problem> for ConfigError {
    fn from(problem: Problem) -> Self {
        Self::Values(vec![problem])
    }
}

/// The text of a system error without its number, as people read it.
pub(super) fn without_number(error: &io::Error) -> String {
    let text = error.to_string();
    let end = text.find(" (os error").unwrap_or(text.len());
    text.get(..end).unwrap_or(&text).to_lowercase()
}
